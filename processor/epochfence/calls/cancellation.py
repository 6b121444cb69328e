"""Abort a call for a rollback or cancellation, whatever its state.

A running call is simply cancelled. A call with `in_doubt="finish"` may have timed out and still be waiting for a late
result. The abort then races that result, and the first write to the call's attempt ledger wins. If the result wins, the
call is *kept*: it counts as a success and must be rolled back like one.
"""

import asyncio

from epochfence.calls.attempts.attempt_ledger import AttemptLedger
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, is_settled, require_known, to_call_ref
from epochfence.calls.ledgers.attempts import IMPLICIT_FIRST_LEASE, AttemptOutcome, Attempts
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.outcomes import Committed, Compensating, Failed, Permit
from epochfence.clients.round_trip import new_id
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.errors import ClusterError
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause


async def abort_call(call_log: CallLog, state: OpenedState, call: ToolCall) -> CallState:
    """Block further attempts and trigger the undo. Return the new state, which is a success if the result won."""
    if uses_forward_recovery(call.labels) and not isinstance(state, Committed | Failed) and not is_settled(state):
        ledger = AttemptLedger(call_log, to_call_ref(state), Attempts(lease_until_ms=IMPLICIT_FIRST_LEASE))
        was_in_doubt = (await ledger.read()).attempts.outcome is None
        attempts = await ledger.set_outcome(AttemptOutcome.ROLLED_BACK)
        if attempts.outcome is AttemptOutcome.KEPT:
            return await _wait_until_kept(call_log, call.call_id)
        # A timed-out call is `Compensating` even while it only waits. Cancelling it takes one more epoch, and the
        # decision on that wakes everyone who waits for the result, and shows users the abort.
        if was_in_doubt and isinstance(state, Compensating) and state.epoch < call.max_epochs:
            with CallSubscription(call_log.connection, state.call_id, with_reason=False) as subscription:
                return await send_timeout(call_log, state, Cause.CANCELLED, subscription)
    if isinstance(state, Permit):
        return require_known(await call_log.planner.cancel(call.call_id))  # raises if the log does not respond
    return state


async def send_timeout(
    call_log: CallLog, state: OpenedState, cause: Cause, subscription: CallSubscription
) -> CallState:
    """End the call's current attempt (epoch), and return the resulting state."""
    now_ms = call_log.connection.now_ms()
    event = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, cause, call_log.source, now_ms)
    return require_known(await subscription.submit(event, call_log.answer_timeout_ms))


async def _wait_until_kept(call_log: CallLog, call_id: str) -> CallState:
    """Wait for a replica to close a call that the attempt ledger has already marked as kept."""
    deadline_s = asyncio.get_running_loop().time() + call_log.answer_timeout_ms / 1000
    state = await call_log.wait_for_state(call_id, lambda state: state is not None and is_settled(state), deadline_s)
    if state is not None and is_settled(state):
        return state
    raise ClusterError(f"call {call_id!r} has a late result, and no agent has closed it yet. Try again")
