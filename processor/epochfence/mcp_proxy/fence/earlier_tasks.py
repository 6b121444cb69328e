"""Answers for a task that this daemon does not follow: one of an earlier daemon, or of an earlier token.

The server would report a success that the fence has undone. So the ledger `task/<server>/<taskId>` names the call of
each task, and the state of that call gives the answer.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from epochfence.calls import Calls
from epochfence.calls.advice.rules import Advice, CallFacts, GivenUp
from epochfence.calls.advice.texts import ADVICE, describe_rollback
from epochfence.calls.call_log import CallLog, Standing, is_absent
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
"""A server may use an id again. This many of the newest entries are looked at."""
_KEPT = ("createdAt", "lastUpdatedAt", "ttlMs", "pollIntervalMs")
_ENTER_S = 10.0


def _ledger_name(server: ServerConfig, task_id: str) -> str:
    """The name of a task's ledger. It has only a digest of the id, because the id may be enough to read the task."""
    return f"task/{server.name}/{digest(task_id)}"


async def enter_task(calls: CallLog, server: ServerConfig, run: Run, task: ServerTask) -> bool:
    """Enter the call of a task into the task's ledger. Returns False if the log does not take it in time.

    The client must not get the task's handle then, because a later daemon could not answer for it.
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
    """A task that this daemon has not followed itself. `state` is made from its call in the log."""

    state: Message
    give_up: Callable[[], None]

    async def for_client(self) -> Message:
        """The result of the client's `tasks/get`."""
        return self.state | {"resultType": "complete"}


async def earlier_task(
    calls: Calls, server: ServerConfig, session: Session, task_id: str, read_body: Callable[[bytes | None], Values]
) -> EarlierTask | None:
    """The task with this id. None if the server's own answer is right. Raises ClusterError and ServerGoneError."""
    head = await calls.log.head(_ledger_name(server, task_id))
    entries = [] if head is None else await calls.log.entries(head, max(head.count - _ENTRIES, 0))
    lasting = session.account.lasting
    # These entries may be of this client with an earlier token. Those of its environment certainly are its own.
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
    state, undo = await calls.log.with_undo(await calls.log.state(call_id))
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


def _words(tool: str, state: Standing | None, undo: Standing | None) -> str:
    """The text for the model about a task whose call does not count. `undo`: the call that has rolled it back."""
    if state is None:
        return model_messages.forgotten(tool)
    if isinstance(state, Failed):
        return f"{tool} has failed. Nothing was done."
    if undo is not None:
        return f"{describe_rollback(tool, undo)} {ADVICE[Advice.RETRY_ONLY_IF_ASKED]}"
    if isinstance(state, GivenUp) and (is_absent(state) or isinstance(state, Escalated)):
        return model_messages.given_up(tool, state, CallFacts(can_undo=True, is_restored=True), "it was given up")
    # The undo may need the task's result, which an earlier daemon may have lost.
    return f"{tool} was given up, and its effect is not undone yet. {ADVICE[Advice.DO_NOT_REPEAT]}"
