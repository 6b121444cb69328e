"""Find out from the log until when another process may still be working on a call.

A call can legitimately outlast its first timeout: the tool sends heartbeats, or it is started again. Both are recorded
in *ledgers*, append-only lists in the log. `recovery` checks them before it aborts a call that looks overdue.

Times are on the log's clock. A deadline of 0 has always passed, so it gives no reason to wait.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.attempt_state import deadline_ms, lease_end_ms, settled_at_ms
from epochfence.calls.legacy.undo_barrier import set_undo_barrier
from epochfence.calls.run_state import HEARTBEAT_INTERVAL_MS
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import Attempts


async def fetch_alive_until_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    fetch_deadline = _fetch_finishing_deadline_ms if call.recovers_forward else _fetch_heartbeat_deadline_ms
    alive_until_ms = await fetch_deadline(call_log, call)
    if call.tool.idempotent and not call.recovers_forward:
        return max(alive_until_ms, await _fetch_retry_deadline_ms(call_log, call))
    return alive_until_ms


async def _fetch_heartbeat_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the deadline set by the last heartbeat, or 0 if none."""
    timeout_ms, max_timeout_ms = call.timeouts_ms
    heartbeats = call_log.ledger(ledgers.heartbeats(call.ref))
    head = await heartbeats.fetch_head()
    if head is None:  # the processor is not fully upgraded and has no ledgers, so assume the longest timeout
        return (call.opened_at_ms or 0) + max_timeout_ms
    heartbeat = await heartbeats.read_newest_record(head)
    return 0 if heartbeat is None else heartbeat.at_ms + HEARTBEAT_INTERVAL_MS + timeout_ms


async def _fetch_retry_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the deadline of an idempotent tool that a repeated request has started again, or 0."""
    ledger = AttemptLedger(call_log, call.ref, Attempts(), uses_forward_recovery=False)
    return deadline_ms((await ledger.read()).attempts, call.tool.settle_ms)


async def _fetch_finishing_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return until when the caller may still try to complete an `in_doubt="finish"` call by retry or lookup."""
    timeout_ms, max_timeout_ms = call.timeouts_ms
    opened_ms = call.opened_at_ms or 0
    ref = call.ref
    attempts, entry_count = await AttemptLedger(call_log, ref, initial_attempts(opened_ms, timeout_ms)).read()
    # Without any entry, the process died during the first attempt.
    if not entry_count:
        await set_undo_barrier(call_log, ref)  # keeps 0.3.0 replicas from undoing the call
    if attempts.outcome is not None:
        return 0
    active_until_ms = max(lease_end_ms(attempts), settled_at_ms(attempts, call.tool.settle_ms))
    return min(active_until_ms, opened_ms + max_timeout_ms)
