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
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.fence.runtime_mapping import strip_server_name
from epochfence.mcp_proxy.transport.messages import RpcMessage
from epochfence.mcp_proxy.transport.session import Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import RUNNING_STATUSES, ServerTask
from epochfence.mcp_proxy.transport.token_owners import short_digest
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.proxy_entries import TaskEntry, task_ledger
from epochfence.system.asyncio_compat import timeout

_MAX_ENTRIES_CHECKED = 16
"""A server may reuse a task id, so a ledger can have several entries."""
_STORED_TASK_FIELDS = ("createdAt", "lastUpdatedAt", "ttlMs", "pollIntervalMs")
_RECORD_TIMEOUT_S = 10.0


async def record_task(call_log: CallLog, server: ServerConfig, run: Run, task: ServerTask) -> bool:
    """Link a task to its call. If this returns False, withhold the task handle: a later daemon could not recover it."""
    account = task.session.account
    state = {name: task.state[name] for name in _STORED_TASK_FIELDS if name in task.state}
    call_ref = CallRef(run.call_id, run.incarnation)
    entry = TaskEntry(call_ref, run.tool.name, state, account.environment, account.stable_name)
    ledger = call_log.ledger(task_ledger(server.name, short_digest(task.task_id)))
    with suppress(ClusterError, TimeoutError):
        async with timeout(_RECORD_TIMEOUT_S):
            await ledger.append(entry, keep_ms=task.retention_ms)
        return True
    return False


@dataclass(frozen=True, slots=True)
class RecoveredTask:
    """A task whose `state` was reconstructed from its call in the log."""

    state: RpcMessage
    abort: Callable[[], None]

    async def fetch_client_state(self) -> RpcMessage:
        """Return the result for `tasks/get`."""
        return self.state | {"resultType": "complete"}


async def recover_task(
    runtime: Calls, server: ServerConfig, session: Session, task_id: str, read_body: ReadBody
) -> RecoveredTask | None:
    """Reconstruct a task, or return None if the server should respond. Raises ClusterError or ServerGoneError."""
    ledger = runtime.log.ledger(task_ledger(server.name, short_digest(task_id)))
    head = await ledger.fetch_head()
    records = [] if head is None else await ledger.read_records(head, max(head.count - _MAX_ENTRIES_CHECKED, 0))
    stable_name = session.account.stable_name  # survives token rotation; `account = []` declares one shared account
    # Candidates may belong to this client under a previous token. Those with its environment certainly are its own.
    candidates = [record.entry for record in records if record.entry.stable_name == stable_name or server.account == []]
    own_entries = [entry for entry in candidates if session.account.owns(entry.environment)]
    server_state: RpcMessage = {}
    if candidates and not own_entries:  # only the server knows whether this client may see the task
        with suppress(SignInNeededError):
            server_state = (await session.send_proxy_request("tasks/get", {"taskId": task_id})).result
    if not own_entries and not server_state:
        return None

    entry = (own_entries or candidates)[-1]
    call_id, incarnation = entry.call
    task = {"taskId": task_id, **entry.task_state}
    state, undo_state = await runtime.log.fetch_with_undo(await runtime.log.fetch_state(call_id))
    # `Permit` means still running. A different incarnation means that the call expired and its id was reused.
    if isinstance(state, Permit) and state.incarnation == incarnation:
        running_state = server_state if server_state.get("status") in RUNNING_STATUSES else task | {"status": "working"}
        return RecoveredTask(running_state, abort=lambda: runtime.give_up(call_id))
    if getattr(state, "incarnation", None) != incarnation:
        state = undo_state = None
    if isinstance(state, Committed) and undo_state is None:
        if not own_entries:  # the stored result may belong to another account
            return None
        result = read_body(state.payload)
    else:
        message = _describe_unsuccessful_call(strip_server_name(entry.tool), state, undo_state)
        result = model_messages.build_error_result(message)
    return RecoveredTask(task | {"status": "completed", "result": {"resultType": "complete", **result}}, lambda: None)


def _describe_unsuccessful_call(tool: str, state: CallState | None, undo_state: CallState | None) -> str:
    """Build the error message for the model. `undo_state` is the state of the call's rollback, if any."""
    if state is None:
        return model_messages.format_expired(tool)
    if isinstance(state, Failed):
        return f"{tool} has failed. Nothing was done."
    if undo_state is not None:
        return f"{describe_rollback(tool, undo_state)} {ADVICE[Advice.RETRY_ONLY_IF_ASKED]}"
    if isinstance(state, AbortedState) and (has_no_effect(state) or isinstance(state, Escalated)):
        advice_inputs = AdviceInputs(can_undo=True, is_restored=True)
        return model_messages.format_aborted(tool, state, advice_inputs, cause="it was given up")
    # The undo may need the task's result, which an earlier daemon may have lost.
    return f"{tool} was given up, and its effect is not undone yet. {ADVICE[Advice.DO_NOT_REPEAT]}"
