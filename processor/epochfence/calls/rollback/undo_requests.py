"""Write the events that start, retry or escalate an undo.

When a running call is cancelled, the log dispatches its *compensation*: a durable job that runs the undo function in
any process that has the tool. To get such a job for other work, such as undoing a call that has already succeeded, a
rollback opens a *dummy call* and cancels it at once.

`history.submit` writes an event for one call, and returns the call's resulting state.
"""

from contextlib import suppress
from dataclasses import replace

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import NO_RUNNER, CallState, OpenedState, require_known
from epochfence.clients.call_state import CallHistory
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.outcomes import Compensating, Escalated, Running
from epochfence.clients.planner import Terms
from epochfence.clients.round_trip import CallConflictError, new_id
from epochfence.errors import UsageError
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause


class ReusedIdError(UsageError):
    def __init__(self, call_id: str) -> None:
        super().__init__(f"{call_id!r} is the undo of an earlier call that had the same id")


async def open_dummy_call(call_log: CallLog, call: ToolCall, history: CallHistory) -> CallState:
    """Open a call that no process runs. It exists only for its compensation."""
    terms = Terms()  # the default call options
    call = replace(
        call,
        event_id=new_id(),
        runner=NO_RUNNER,
        source=call_log.source,
        occurred_at_ms=call_log.connection.now_ms(),
        policy=terms.policy,
        orphans=terms.orphans,
        max_epochs=terms.max_epochs,
    )
    try:
        return require_known(await history.submit(call, call_log.answer_timeout_ms))
    except CallConflictError:
        raise ReusedIdError(call.call_id) from None


async def cancel_dummy_call(call_log: CallLog, state: CallState, history: CallHistory) -> CallState:
    """Cancel a call opened by `open_dummy_call`, unless another process already has."""
    return await _send_timeout(call_log, state, Cause.CANCELLED, history) if isinstance(state, Running) else state


async def retry_escalated_undo(call_log: CallLog, undo: Escalated) -> None:
    """Dispatch an undo again that was handed to an operator, unless it has been resolved meanwhile."""
    with suppress(NothingToResolveError):
        async for _ in Operator(call_log.connection, call_log.source).compensate_again(undo.call_id):
            pass


async def escalate_undo(call_log: CallLog, call_id: str) -> None:
    """Hand an undo to an operator by timing out all its attempts. A process with the tool may still run it."""
    state = await call_log.fetch_state(call_id)
    with CallHistory(call_log.connection, call_id, with_reason=False) as history:
        while isinstance(state, Compensating):
            state = await _send_timeout(call_log, state, Cause.WATCHDOG, history)


async def _send_timeout(call_log: CallLog, state: OpenedState, cause: Cause, history: CallHistory) -> CallState:
    """End the call's current attempt (epoch), and return the resulting state."""
    now_ms = call_log.connection.now_ms()
    event = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, cause, call_log.source, now_ms)
    return require_known(await history.submit(event, call_log.answer_timeout_ms))
