"""Close a call that opened after its caller stopped waiting, for example during a processor outage.

Its tool never started, so undoing or escalating it at the deadline would be pointless. The log grants the right to
start a call's tool only once. After half the timeout, recovery acquires that right without using it, which proves that
the tool has not started and never will. The call then fails as "not started", and a repeated request runs the tool.
"""

from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.finishing import attempt_state
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.outcomes import Running
from epochfence.clients.planner_call import claim_unused_start_right
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD


async def close_if_never_started(log: CallLog, call: UnfinishedCall) -> None:
    """Report the open call as not started, if this process can prove it. Raises ClusterError."""
    if call.tool.idempotent and not call.recovers_forward:
        # No proof is possible: version 0.4.0 restarts such tools without the start right and without a record.
        return
    permit = await claim_unused_start_right(log.connection, call.call_id, log.source, log.answer_timeout_ms)
    if permit is None:
        return
    if call.recovers_forward and not await _block_further_attempts(log, call, permit):
        return
    await log.planner.fail(permit, NOT_STARTED_PAYLOAD)


async def _block_further_attempts(log: CallLog, call: UnfinishedCall, permit: Running) -> bool:
    """Mark the first attempt of an `in_doubt="finish"` call as refused, since retries need no start right.

    Return False if a caller has already started a retry.
    """
    ledger = AttemptLedger(log, to_call_ref(permit), initial_attempts(call.opened_at_ms or 0, call.timeout_ms))
    attempts = await ledger.update(partial(attempt_state.mark_no_effect, attempt_number=1))
    return attempts.started_count == 1 and attempts.outcome is AttemptOutcome.NO_EFFECT
