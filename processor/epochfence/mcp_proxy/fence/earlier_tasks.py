"""Answers for a task that this keeper does not follow: one of an earlier keeper, or of an earlier token.

The server would report a success that the fence has undone. So the ledger `task/<server>/<taskId>` names the call of
each task, and the state of that call gives the answer.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from epochfence.calls import Calls
from epochfence.calls.call_log import CallLog, Standing, is_absent
from epochfence.calls.runs import Run
from epochfence.clients import Committed, Escalated, Failed, Permit
from epochfence.errors import ClusterError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import replies
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.transport.credentials import digest
from epochfence.mcp_proxy.transport.messages import Message
from epochfence.mcp_proxy.transport.session import Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import RUNNING, ServerTask
from epochfence.system.asyncio_compat import timeout

_ENTRIES = 16
"""A server may use an id again. This many of the newest entries are looked at."""
_KEPT = ("createdAt", "lastUpdatedAt", "ttlMs", "pollIntervalMs")
_ENTER_S = 10.0


def _ledger(server: ServerConfig, task_id: str) -> str:
    """Some servers show a task to anybody who has its id, so the log gets only a digest."""
    return f"task/{server.name}/{digest(task_id)}"


async def enter_task(calls: CallLog, server: ServerConfig, run: Run, task: ServerTask) -> bool:
    """Write down the call of a task. Returns whether the client may get the handle."""
    account = task.session.account
    state = {name: task.state[name] for name in _KEPT if name in task.state}
    entry = {"call": [run.call_id, run.incarnation], "tool": run.tool.name, "task": state}
    entry |= {"environment": account.environment, "lasting": account.lasting}
    with suppress(ClusterError, TimeoutError):
        async with timeout(_ENTER_S):
            await calls.append(_ledger(server, task.task_id), entry, keep_ms=task.kept_ms)
        return True
    return False


@dataclass(frozen=True, slots=True)
class EarlierTask:
    """A task that this keeper has not followed itself. `state` is made from its call in the log."""

    state: Message
    give_up: Callable[[], None]

    async def for_client(self) -> Message:
        """The result of the client's `tasks/get`."""
        return self.state | {"resultType": "complete"}


async def earlier_task(
    calls: Calls, server: ServerConfig, session: Session, task_id: str, whole: Callable[[bytes | None], Values]
) -> EarlierTask | None:
    """The task with this id. None if the server's own answer is right. Raises ClusterError and ServerGoneError."""
    head = await calls.log.head(_ledger(server, task_id))
    if head is None:
        entries = []
    else:
        entries = await calls.log.entries(head, max(head.count - _ENTRIES, 0))
    lasting = session.account.lasting
    alike = [one.fields for one in entries if one.fields["lasting"] == lasting or server.account == []]
    own = [one for one in alike if one["environment"] == session.account.environment]
    shown: Message = {}
    if alike and not own:  # only the server knows whether this client may see the task
        with suppress(SignInNeededError):
            shown = (await session.ask("tasks/get", {"taskId": task_id})).result
    if not own and not shown:
        return None
    entry = (own or alike)[-1]
    call_id, incarnation = entry["call"]
    task = {"taskId": task_id, **entry["task"]}
    state, undo = await calls.log.with_undo(await calls.log.state(call_id))
    if isinstance(state, Permit) and state.incarnation == incarnation:
        if shown.get("status") in RUNNING:
            running = shown
        else:
            running = task | {"status": "working"}
        return EarlierTask(running, lambda: calls.give_up(call_id))
    if getattr(state, "incarnation", None) != incarnation:
        state = undo = None
    if isinstance(state, Committed) and undo is None:
        if not own:
            return None
        result = whole(state.payload)
    else:
        result = replies.error_result(_words(entry["tool"].partition("/")[2], state, undo))
    return EarlierTask(task | {"status": "completed", "result": {"resultType": "complete", **result}}, lambda: None)


def _words(tool: str, state: Standing | None, undo: Standing | None) -> str:
    if state is None:
        return replies.forgotten(tool)
    if isinstance(state, Failed):
        return f"{tool} has failed. Nothing was done."
    if undo is None:
        why = "it was given up"
    else:
        why = "it was taken back"
    if isinstance(undo or state, Escalated):
        return replies.nobody_knows(tool, why)
    return (replies.undone if is_absent(undo or state) else replies.being_undone)(tool, why)
