"""Start, retry, escalate or await an undo through the log, since it may run in another process.

When a running call is aborted, the log dispatches its *compensation*: a durable job that runs the undo function in
any process that has the tool. To get such a job for other work, such as undoing a call that has already succeeded, a
rollback opens a *dummy call* and aborts it at once.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import replace

from epochfence.calls import ledgers, undo_refusals
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import (
    CallState,
    OpenedState,
    has_no_effect,
    is_settled,
    require_known,
    to_call_ref,
)
from epochfence.calls.cancellation import send_timeout
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.outcomes import Cancelled, Compensating, Escalated, Kept, Permit
from epochfence.clients.planner import Terms
from epochfence.clients.round_trip import CallConflictError, new_id
from epochfence.conventions.endings import has_no_undo
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.call_names import NO_RUNNER

PICKUP_TIMEOUT_S = 10.0
"""If no undo starts within this time, assume that no running process has the tool."""


class ReusedIdError(UsageError):
    def __init__(self, call_id: str) -> None:
        super().__init__(f"{call_id!r} is the undo of an earlier call that had the same id")


async def open_dummy_call(call_log: CallLog, call: ToolCall, subscription: CallSubscription) -> CallState:
    """Open a call that no process runs. It exists only for its compensation."""
    defaults = Terms()
    call = replace(
        call,
        event_id=new_id(),
        runner=NO_RUNNER,
        source=call_log.source,
        occurred_at_ms=call_log.connection.now_ms(),
        policy=defaults.policy,
        orphans=defaults.orphans,
        max_epochs=defaults.max_epochs,
    )
    try:
        return require_known(await subscription.submit(call, call_log.answer_timeout_ms))
    except CallConflictError:
        raise ReusedIdError(call.call_id) from None


async def abort_dummy_call(call_log: CallLog, state: CallState, subscription: CallSubscription) -> CallState:
    """Abort a call opened by `open_dummy_call`, unless another process already has."""
    return await send_timeout(call_log, state, Cause.CANCELLED, subscription) if isinstance(state, Permit) else state


async def retry_escalated_undo(call_log: CallLog, undo: Escalated) -> None:
    """Dispatch an undo again that was handed to an operator, unless it has been resolved meanwhile."""
    with suppress(NothingToResolveError):
        async for _ in Operator(call_log.connection, call_log.source).compensate_again(undo.call_id):
            pass


async def escalate_undo(call_log: CallLog, call_id: str) -> None:
    """Hand an undo to an operator by timing out all its attempts. A process with the tool may still run it."""
    state = await call_log.fetch_state(call_id)
    with CallSubscription(call_log.connection, call_id, with_reason=False) as subscription:
        while isinstance(state, Compensating):
            state = await send_timeout(call_log, state, Cause.WATCHDOG, subscription)


async def wait_for_undo(
    call_log: CallLog,
    states: AsyncGenerator[CallState | None, None],
    call: ToolCall,
    on_failing: Callable[[], None] = lambda: None,
) -> Blocker | None:
    """Follow an undo's `states`. Return its blocker, or None once it succeeds or `states` times out.

    Escalation to an operator does not end the wait by itself, since an undo that merely fails may yet succeed.
    `on_failing` is then called.
    """
    async with aclosing(states):
        async for state in states:
            if state is None:
                return Blocker(NotUndoneReason.EXPIRED)
            if isinstance(state, Cancelled) or has_no_effect(state):  # it never opened, or is undone
                return None
            if isinstance(state, Kept):
                return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
            # A call that has succeeded, failed or been undone can still get a late effect from another attempt.
            has_late_effect = getattr(state, "unsettled", False)
            if isinstance(state, Escalated) or has_late_effect:
                if (refusal := await undo_refusals.fetch_reason(call_log, state)) is not None:
                    return Blocker(NotUndoneReason.REFUSED, refusal)
                if has_no_undo(call):
                    return Blocker(NotUndoneReason.NO_UNDO)
                if isinstance(state, Escalated):
                    on_failing()
    return None


async def wait_for_pickup(call_log: CallLog, undo_state: CallState, timeout_s: float) -> bool:
    """Wait up to `timeout_s` for the undo to finish. Return whether some process has at least started it."""
    if isinstance(undo_state, Cancelled) or is_settled(undo_state):  # settled: no work is left
        return True
    until_s = asyncio.get_running_loop().time() + timeout_s
    if is_settled(await call_log.wait_for_state(undo_state.call_id, is_settled, until_s)):
        return True
    return await fetch_last_undo_attempt(call_log, undo_state) is not None


async def fetch_last_undo_attempt(call_log: CallLog, undo_state: OpenedState) -> ledgers.UndoLeaseEntry | None:
    """Read the lease that a process logs with each attempt at the undo. Return None if none has started it."""
    return await call_log.ledger(ledgers.undo_leases(to_call_ref(undo_state))).fetch_newest_entry()
