"""Compute how much longer a call without a result can still succeed.

A replica's death does not show in the state of its calls. So `DeliveryTracker` waits only until two times have passed:
the end of the *lease* under which a replica works on the call, and the last moment at which a sent request can take
effect. Both come from the call's attempts in the log.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import OpenedState, to_call_ref
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.attempt_state import LEASE_MARGIN_MS, lease_end_ms
from epochfence.clients.outcomes import Compensating, Running
from epochfence.protocol.conventions.attempts import AttemptOutcome


async def fetch_remaining_ms(call_log: CallLog, state: OpenedState, opened_at_ms: int, timeout_ms: int) -> int:
    """Return the remaining time, which is zero or negative if a success is no longer expected."""
    initial = initial_attempts(opened_at_ms, timeout_ms)
    attempts, _ = await AttemptLedger(call_log, to_call_ref(state), initial).read()
    result_due_ms = max(lease_end_ms(attempts), attempts.lands_until_ms + LEASE_MARGIN_MS)
    remaining_ms = result_due_ms - call_log.now_ms()
    is_open_or_timed_out = isinstance(state, Running | Compensating)
    is_result_wanted = attempts.outcome in (None, AttemptOutcome.KEPT)
    return remaining_ms if is_open_or_timed_out and is_result_wanted else 0
