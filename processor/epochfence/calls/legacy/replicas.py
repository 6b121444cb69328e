"""Watch the processor's decisions for mistakes by replicas of older releases, as during a rolling upgrade.

1. An early undo. A timed-out request can still take effect during the tool's *settle time*, so a final undo must run
   after that. Version 0.2.0 closes the call sooner. This is repaired by requesting another undo.
2. A stale result. Version 0.2.0 answers a repeated request with the stored success, even after a rollback. A rollback
   is logged as a separate *undo call*, which 0.2.0 does not look for.
3. An unwanted undo. With *forward recovery* (`in_doubt="finish"`), a timed-out call should be completed, but 0.2.0 and
   0.3.0 can only undo it. This version logs an *undo barrier*, a marker that blocks the undos of 0.3.0. But 0.2.0
   ignores it, and 0.3.0 may start before it is written.

The last two cannot be repaired, so every replica that detects one logs an error.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.legacy.undo_barrier import has_undo_barrier
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.cluster_retries import retry
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.conventions.relations import get_group_kind, is_undo, to_undo_id
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import EventType, Outcome, Reason, Verdict
from epochfence.stories.progress import ends_call
from epochfence.system.bounded_dict import BoundedDict

log = Logger()

FollowUp = Coroutine[Any, Any, None]

_REPORT_WINDOW_MS = 24 * 3_600_000
"""Only problems this recent are reported, because a process may reread the whole log at startup."""
_MAX_UNDO_CALLS = 10_000
_CLOCK_SKEW_MS = 500


class LegacyReplicaMonitor:
    """Pass each decision to `check_decision` before `open_calls` receives it."""

    def __init__(self, call_log: CallLog, open_calls: OpenCalls) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._rollback_ms_by_undo_id: BoundedDict[str, int] = BoundedDict(_MAX_UNDO_CALLS)

    def check_decision(self, committed: CommittedDecision) -> FollowUp | None:
        """If the decision may indicate a problem, return a coroutine that repairs or reports it."""
        decision = committed.decision
        if decision.event is EventType.TIMEOUT:
            self._record_rollback_start(committed)
        elif decision.event is EventType.TOOL_CALL and decision.committed_outcome is Outcome.SUCCESS:
            return self._check_repeat_of_successful_call(committed)
        elif decision.event is EventType.COMPENSATION and _is_closed_by_undo(decision):
            return self._check_undo(committed)
        return None

    def _check_undo(self, committed: CommittedDecision) -> FollowUp | None:
        call = self._open_calls.calls.get(committed.decision.call_id)
        if call is None:
            return None
        execution = self._open_calls.executions.get(call.call_id)  # None unless this process ran the tool
        if execution is not None and _is_closed_early(call, execution, committed.timestamp_ms):
            return _request_another_undo(self._call_log, self._open_calls, call, execution)
        is_effect_wanted = call.recovers_forward and not call.is_cancelled
        if is_effect_wanted and self._is_recent(committed):
            return self._report_if_unwanted_undo(call)
        return None

    def _is_recent(self, committed: CommittedDecision) -> bool:
        return self._call_log.now_ms() - committed.timestamp_ms < _REPORT_WINDOW_MS

    def _record_rollback_start(self, committed: CommittedDecision) -> None:
        """The processor undoes only aborted calls, so a rollback opens an undo call, then aborts it with a Timeout."""
        call_id = committed.decision.call_id
        is_aborted = committed.decision.verdict is Verdict.FENCE
        if is_aborted and is_undo(call_id) and call_id in self._open_calls.calls:
            self._rollback_ms_by_undo_id.setdefault(call_id, committed.timestamp_ms)

    def _check_repeat_of_successful_call(self, committed: CommittedDecision) -> FollowUp | None:
        decision = committed.decision
        rolled_back_ms = self._rollback_ms_by_undo_id.get(to_undo_id(decision.call_id))
        if rolled_back_ms is None or committed.timestamp_ms < rolled_back_ms or not self._is_recent(committed):
            return None
        kind = parse_call_kind(decision.call_id)  # what the id is derived from: a business key, or a conversation step
        # Without a key, 0.2.0 accepts the stored result only for an identical request (DUPLICATE).
        if kind == "key" or (kind == "step" and decision.reason is Reason.DUPLICATE):
            return self._report_if_stale_result(decision)
        return None

    async def _report_if_stale_result(self, decision: Decision) -> None:
        """Only 0.2.0 sends a request without labels. Later versions check for a rollback themselves."""
        with suppress(EpochfenceError):
            tool_call = await self._call_log.fetch_tool_call(decision.call_id, decision.input.offset)
            if not tool_call.labels:  # its caller may believe in a success that was rolled back
                log.error(
                    "a replica of epochfence 0.2.0 may have told its caller that a call stands which was taken back",
                    call_id=decision.call_id,
                    what_to_do="stop the replicas of 0.2.0, and make the call again if its caller relies on it",
                )

    async def _report_if_unwanted_undo(self, call: UnfinishedCall) -> None:
        """This version logs the barrier and an outcome before it undoes such a call. Older ones do not."""
        with suppress(EpochfenceError):
            has_outcome = await read_attempt_outcome(self._call_log, call.ref) is not None
            if has_outcome and await has_undo_barrier(self._call_log, call.ref):
                return
            if self._call_log.is_within_retention(call.opened_at_ms):  # otherwise those entries may just have expired
                log.error(
                    "an older replica has undone a call that was to be finished",
                    call_id=call.call_id,
                    what_to_do='upgrade all replicas before a tool uses in_doubt="finish". The call may be made again',
                )


def _is_closed_by_undo(decision: Decision) -> bool:
    """Whether a completed undo ended the call, as opposed to, say, an operator."""
    return ends_call(decision) and parse_resolution(decision).closed_by is Closer.UNDO


def _is_closed_early(call: UnfinishedCall, execution: ToolExecution, closed_at_ms: int) -> bool:
    """Whether 0.2.0, or a replica with a shorter `settle`, closed the call while its request could still land."""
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
        what_to_do="upgrade or stop the replicas of epochfence 0.2.0, and give all replicas the same settle",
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
    """Whether `_final_undo_due_ms` is the earliest time at which this version would close the call."""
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
