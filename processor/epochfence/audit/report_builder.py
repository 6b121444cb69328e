"""Builds the incident report of `epochfence audit report`, in one pass over the processor's decisions.

The report has statistics for a time range, and lists the *unresolved* calls: aborted calls whose side effect may still
exist, such as a booking that went through after its timeout. A call is *escalated* once automatic recovery has failed
and an operator must act.

Suppose a booking times out, which ends its *epoch* (attempt), and is undone by a *compensation*. Then it succeeds after
all. That one event can count in four overlapping categories:

- late result: any result, even a failure, that is rejected because its epoch has ended;
- orphaned effect: a rejected result whose side effect may exist;
- ghost write: a success that a simulated client without epochs would have applied after the undo;
- non-final undo: a success after an undo that, according to the tool, rules out later effects.

Counting reads no input events, since they may be deleted. Durations use the inputs' broker timestamps, which the
decisions repeat, so a stalled processor does not inflate them. Durations that began before the range are omitted.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Sequence

from epochfence.audit.archive import Decided, LogSource, read_decisions
from epochfence.audit.call_in_range import CallInRange, WaitStart
from epochfence.audit.escalated_calls import EscalatedCalls, find_tools_without_undo
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import FileSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.outcome_counts import CallIndex
from epochfence.audit.report import (
    CallProblem,
    LateCall,
    Report,
    ReportedCallId,
    SlowCall,
    SuccessesAfterUndo,
    WaitingCall,
)
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import EventType, Reason, Verdict
from epochfence.simulation.last_writer import LastWriter
from epochfence.stories.call_view import CallView
from epochfence.stories.repeated_undos import RepeatedUndoDetector
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

_MAX_SLOWEST_CALLS = 10

_CallKey = tuple[str, int | None]
"""(call_id, incarnation). The incarnation distinguishes reuses of a call_id."""
MAX_SOURCE_SCAN_OFFSETS = 10_000
"""Limits the scan for the senders of undo results to this many offsets before the newest one."""


def make_report(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    within: TimeRange = ALL_TIME,
    *,
    now_ms: int | None = None,
) -> Report:
    """Build the report for a time range, over the given partitions or all of them.

    Waits are measured up to the end of the range or `now_ms`, whichever is earlier. Without either, they end at the
    last decision.

    Raises ClusterError if the cluster is unreachable, LogError if a decision is missing or corrupt, and UsageError for
    a log from a newer protocol version or an empty time range.
    """
    partition_ids = tuple(archive.partitions if partitions is None else partitions)
    report = Report(archive.prefix, partition_ids, within.checked())
    report.lacks = describe_missing_data(archive, partition_ids, within)
    live_log = get_live_log(archive)
    report.file_name = live_log.path.name if isinstance(live_log, FileSource) else None
    report.has_all_partitions = len(set(partition_ids)) == archive.facts.partition_count
    tallies = [_PartitionTally(report, partition) for partition in partition_ids]
    with CallIndex() as call_index:
        for tally in tallies:
            for logged in read_decisions(archive, tally.partition, within):
                tally.add(logged)
                call_index.add(logged.decision)
        report.outcomes = call_index.count_by_tool()
        report.groups = call_index.count_by_reason()
        report.outcomes_over_time = call_index.count_over_time(report.over_time.width_ms)
    ends_ms = [end_ms for end_ms in (within.until_ms, now_ms) if end_ms is not None]
    report.as_of_ms = min(ends_ms) if ends_ms else report.last_ms or 0
    for tally in tallies:
        tally.finish()
    report.not_final = _summarize_non_final_undos(archive, tallies)
    waiting = ((entry.call.tool, entry.call.call_id, entry.since_ms) for entry in report.may_stand)
    report.without_undo = find_tools_without_undo(archive, waiting)
    _sort_call_lists(report)
    return report


def add_earlier_escalations(log: LogSource, report: Report) -> None:
    """Add the calls still escalated from before an open-ended range. Raises ClusterError or LogError."""
    since_ms, until_ms = report.asked
    if since_ms is None or until_ms is not None:
        return
    escalated = EscalatedCalls(log)
    escalated.refresh()
    listed_ids = {waiting.call.call_id for waiting in report.may_stand}
    for summary in escalated.summaries:
        call_id = summary.undo_call_id or summary.call_id  # a rollback is logged under an id of its own
        partition = partition_for_key(key_of(call_id), log.facts.partition_count)
        if summary.changed_at_ms < since_ms and call_id not in listed_ids and partition in report.partitions:
            report.escalated_before.append(summary)
    # Whether a tool has an undo is already known if it has unresolved calls. Otherwise its newest call tells.
    newest_by_tool = {summary.tool: summary for summary in report.escalated_before}
    without_undo = {tool for tool, summary in newest_by_tool.items() if not summary.has_undo}
    report.without_undo |= without_undo.difference(report.may_stand_by_tool)


class _PartitionTally:
    """Call `add` with each decision in log order, then `finish`. Every call stays in memory until then."""

    def __init__(self, report: Report, partition: int) -> None:
        self.partition = partition
        self._report = report
        self._calls: dict[str, CallInRange] = {}
        self._unfenced_client = LastWriter()
        self._repeated_undos = RepeatedUndoDetector()
        self._orphans: dict[_CallKey, CallProblem] = {}
        self._double_compensations: dict[_CallKey, CallProblem] = {}
        self._ghost_writes: dict[_CallKey, CallProblem] = {}
        self._late_results: dict[_CallKey, LateCall] = {}
        self.non_final_undos: list[tuple[str | None, int | None]] = []
        """(tool, offset of the undo's result) for each call that succeeded after an undo meant to rule that out."""

    def add(self, logged: Decided) -> None:
        """Count the next decision, unless it only answers a state query or serves the clients' bookkeeping."""
        report = self._report
        decision = logged.decision
        timestamp_ms = logged.timestamp_ms
        if decision.is_question or is_ledger_decision(decision):
            return
        report.first_ms = timestamp_ms if report.first_ms is None else min(report.first_ms, timestamp_ms)
        report.last_ms = timestamp_ms if report.last_ms is None else max(report.last_ms, timestamp_ms)
        report.decided[decision.verdict, decision.reason] += 1
        report.over_time.add(timestamp_ms, decision.verdict, decision.reason)
        # `call_seq` numbers a call's decisions from 1, and is 0 if the decision belongs to no call.
        tracked = self._update_call(logged) if decision.call_seq else None
        self._record_problems(logged, tracked)

    def _record_problems(self, logged: Decided, tracked: CallInRange | None) -> None:
        report = self._report
        decision = logged.decision
        name = ReportedCallId(self.partition, decision.call_id) if tracked is None else self._to_call_name(tracked.view)
        if decision.orphaned_effect:
            _record_occurrence(self._orphans, name, logged)
        if self._repeated_undos.observe(decision):
            _record_occurrence(self._double_compensations, name, logged)
        if decision.event is EventType.RESULT and decision.reason is Reason.STALE_EPOCH:
            self._record_late_result(name, tracked, decision)
        has_event = decision.event is not EventType.NONE
        if has_event and self._unfenced_client.apply(decision.call_id, decision.event, decision.outcome).ghost:
            _record_occurrence(self._ghost_writes, name, logged)
            if decision.verdict is Verdict.REJECT:
                report.ghost_writes.rejected += 1
            else:
                report.ghost_writes.accepted += 1

    def finish(self) -> None:
        report = self._report
        for call in self._calls.values():
            self._count_last_state(call)
            self._append_if_waiting(call, call.auto_undo_wait, report.unsettled)
            self._append_if_waiting(call, call.escalation_wait, report.escalated)
            operator_list = report.flagged if call.view.is_only_flagged else report.reported
            self._append_if_waiting(call, call.operator_undo_wait, operator_list)
        report.orphaned_effects += self._orphans.values()
        report.double_compensations += self._double_compensations.values()
        report.ghost_writes.calls += self._ghost_writes.values()
        report.late_results.calls += self._late_results.values()

    def _to_call_name(self, view: CallView) -> ReportedCallId:
        return ReportedCallId(self.partition, view.call_id, view.incarnation, view.tool or None)

    def _update_call(self, logged: Decided) -> CallInRange:
        decision = logged.decision
        call = self._calls.get(decision.call_id)
        if call is None or not call.view.is_continued_by(decision):  # a new or reused call_id
            if call is not None:
                self._count_last_state(call)
            self._count_new_call(decision)
            call = self._calls[decision.call_id] = CallInRange(CallView(decision.call_id))
        call.apply(logged)
        if decision.verdict is Verdict.COMMIT and call.view.opened_at_ms is not None:
            self._count_commit(call.view, decision.input.timestamp_ms - call.view.opened_at_ms)
        if call.pending_orphans and call.are_orphans_undone:
            self._report.undone_since += call.pending_orphans
            call.pending_orphans = 0
        return call

    def _count_new_call(self, first: Decision) -> None:
        if first.call_seq > 1:
            self._report.opened_before += 1
        elif first.verdict is Verdict.OPEN:
            self._report.opened += 1
        else:
            self._report.cancelled_before_open += 1

    def _count_last_state(self, call: CallInRange) -> None:
        if call.view.status is not None:
            self._report.standing[call.view.status] += 1
        self._report.epochs_per_call[call.view.live_epoch] += 1
        if call.view.was_not_final:
            self.non_final_undos.append((call.view.tool or None, call.compensation_offset))

    def _count_commit(self, view: CallView, open_to_commit_ms: int) -> None:
        self._report.open_to_commit.add(open_to_commit_ms)
        slowest = self._report.slowest
        slowest.append(SlowCall(self._to_call_name(view), open_to_commit_ms, view.live_epoch))
        # Trim only occasionally, to amortize the cost.
        if len(slowest) > 100 * _MAX_SLOWEST_CALLS:
            slowest[:] = heapq.nlargest(_MAX_SLOWEST_CALLS, slowest, key=lambda entry: entry.open_to_commit_ms)

    def _append_if_waiting(self, call: CallInRange, since: WaitStart | None, calls: list[WaitingCall]) -> None:
        if since is not None:
            since_ms, may_predate_range = since
            for_ms = self._report.as_of_ms - since_ms
            name = self._to_call_name(call.view)
            calls.append(WaitingCall(name, call.view.status, call.view.live_epoch, since_ms, for_ms, may_predate_range))

    def _record_late_result(self, name: ReportedCallId, tracked: CallInRange | None, decision: Decision) -> None:
        late = self._report.late_results
        if decision.outcome is not None:
            late.by_outcome[decision.outcome] += 1
        next_epoch_ms = None
        if tracked is not None and decision.epoch is not None:
            next_epoch_ms = tracked.epoch_start_ms.get(decision.epoch + 1)  # None if that was before the range
        key = name.call_id, name.incarnation
        previous = self._late_results.get(key)
        longest_ms = None if previous is None else previous.latest_ms
        if next_epoch_ms is None:
            late.unmeasured += 1
        else:
            delay_ms = decision.input.timestamp_ms - next_epoch_ms
            late.lateness.add(delay_ms)
            longest_ms = delay_ms if longest_ms is None else max(longest_ms, delay_ms)
        self._late_results[key] = LateCall(
            name, 1 if previous is None else previous.times + 1, decision.seq, longest_ms
        )


def _record_occurrence(entries: dict[_CallKey, CallProblem], name: ReportedCallId, logged: Decided) -> None:
    key = name.call_id, name.incarnation
    count = entries[key].times + 1 if key in entries else 1
    entries[key] = CallProblem(name, count, logged.decision.seq, logged.timestamp_ms)


def _summarize_non_final_undos(log: LogSource, tallies: Iterable[_PartitionTally]) -> list[SuccessesAfterUndo]:
    """Count, per tool, the calls that succeeded after their undo, and name the clients that ran those undos."""
    count_by_tool = Counter[str | None]()
    sources_by_tool = dict[str | None, set[str]]()
    for tally in tallies:
        offsets = [offset for _, offset in tally.non_final_undos if offset is not None]
        source_by_offset = _read_compensation_sources(log, tally.partition, offsets)
        for tool, offset in tally.non_final_undos:
            count_by_tool[tool] += 1
            sources = sources_by_tool.setdefault(tool, set())
            if offset in source_by_offset:
                sources.add(source_by_offset[offset])
    return [
        SuccessesAfterUndo(tool, count, tuple(sorted(sources_by_tool[tool])))
        for tool, count in count_by_tool.most_common()
    ]


def _read_compensation_sources(log: LogSource, partition: int, offsets: Sequence[int]) -> dict[int | None, str]:
    """Return the sender of the undo result at each offset, omitting deleted records and those beyond the limit."""
    if not offsets:
        return {}
    history = log.partition(partition)
    topic_index = INPUT_TOPICS.index("compensations")
    topic = log.facts.input_topics[topic_index]
    decode = build_event_decoders(log.lookup)[topic_index]
    offset_set = set(offsets)
    start = max(min(offset_set), max(offset_set) - MAX_SOURCE_SCAN_OFFSETS, history.bounds(topic).earliest)
    records = [record for record in history.read(topic, start, max(offset_set) + 1) if record.offset in offset_set]
    events = ((record.offset, decode(record.key, record.value)) for record in records)
    return {offset: event.source for offset, event in events if event is not None}


def _sort_call_lists(report: Report) -> None:
    for entries in (report.orphaned_effects, report.double_compensations, report.ghost_writes.calls):
        entries.sort(key=lambda entry: (entry.timestamp_ms, entry.call.partition, entry.seq))
    for waiting_calls in (
        report.unsettled,
        report.escalated,
        report.reported,
        report.flagged,
    ):
        waiting_calls.sort(key=lambda entry: (entry.since_ms, entry.call.partition, entry.call.call_id))
    report.late_results.calls.sort(key=lambda entry: (-1 if entry.latest_ms is None else entry.latest_ms, entry.times))
    report.late_results.calls.reverse()
    report.slowest = heapq.nlargest(_MAX_SLOWEST_CALLS, report.slowest, key=lambda entry: entry.open_to_commit_ms)
