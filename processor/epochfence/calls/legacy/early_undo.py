"""Repair an undo that another replica ended too early.

A timed-out booking can still take effect for the tool's `settle` time, so the final undo must wait that long. Version
0.2.0, or a replica with a shorter `settle`, closes the call sooner, and a booking that arrives afterwards would stay.
The replica that ran the tool notices this, and has the processor order (*dispatch*) another undo.
"""

import asyncio

from epochfence.calls.call_log import CallLog
from epochfence.calls.open_calls import OpenCalls, compute_target
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.cluster_retries import retry
from epochfence.clients.round_trip import new_id
from epochfence.logger import Logger
from epochfence.protocol.conventions.relations import get_block_kind
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome

log = Logger()

_CLOCK_SKEW_MS = 500


def is_closed_early(call: UnfinishedCall, execution: ToolExecution, closed_at_ms: int) -> bool:
    has_ended_without_result = execution.phase is ExecutionPhase.IN_DOUBT
    if not has_ended_without_result or not _must_wait_for_final_undo(call):
        return False
    return closed_at_ms + _CLOCK_SKEW_MS < _final_undo_due_ms(call)


async def request_another_undo(
    call_log: CallLog, open_calls: OpenCalls, call: UnfinishedCall, execution: ToolExecution
) -> None:
    """After the settle time, report a late UNKNOWN result, to which the processor responds with another undo."""
    log.error(
        "another replica has closed a call before its requests could land. This replica asks for the undo again",
        call_id=call.call_id,
        what_to_do="upgrade or stop the replicas of epochfence 0.2.0, and give all replicas the same settle",
    )
    if (undo := _get_undo_dispatch(call)) is not None:
        # Make new calls that target the same data wait, or the second undo could remove their effect.
        open_calls.targets.add(call.call_id, compute_target(call.tool, undo.arguments))
    await asyncio.sleep((_final_undo_due_ms(call) - call_log.now_ms()) / 1000)
    now_ms = call_log.connection.now_ms()
    epoch = 1  # a call's tool runs in its first epoch, and its undos in later ones
    event = Result(
        new_id(), call.call_id, epoch, execution.incarnation, new_id(), Outcome.UNKNOWN, None, call_log.source, now_ms
    )
    await retry(lambda: call_log.connection.append(event))


def _get_undo_dispatch(call: UnfinishedCall) -> Dispatch | None:
    return None if call.undo_decision is None else call.undo_decision.decision.dispatch


def _must_wait_for_final_undo(call: UnfinishedCall) -> bool:
    """Whether `_final_undo_due_ms` is the earliest time at which this version would close the call."""
    undo = _get_undo_dispatch(call)
    if undo is None:
        return False
    has_late_result = undo.evidence is not None
    if has_late_result or call.had_no_effect:
        return False  # a known outcome can end the wait early
    is_transaction_or_rollback = get_block_kind(call.call_id, call.tool.name) is not None
    if is_transaction_or_rollback:
        return False  # it only groups other calls, and sends no request of its own
    recovers_forward = call.tool.in_doubt == "finish"  # such a tool is retried, with a deadline for each attempt
    return call.tool.undo is not None and not recovers_forward


def _final_undo_due_ms(call: UnfinishedCall) -> int:
    """Return the settle time after the tool's latest possible deadline, or after its last result if that is later."""
    # Until the abort, each heartbeat could restart the timeout, up to `longest_ms` in total.
    timeout_ms, max_duration_ms = call.timeouts_ms
    deadline_ms = min((call.opened_at_ms or 0) + max_duration_ms, (call.aborted_at_ms or 0) + timeout_ms)
    return max(deadline_ms, call.last_result_at_ms or 0) + call.tool.settle_ms
