"""Find out until when another process may still be working on a call that looks overdue.

The sweeper asks before it aborts such a call. There are three ways to outlast the first timeout, and each is recorded
in a *ledger*, an append-only list in the log:

- With forward recovery, the caller keeps retrying the call or searching the backend for its result.
- Any other tool can send heartbeats.
- If it is idempotent, a repeated request can also start it again.

Times are on the log's clock.
"""

from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.attempt_state import deadline_ms, lease_end_ms, settled_at_ms
from epochfence.calls.call_log import CallLog
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.run_state import HEARTBEAT_INTERVAL_MS
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import Attempts

_ALREADY_PASSED_MS = 0


async def fetch_alive_until_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the time before which the call must not be aborted."""
    if call.recovers_forward:
        return await _fetch_forward_recovery_deadline_ms(call_log, call)
    alive_until_ms = await _fetch_heartbeat_deadline_ms(call_log, call)
    if call.tool.idempotent:
        return max(alive_until_ms, await _fetch_retry_deadline_ms(call_log, call))
    return alive_until_ms


async def _fetch_forward_recovery_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return until when an attempt is running or its request can still take effect, up to the maximum timeout."""
    timeout_ms, max_timeout_ms = call.timeout_limits_ms
    opened_ms = call.opened_at_ms or 0
    attempts, _ = await AttemptLedger(call_log, call.ref, initial_attempts(opened_ms, timeout_ms)).read()
    if attempts.outcome is not None:
        return _ALREADY_PASSED_MS  # forward recovery has ended
    active_until_ms = max(lease_end_ms(attempts), settled_at_ms(attempts, call.tool.settle_ms))
    return min(active_until_ms, opened_ms + max_timeout_ms)


async def _fetch_heartbeat_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    timeout_ms, _ = call.timeout_limits_ms
    heartbeats = call_log.ledger(ledgers.heartbeats(call.ref))
    head = await heartbeats.fetch_head()
    heartbeat = await heartbeats.read_newest_record(head)
    return _ALREADY_PASSED_MS if heartbeat is None else heartbeat.at_ms + HEARTBEAT_INTERVAL_MS + timeout_ms


async def _fetch_retry_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the deadline of an idempotent tool that a repeated request has started again, else a past time."""
    ledger = AttemptLedger(call_log, call.ref, Attempts(), uses_forward_recovery=False)
    return deadline_ms((await ledger.read()).attempts, call.tool.settle_ms)
