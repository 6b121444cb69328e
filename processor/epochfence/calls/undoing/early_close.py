"""Undo a call again if another replica has closed it while its request could still take effect.

A timed-out request can land during the tool's *settle time*, so the last undo must run after that. While a deploy
raises `settle`, a replica with the old value closes the call too soon. Only the replica that ran the tool can notice.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.clients.round_trip import new_id, retry
from epochfence.conventions.endings import Closer, parse_resolution
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import EventType, Outcome
from epochfence.stories.progress import ends_call
from epochfence.wire.call_names import get_group_kind

log = Logger()


_CLOCK_SKEW_MS = 500


def plan_repair(
    call_log: CallLog, open_calls: OpenCalls, committed: CommittedDecision
) -> Coroutine[Any, Any, None] | None:
    """Return the repair to run, if this decision closes a call too soon. Call it before `open_calls` drops the call."""
    decision = committed.decision
    if decision.event is not EventType.COMPENSATION or not _is_closed_by_undo(decision):
        return None
    call = open_calls.calls.get(decision.call_id)
    execution = open_calls.executions.get(decision.call_id)  # None unless this process ran the tool
    if call is None or execution is None or not _is_closed_early(call, execution, committed.timestamp_ms):
        return None
    return _request_another_undo(call_log, open_calls, call, execution)


def _is_closed_by_undo(decision: Decision) -> bool:
    """Whether a completed undo ended the call, as opposed to, say, an operator."""
    return ends_call(decision) and parse_resolution(decision).closed_by is Closer.UNDO


def _is_closed_early(call: UnfinishedCall, execution: ToolExecution, closed_at_ms: int) -> bool:
    """Whether a replica with a shorter `settle` closed the call while its request could still land."""
    if execution.phase is not ExecutionPhase.IN_DOUBT or not _must_wait_for_final_undo(call):
        return False
    return closed_at_ms + _CLOCK_SKEW_MS < _final_undo_due_ms(call, execution)


async def _request_another_undo(
    call_log: CallLog, open_calls: OpenCalls, call: UnfinishedCall, execution: ToolExecution
) -> None:
    """After the settle time, report a late UNKNOWN result, to which the processor responds with another undo."""
    log.error(
        "another replica has closed a call before its requests could land. This replica asks for the undo again",
        call_id=call.call_id,
        what_to_do="give all replicas the same settle",
    )
    if (undo := _get_undo_dispatch(call)) is not None:
        # Make new calls that target the same data wait, or the second undo could remove their effect.
        open_calls.targets.add(call.call_id, call.tool, undo.arguments)
    await asyncio.sleep((_final_undo_due_ms(call, execution) - call_log.now_ms()) / 1000)
    now_ms = call_log.connection.now_ms()
    epoch = 1  # a call's tool runs in its first epoch, and its undos in later ones
    event = Result(
        new_id(), call.call_id, epoch, execution.incarnation, new_id(), Outcome.UNKNOWN, None, call_log.source, now_ms
    )
    await retry(lambda: call_log.connection.append(event))


def _get_undo_dispatch(call: UnfinishedCall) -> Dispatch | None:
    return None if call.undo_decision is None else call.undo_decision.decision.dispatch


def _must_wait_for_final_undo(call: UnfinishedCall) -> bool:
    """Whether `_final_undo_due_ms` is the earliest time at which this replica would close the call."""
    undo = _get_undo_dispatch(call)
    if undo is None:
        return False
    has_late_result = undo.evidence is not None
    if has_late_result or call.had_no_effect:
        return False  # a known outcome can end the wait early
    if get_group_kind(call.call_id, call.tool.name) is not None:
        return False  # a transaction or a rollback only groups other calls, and sends no request of its own
    return call.tool.undo is not None and not call.tool.finishes  # with forward recovery, each attempt has a deadline


def _final_undo_due_ms(call: UnfinishedCall, execution: ToolExecution) -> int:
    """Return the settle time after the tool's latest possible deadline, or after its last result if that is later."""
    # Until the abort, each heartbeat could restart the timeout, up to `max_duration_ms` in total.
    timeout_ms, max_duration_ms = execution.tool.timeout_ms, execution.tool.longest_ms
    started_ms = (call.opened_at_ms or 0) + round((execution.start_delay_s or 0.0) * 1000)
    deadline_ms = min(started_ms + max_duration_ms, (call.aborted_at_ms or 0) + timeout_ms)
    return max(deadline_ms, call.last_result_at_ms or 0) + call.tool.settle_ms
