"""Serves `tasks/get` for MCP tasks that were started through a previous daemon or with a previous token.

A task is a long-running tool call that the client polls. Forwarding the poll is unsafe, because the server may report a
success that has since been undone. So the ledger `task/<server>/<digest of taskId>` (an append-only list in the log)
maps each task to its call, and the call's state determines the response.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from epochfence.calls import Calls
from epochfence.calls.advice.rules import AbortedState, Advice, AdviceInputs
from epochfence.calls.advice.texts import ADVICE, describe_rollback
from epochfence.calls.call_log import CallLog, CallState, has_no_effect
from epochfence.calls.run_state import Run
from epochfence.clients import Committed, Escalated, Failed, Permit
from epochfence.errors import ClusterError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.transport.messages import Message
from epochfence.mcp_proxy.transport.session import Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import RUNNING, ServerTask
from epochfence.mcp_proxy.transport.token_owners import digest
from epochfence.system.asyncio_compat import timeout

_ENTRIES = 16
"""A server may reuse a task id, so a ledger can have several entries."""
_KEPT = ("createdAt", "lastUpdatedAt", "ttlMs", "pollIntervalMs")
_ENTER_S = 10.0


def _ledger_name(server: ServerConfig, task_id: str) -> str:
    """The task id is hashed, because knowing it may be enough to read the task."""
    return f"task/{server.name}/{digest(task_id)}"


async def enter_task(calls: CallLog, server: ServerConfig, run: Run, task: ServerTask) -> bool:
    """Record which call a task belongs to. Return False if the write fails or times out.

    In that case the client must not receive the task handle, because a later daemon could not recover the task.
    """
    account = task.session.account
    state = {name: task.state[name] for name in _KEPT if name in task.state}
    entry = {"call": [run.call_id, run.incarnation], "tool": run.tool.name, "task": state}
    entry |= {"environment": account.environment, "lasting": account.lasting}
    with suppress(ClusterError, TimeoutError):
        async with timeout(_ENTER_S):
            await calls.append(_ledger_name(server, task.task_id), entry, keep_ms=task.kept_ms)
        return True
    return False


@dataclass(frozen=True, slots=True)
class EarlierTask:
    """A task whose `state` was reconstructed from its call in the log."""

    state: Message
    give_up: Callable[[], None]

    async def for_client(self) -> Message:
        """Return the result for `tasks/get`."""
        return self.state | {"resultType": "complete"}


async def earlier_task(
    calls: Calls, server: ServerConfig, session: Session, task_id: str, read_body: Callable[[bytes | None], Values]
) -> EarlierTask | None:
    """Reconstruct a task, or return None if the server should respond. Raises ClusterError or ServerGoneError."""
    head = await calls.log.fetch_head(_ledger_name(server, task_id))
    entries = [] if head is None else await calls.log.read_records(head, max(head.count - _ENTRIES, 0))
    lasting = session.account.lasting
    # Candidates may belong to this client under a previous token. Those with its environment certainly are its own.
    of_account = [entry.fields for entry in entries if entry.fields["lasting"] == lasting or server.account == []]
    of_environment = [entry for entry in of_account if session.account.owns(entry["environment"])]
    servers_state: Message = {}
    if of_account and not of_environment:  # only the server knows whether this client may see the task
        with suppress(SignInNeededError):
            servers_state = (await session.ask("tasks/get", {"taskId": task_id})).result
    if not of_environment and not servers_state:
        return None
    entry = (of_environment or of_account)[-1]
    call_id, incarnation = entry["call"]
    task = {"taskId": task_id, **entry["task"]}
    state, undo = await calls.log.fetch_with_undo(await calls.log.fetch_state(call_id))
    # `Permit` means still running. A different incarnation means that the call expired and its id was reused.
    if isinstance(state, Permit) and state.incarnation == incarnation:
        running = servers_state if servers_state.get("status") in RUNNING else task | {"status": "working"}
        return EarlierTask(running, lambda: calls.give_up(call_id))
    if getattr(state, "incarnation", None) != incarnation:
        state = undo = None
    if isinstance(state, Committed) and undo is None:
        if not of_environment:
            return None
        result = read_body(state.payload)
    else:
        result = model_messages.error_result(_words(entry["tool"].partition("/")[2], state, undo))
    return EarlierTask(task | {"status": "completed", "result": {"resultType": "complete", **result}}, lambda: None)


def _words(tool: str, state: CallState | None, undo: CallState | None) -> str:
    """Build the error message for the model. `undo_state` is the state of the call's rollback, if any."""
    if state is None:
        return model_messages.forgotten(tool)
    if isinstance(state, Failed):
        return f"{tool} has failed. Nothing was done."
    if undo is not None:
        return f"{describe_rollback(tool, undo)} {ADVICE[Advice.RETRY_ONLY_IF_ASKED]}"
    if isinstance(state, AbortedState) and (has_no_effect(state) or isinstance(state, Escalated)):
        return model_messages.given_up(tool, state, AdviceInputs(can_undo=True, is_restored=True), "it was given up")
    # The undo may need the task's result, which an earlier daemon may have lost.
    return f"{tool} was given up, and its effect is not undone yet. {ADVICE[Advice.DO_NOT_REPEAT]}"
