"""Counts what went wrong with each call, for an incident report.

Suppose a booking times out, which ends its epoch (attempt), and is undone. Then it succeeds after all. The processor
rejects that result, and `ProblemCounter` counts it up to four times:

1. As an orphaned effect, because the booking exists although its result was rejected.
2. As a late result, because its epoch had ended. A late failure would count here too.
3. As a ghost write, because a simulated client without fencing would have applied it after the undo.
4. As a success after undo, if the tool had declared that its undo rules this out.

An undo that ran twice counts as a double compensation.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from epochfence.audit.archive import Decided, LogSource
from epochfence.audit.call_in_range import CallInRange
from epochfence.audit.report import CallProblem, LateCall, Report, ReportedCallId, SuccessesAfterUndo
from epochfence.log.repeated_undos import RepeatedUndoDetector
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Reason, Verdict
from epochfence.simulation.last_writer import LastWriter
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_CallKey = tuple[str, int | None]
"""(call_id, incarnation). The incarnation distinguishes reuses of a call_id."""
MAX_SOURCE_SCAN_OFFSETS = 10_000
"""Limits the scan for the senders of undo results to this many offsets before the newest one."""


class ProblemCounter:
    """Counts the problems of one partition into `report`."""

    def __init__(self, report: Report, partition: int) -> None:
        self.partition = partition
        self._report = report
        self._unfenced_client = LastWriter()
        self._repeated_undos = RepeatedUndoDetector()
        self._orphans: dict[_CallKey, CallProblem] = {}
        self._double_compensations: dict[_CallKey, CallProblem] = {}
        self._ghost_writes: dict[_CallKey, CallProblem] = {}
        self._late_results: dict[_CallKey, LateCall] = {}
        self.successes_after_undo: list[tuple[str | None, int | None]] = []
        """(tool, offset of the undo's result) for each call that succeeded after an undo meant to rule that out."""

    def add(self, decided: Decided, call: CallInRange | None) -> None:
        """`call` has already applied the decision. It is None if the decision belongs to no known call."""
        report = self._report
        decision = decided.decision
        reported_id = ReportedCallId(self.partition, decision.call_id) if call is None else call.reported_id
        if decision.orphaned_effect:
            _record_occurrence(self._orphans, reported_id, decided)
        if call is not None and call.pending_orphans and call.are_orphans_undone:
            report.undone_since += call.pending_orphans
            call.pending_orphans = 0
        if self._repeated_undos.observe(decision):
            _record_occurrence(self._double_compensations, reported_id, decided)
        if decision.event is EventType.RESULT and decision.reason is Reason.STALE_EPOCH:
            self._record_late_result(reported_id, call, decision)
        has_event = decision.event is not EventType.NONE
        if has_event and self._unfenced_client.apply(decision.call_id, decision.event, decision.outcome).ghost:
            _record_occurrence(self._ghost_writes, reported_id, decided)
            if decision.verdict is Verdict.REJECT:
                report.ghost_writes.rejected += 1
            else:
                report.ghost_writes.accepted += 1

    def add_last_state(self, call: CallInRange) -> None:
        if call.view.was_not_final:
            self.successes_after_undo.append((call.view.tool or None, call.compensation_offset))

    def finish(self) -> None:
        report = self._report
        report.orphaned_effects += self._orphans.values()
        report.double_compensations += self._double_compensations.values()
        report.ghost_writes.calls += self._ghost_writes.values()
        report.late_results.calls += self._late_results.values()

    def _record_late_result(self, reported_id: ReportedCallId, call: CallInRange | None, decision: Decision) -> None:
        late = self._report.late_results
        if decision.outcome is not None:
            late.by_outcome[decision.outcome] += 1
        next_epoch_ms = None
        if call is not None and decision.epoch is not None:
            next_epoch_ms = call.epoch_start_ms.get(decision.epoch + 1)  # None if that was before the range
        key = reported_id.call_id, reported_id.incarnation
        previous = self._late_results.get(key)
        longest_ms = None if previous is None else previous.latest_ms
        if next_epoch_ms is None:
            late.unmeasured += 1
        else:
            delay_ms = decision.input.timestamp_ms - next_epoch_ms
            late.lateness.add(delay_ms)
            longest_ms = delay_ms if longest_ms is None else max(longest_ms, delay_ms)
        times = 1 if previous is None else previous.times + 1
        self._late_results[key] = LateCall(reported_id, times, decision.seq, longest_ms)


def _record_occurrence(entries: dict[_CallKey, CallProblem], reported_id: ReportedCallId, decided: Decided) -> None:
    key = reported_id.call_id, reported_id.incarnation
    count = entries[key].times + 1 if key in entries else 1
    entries[key] = CallProblem(reported_id, count, decided.decision.seq, decided.timestamp_ms)


def count_successes_after_undo(log: LogSource, counters: Iterable[ProblemCounter]) -> list[SuccessesAfterUndo]:
    """Count, per tool, the calls that succeeded after their undo, and list the clients that ran those undos."""
    count_by_tool = Counter[str | None]()
    sources_by_tool = dict[str | None, set[str]]()
    for counter in counters:
        offsets = [offset for _, offset in counter.successes_after_undo if offset is not None]
        source_by_offset = _read_undo_sources(log, counter.partition, offsets)
        for tool, offset in counter.successes_after_undo:
            count_by_tool[tool] += 1
            sources = sources_by_tool.setdefault(tool, set())
            if offset in source_by_offset:
                sources.add(source_by_offset[offset])
    return [
        SuccessesAfterUndo(tool, count, tuple(sorted(sources_by_tool[tool])))
        for tool, count in count_by_tool.most_common()
    ]


def _read_undo_sources(log: LogSource, partition: int, offsets: Sequence[int]) -> dict[int | None, str]:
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
