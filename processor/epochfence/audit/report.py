"""Builds the incident report of `epochfence audit report`: statistics and problem calls for a time range.

After an outage, an operator needs to know what was left behind. Suppose a booking times out, which ends its *epoch*
(attempt), and is undone by a *compensation*. Then it succeeds after all. The processor rejects that late result, but
the booking exists: an *orphaned effect*. `make_report` finds such calls in one pass over the processor's decisions:

1. `_PartitionTally.add` counts each decision, and updates its call's `CallInRange`, which stays in memory.
2. `_PartitionTally.finish` lists the calls that still wait for an undo or an operator (see `Report.may_stand`).

The counts need no input events, which may have been deleted. Durations use the inputs' broker timestamps,
which the decisions repeat, so a stalled processor does not inflate them. Those that began before the range are omitted.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.audit.archive import DecodedDecision, LogSource, read_decisions
from epochfence.audit.call_in_range import CallInRange, WaitStart
from epochfence.audit.escalated_calls import EscalatedCalls, find_tools_without_undo
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import FileSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.outcome_counts import CallIndex, Group
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import EventType, Outcome, Reason, Status, Verdict
from epochfence.simulation.last_writer import LastWriter
from epochfence.stories.call_view import CallView
from epochfence.stories.repeated_undos import RepeatedUndoDetector
from epochfence.stories.states import State
from epochfence.stories.story import CallSummary
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

# ---- counts over time -------------------------------------------------------------------------------------------


DecisionCounts = Counter[tuple[Verdict, Reason]]

_SECOND = 1_000
_MINUTE = 60_000
_HOUR = 3_600_000
_DAY = 86_400_000
BUCKET_WIDTHS_MS = (
    *(1, 5, 10, 50, 100, 500, _SECOND, 5 * _SECOND, 10 * _SECOND, 30 * _SECOND),
    *(_MINUTE, 5 * _MINUTE, 10 * _MINUTE, 30 * _MINUTE, _HOUR, 3 * _HOUR, 6 * _HOUR, 12 * _HOUR),
    *(_DAY, 7 * _DAY, 28 * _DAY, 364 * _DAY),
)
"""Each width is a multiple of the previous one, so buckets can be merged. Beyond the last, widths double."""
MAX_BUCKETS = 60


class Bucket(NamedTuple):
    """The decision counts of one time interval."""

    start_ms: int
    counts: DecisionCounts


class Buckets:
    """A histogram of decisions over time. Buckets start 1 ms wide, and widen to stay within MAX_BUCKETS."""

    def __init__(self) -> None:
        self.width_ms = BUCKET_WIDTHS_MS[0]
        self._counts: dict[int, DecisionCounts] = {}
        self._first = self._last = 0

    def add(self, timestamp_ms: int, verdict: Verdict, reason: Reason) -> None:
        """Count a decision."""
        index = timestamp_ms // self.width_ms
        if not self._counts:
            self._first = self._last = index
        self._first, self._last = min(self._first, index), max(self._last, index)
        self._counts.setdefault(index, Counter())[verdict, reason] += 1
        while self._last - self._first >= MAX_BUCKETS:
            self._widen()

    def __iter__(self) -> Iterator[Bucket]:
        """All buckets from the first to the last, including empty ones."""
        if self._counts:
            for index in range(self._first, self._last + 1):
                yield Bucket(index * self.width_ms, self._counts.get(index, Counter()))

    def _widen(self) -> None:
        width_ms = next((width for width in BUCKET_WIDTHS_MS if width > self.width_ms), 2 * self.width_ms)
        factor = width_ms // self.width_ms
        old_counts = self._counts
        self.width_ms = width_ms
        self._counts = {}
        self._first, self._last = self._first // factor, self._last // factor
        for index, counts in old_counts.items():
            self._counts.setdefault(index // factor, Counter()).update(counts)


# ---- durations --------------------------------------------------------------------------------------------------


_EXACT_BELOW_MS = 1_000
_SIGNIFICANT_DIGITS = 3


class Distribution:
    """A distribution of durations in ms, rounded to three significant digits. The maximum is exact."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.count = 0
        self.max_ms: int | None = None

    def add(self, duration_ms: int) -> None:
        """Record a duration."""
        self._counts[_round_duration(duration_ms)] += 1
        self.count += 1
        self.max_ms = duration_ms if self.max_ms is None else max(self.max_ms, duration_ms)

    def percentile(self, percent: int) -> int | None:
        """Return the nearest-rank percentile, or None if the distribution is empty."""
        if self.max_ms is None:
            return None
        rank = max(1, -(-self.count * percent // 100))  # the division rounds up
        for duration_ms in sorted(self._counts):
            rank -= self._counts[duration_ms]
            if rank <= 0:
                return min(duration_ms, self.max_ms)
        raise AssertionError("the ranks are as many as the durations")

    def to_json(self) -> dict[str, Any]:
        """Count, and p50, p99 and max in ms (null without a value)."""
        return {
            "count": self.count,
            "p50_ms": self.percentile(50),
            "p99_ms": self.percentile(99),
            "max_ms": self.max_ms,
        }


def _round_duration(duration_ms: int) -> int:
    if abs(duration_ms) < _EXACT_BELOW_MS:
        return duration_ms
    return round(duration_ms, _SIGNIFICANT_DIGITS - len(str(abs(duration_ms))))


# ---- the report -------------------------------------------------------------------------------------------------


MAX_SLOWEST_CALLS = 10


class CallName(NamedTuple):
    """Identifies a call. `incarnation` distinguishes reuses of a call_id. None means not seen in the range."""

    partition: int
    call_id: str
    incarnation: int | None = None
    tool: str | None = None


class Noted(NamedTuple):
    """How many `times` a problem occurred for one call, with the seq and broker timestamp of the last occurrence."""

    call: CallName
    times: int
    seq: int
    timestamp_ms: int


class Late(NamedTuple):
    """A call with late results. `times` counts them, and `latest_ms` is the longest measured delay."""

    call: CallName
    times: int
    seq: int
    latest_ms: int | None


class WaitingCall(NamedTuple):
    """A call that is waiting for a result or an operator at the end of the range."""

    call: CallName
    status: Status | None
    live_epoch: int
    since_ms: int
    """The broker timestamp of the decision that started the wait."""
    for_ms: int
    """The length of the wait, up to the report's `as_of_ms`."""
    since_before: bool
    """Whether the wait may predate the range. If so, `since_ms` is the call's first decision in the range."""


class NotFinal(NamedTuple):
    """A tool's calls that succeeded after their undo, although the tool declares that impossible (a *final* undo)."""

    tool: str | None
    calls: int
    sources: tuple[str, ...]
    """The senders of those Compensations, where the events are in the range and still exist."""


class Slow(NamedTuple):
    """A call that was opened and committed in the range."""

    call: CallName
    open_to_commit_ms: int
    epochs: int
    """The live epoch at the commit."""


@dataclass
class LateResults:
    """Results that were rejected as STALE_EPOCH. Their delay counts from the start of the next epoch."""

    by_outcome: Counter[Outcome] = field(default_factory=Counter)
    lateness: Distribution = field(default_factory=Distribution)
    unmeasured: int = 0
    """Results whose delay is unknown, because the next epoch started before the range."""
    calls: list[Late] = field(default_factory=list)
    """Longest delay first."""

    @property
    def count(self) -> int:
        """The total number of late results."""
        return self.by_outcome.total()

    def to_json(self) -> dict[str, Any]:
        """Serialize as described in docs/reference/audit-formats.md."""
        return {
            "count": self.count,
            "by_outcome": _counter_to_json(self.by_outcome),
            "lateness": self.lateness.to_json(),
            "unmeasured": self.unmeasured,
            "calls": _calls_to_json(self.calls),
        }


@dataclass
class GhostWrites:
    """Late successes that a client without epochs, simulated by `LastWriter`, would have applied after the undo."""

    rejected: int = 0
    """Those that the real processor rejected."""
    accepted: int = 0
    """Those that the real processor accepted, because they belonged to the live epoch."""
    calls: list[Noted] = field(default_factory=list)

    @property
    def count(self) -> int:
        """The total number of ghost writes."""
        return self.rejected + self.accepted

    def to_json(self) -> dict[str, Any]:
        """Serialize as described in docs/reference/audit-formats.md."""
        return {
            "count": self.count,
            "rejected_here": self.rejected,
            "accepted_here": self.accepted,
            "calls": _calls_to_json(self.calls),
        }


@dataclass
class Report:
    """The report for the requested time range (`asked`). Call lists are chronological unless stated otherwise."""

    prefix: str
    partitions: tuple[int, ...]
    asked: TimeRange
    lacks: list[str] = field(default_factory=list)
    """Descriptions of any data missing from the range."""
    as_of_ms: int = 0
    """The time up to which waits are measured."""
    first_ms: int | None = None
    last_ms: int | None = None
    """The broker's timestamps of the first and the last decision in the range, or None."""
    decided: DecisionCounts = field(default_factory=Counter)
    over_time: Buckets = field(default_factory=Buckets)
    opened: int = 0
    """Calls that a ToolCall opened in the range."""
    opened_before: int = 0
    """Calls with decisions in the range that opened before it."""
    cancelled_before_open: int = 0
    standing: Counter[Status] = field(default_factory=Counter)
    """The number of calls by their last status in the range."""
    epochs_per_call: Counter[int] = field(default_factory=Counter)
    """The number of calls by their last epoch."""
    late_results: LateResults = field(default_factory=LateResults)
    orphaned_effects: list[Noted] = field(default_factory=list)
    unsettled: list[WaitingCall] = field(default_factory=list)
    """Calls whose orphaned effect awaits its automatic undo (`orphans=COMPENSATE`)."""
    escalated: list[WaitingCall] = field(default_factory=list)
    """Calls that have used up their epochs, and await an operator."""
    double_compensations: list[Noted] = field(default_factory=list)
    open_to_commit: Distribution = field(default_factory=Distribution)
    slowest: list[Slow] = field(default_factory=list)
    """The slowest first."""
    ghost_writes: GhostWrites = field(default_factory=GhostWrites)
    undone_since: int = 0
    """How many of the orphaned effects were undone later in the range."""
    reported: list[WaitingCall] = field(default_factory=list)
    """Calls whose orphaned effect is undone only if an operator requests it (`orphans=REPORT`)."""
    flagged: list[WaitingCall] = field(default_factory=list)
    """Like `reported`, but to be undone by hand, because version 1 of the protocol discarded their arguments."""
    not_final: list[NotFinal] = field(default_factory=list)
    """The tool with the most calls first."""
    outcomes: dict[str, Counter[State]] = field(default_factory=dict)
    """Per tool, the number of calls that started or changed in the range, by their last state."""
    outcomes_over_time: dict[int, Counter[State]] = field(default_factory=dict)
    """The same calls by start time, with the bucket width of `over_time`."""
    groups: list[Group] = field(default_factory=list)
    """The calls that are neither running nor done, by tool, state and reason."""
    without_undo: set[str] = field(default_factory=set)
    """The tools that have no undo, among those with an effect that may still exist."""
    file_name: str | None = None
    """Set if the log is a SQLite file."""
    has_all_partitions: bool = False
    escalated_before: list[CallSummary] = field(default_factory=list)
    """Calls still escalated from before the range. Filled in by `add_earlier_escalations`."""

    @property
    def log_name(self) -> str:
        """The log's file, or the pattern of its topics."""
        return self.file_name or f"{self.prefix}*"

    @property
    def calls(self) -> int:
        """The number of calls in the range. Each incarnation counts."""
        return self.opened + self.opened_before + self.cancelled_before_open

    @property
    def decisions(self) -> int:
        """Decisions in the range."""
        return self.decided.total()

    @property
    def may_stand(self) -> list[WaitingCall]:
        """The calls whose side effect may still exist, without duplicates. Each list has the longest wait first."""
        lists = (self.unsettled, self.escalated, self.reported, self.flagged)
        return list({waiting.call: waiting for calls in lists for waiting in calls}.values())

    @property
    def may_stand_by_tool(self) -> Counter[str | None]:
        """The number of calls in `may_stand` for each tool. The key is None if the tool is unknown."""
        return Counter(waiting.call.tool for waiting in self.may_stand)

    @property
    def escalated_before_by_tool(self) -> Counter[str | None]:
        """The number of calls in `escalated_before` for each tool."""
        return Counter(summary.tool for summary in self.escalated_before)

    def named(self, most: int) -> Iterator[CallName]:
        """Yield the first `most` calls of every list, without repeating a call_id."""
        lists: tuple[Iterable[Noted | Late | WaitingCall | Slow], ...] = (
            self.unsettled,
            self.escalated,
            self.reported,
            self.flagged,
            self.orphaned_effects,
            self.double_compensations,
            self.ghost_writes.calls,
            self.late_results.calls,
            self.slowest,
        )
        seen = set()
        for calls in lists:
            for entry, _ in zip(calls, range(most), strict=False):
                if (entry.call.partition, entry.call.call_id) not in seen:
                    seen.add((entry.call.partition, entry.call.call_id))
                    yield entry.call

    def to_json(self) -> dict[str, Any]:
        """Serialize the report. Times are broker timestamps in Unix ms, and durations are in ms."""
        return {
            "type": "report",
            "prefix": self.prefix,
            "partitions": list(self.partitions),
            "range": {
                "since_ms": self.asked.since_ms,
                "until_ms": self.asked.until_ms,
                "first_ms": self.first_ms,
                "last_ms": self.last_ms,
                "as_of_ms": self.as_of_ms,
            },
            "lacks": self.lacks,
            "outcomes": [
                {"tool": tool, "by_outcome": _state_counts_to_json(counts)} for tool, counts in self.outcomes.items()
            ],
            "groups": list(map(_group_to_json, self.groups)),
            "may_still_stand": _tool_counts_to_json(self.may_stand_by_tool),
            "escalated_before_range": _tool_counts_to_json(self.escalated_before_by_tool),
            "declared_final_and_not": [{**entry._asdict(), "sources": list(entry.sources)} for entry in self.not_final],
            "decisions": self.decisions,
            "by_verdict_and_reason": _decision_counts_to_json(self.decided),
            "over_time": {
                "bucket_ms": self.over_time.width_ms,
                "buckets": [
                    {"start_ms": start_ms, "by_verdict_and_reason": _decision_counts_to_json(counts)}
                    for start_ms, counts in self.over_time
                ],
            },
            "calls": {
                "count": self.calls,
                "opened": self.opened,
                "opened_before": self.opened_before,
                "cancelled_before_open": self.cancelled_before_open,
                "by_status": _counter_to_json(self.standing),
                "by_live_epoch": _counter_to_json(self.epochs_per_call),
            },
            "late_results": self.late_results.to_json(),
            "orphaned_effects": {
                "count": count_occurrences(self.orphaned_effects),
                "calls": _calls_to_json(self.orphaned_effects),
            },
            "orphaned_effects_undone_since": self.undone_since,
            "unsettled": _calls_to_json(self.unsettled),
            "escalated": _calls_to_json(self.escalated),
            "reported": _calls_to_json(self.reported),
            "flagged": _calls_to_json(self.flagged),
            "double_compensations": {
                "count": count_occurrences(self.double_compensations),
                "calls": _calls_to_json(self.double_compensations),
            },
            "open_to_commit": self.open_to_commit.to_json(),
            "slowest": _calls_to_json(self.slowest),
            "ghost_writes_of_the_last_writer": self.ghost_writes.to_json(),
        }


def count_occurrences(entries: Iterable[Noted]) -> int:
    return sum(call.times for call in entries)


def _state_counts_to_json(counts: Counter[State]) -> dict[str, int]:
    return {str(state): counts[state] for state in State}


def _group_to_json(group: Group) -> dict[str, Any]:
    tool, state, reason, calls, example = group
    return {"tool": tool, "outcome": str(state), "reason": reason, "count": calls, "example": example}


def _tool_counts_to_json(tools: Counter[str | None]) -> dict[str, Any]:
    by_tool = [{"tool": tool, "count": count} for tool, count in tools.most_common()]
    return {"count": tools.total(), "by_tool": by_tool}


def _decision_counts_to_json(counts: DecisionCounts) -> dict[str, int]:
    return {format_verdict(*pair): count for pair, count in counts.most_common()}


def format_verdict(verdict: Verdict, reason: Reason) -> str:
    return str(verdict) if reason is Reason.NONE else f"{verdict} {reason}"


def _counter_to_json(counts: Counter[Any]) -> dict[str, int]:
    return {str(name): counts[name] for name in sorted(counts)}


def _calls_to_json(rows: Iterable[Noted | Late | WaitingCall | Slow]) -> list[dict[str, Any]]:
    return [{**row.call._asdict(), **{k: v for k, v in row._asdict().items() if k != "call"}} for row in rows]


# ---- building a report -----------------------------------------------------------------------------------------------


MAX_SOURCE_SCAN_OFFSETS = 10_000
"""Limits the scan for the senders of Compensations to this many offsets before the newest one."""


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
            for decided in read_decisions(archive, tally.partition, within):
                tally.add(decided)
                call_index.add(decided.decision)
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
        call_id = summary.undo_call_id or summary.call_id
        partition = partition_for_key(key_of(call_id), log.facts.partition_count)
        if summary.changed_at_ms < since_ms and call_id not in listed_ids and partition in report.partitions:
            report.escalated_before.append(summary)
    # `make_report` has already judged the tools in `may_stand`. Judge each other tool by its newest escalated call.
    newest_by_tool = {summary.tool: summary for summary in report.escalated_before}
    without_undo = {tool for tool, summary in newest_by_tool.items() if not summary.has_undo}
    report.without_undo |= without_undo.difference(report.may_stand_by_tool)


def _summarize_non_final_undos(log: LogSource, tallies: Iterable["_PartitionTally"]) -> list[NotFinal]:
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
    return [NotFinal(tool, count, tuple(sorted(sources_by_tool[tool]))) for tool, count in count_by_tool.most_common()]


def _read_compensation_sources(log: LogSource, partition: int, offsets: Sequence[int]) -> dict[int | None, str]:
    """Map offsets to their Compensation's `source`, omitting deleted records and those beyond the scan limit."""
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
    for waiting_calls in (report.unsettled, report.escalated, report.reported, report.flagged):
        waiting_calls.sort(key=lambda entry: (entry.since_ms, entry.call.partition, entry.call.call_id))
    report.late_results.calls.sort(key=lambda entry: (-1 if entry.latest_ms is None else entry.latest_ms, entry.times))
    report.late_results.calls.reverse()
    report.slowest = heapq.nlargest(MAX_SLOWEST_CALLS, report.slowest, key=lambda entry: entry.open_to_commit_ms)


_CallKey = tuple[str, int | None]
"""(call_id, incarnation)"""


class _PartitionTally:
    """Accumulates one partition's decisions into the report."""

    def __init__(self, report: Report, partition: int) -> None:
        self.partition = partition
        self._report = report
        self._calls: dict[str, CallInRange] = {}
        self._last_writer = LastWriter()
        self._repeated_undos = RepeatedUndoDetector()
        self._orphans: dict[_CallKey, Noted] = {}
        self._double_compensations: dict[_CallKey, Noted] = {}
        self._ghost_writes: dict[_CallKey, Noted] = {}
        self._late_results: dict[_CallKey, Late] = {}
        self.non_final_undos: list[tuple[str | None, int | None]] = []
        """(tool, Compensation offset) for each call that succeeded after a compensation declared final."""

    def add(self, decided: DecodedDecision) -> None:
        """Count the next decision, unless it only answers a state query or serves the clients' bookkeeping."""
        report = self._report
        decision = decided.decision
        timestamp_ms = decided.timestamp_ms
        if decision.is_question or is_ledger_decision(decision):
            return
        report.first_ms = timestamp_ms if report.first_ms is None else min(report.first_ms, timestamp_ms)
        report.last_ms = timestamp_ms if report.last_ms is None else max(report.last_ms, timestamp_ms)
        report.decided[decision.verdict, decision.reason] += 1
        report.over_time.add(timestamp_ms, decision.verdict, decision.reason)
        tracked = self._update_call(decided) if decision.call_seq else None  # 0: the decision belongs to no call
        self._record_problems(decided, tracked)

    def _record_problems(self, decided: DecodedDecision, tracked: CallInRange | None) -> None:
        report = self._report
        decision = decided.decision
        call = CallName(self.partition, decision.call_id) if tracked is None else self._to_call_name(tracked.view)
        if decision.orphaned_effect:
            _record_occurrence(self._orphans, call, decided)
        if self._repeated_undos.observe(decision):
            _record_occurrence(self._double_compensations, call, decided)
        if decision.event is EventType.RESULT and decision.reason is Reason.STALE_EPOCH:
            self._record_late_result(call, tracked, decision)
        has_event = decision.event is not EventType.NONE
        if has_event and self._last_writer.apply(decision.call_id, decision.event, decision.outcome).ghost:
            _record_occurrence(self._ghost_writes, call, decided)
            if decision.verdict is Verdict.REJECT:
                report.ghost_writes.rejected += 1
            else:
                report.ghost_writes.accepted += 1

    def finish(self) -> None:
        report = self._report
        for call in self._calls.values():
            self._count_last_state(call)
            self._append_if_waiting(call, call.unsettled_since, report.unsettled)
            self._append_if_waiting(call, call.escalated_since, report.escalated)
            reported = report.flagged if call.view.needs_manual_undo else report.reported
            self._append_if_waiting(call, call.reported_since, reported)
        report.orphaned_effects += self._orphans.values()
        report.double_compensations += self._double_compensations.values()
        report.ghost_writes.calls += self._ghost_writes.values()
        report.late_results.calls += self._late_results.values()

    def _to_call_name(self, view: CallView) -> CallName:
        return CallName(self.partition, view.call_id, view.incarnation, view.tool or None)

    def _update_call(self, decided: DecodedDecision) -> CallInRange:
        decision = decided.decision
        call = self._calls.get(decision.call_id)
        if call is None or not call.view.is_continued_by(decision):  # a new or reused call_id
            if call is not None:
                self._count_last_state(call)
            self._count_new_call(decision)
            call = self._calls[decision.call_id] = CallInRange(CallView(decision.call_id))
        call.apply(decided)
        if decision.verdict is Verdict.COMMIT and call.view.opened_at_ms is not None:
            self._count_commit(call.view, decision.input.timestamp_ms - call.view.opened_at_ms)
        if call.pending_orphans and call.is_settled:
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
        if call.view.succeeded_after_undo:
            self.non_final_undos.append((call.view.tool or None, call.compensation_offset))

    def _count_commit(self, view: CallView, open_to_commit_ms: int) -> None:
        self._report.open_to_commit.add(open_to_commit_ms)
        slowest = self._report.slowest
        slowest.append(Slow(self._to_call_name(view), open_to_commit_ms, view.live_epoch))
        # Trim only occasionally, to amortize the cost.
        if len(slowest) > 100 * MAX_SLOWEST_CALLS:
            slowest[:] = heapq.nlargest(MAX_SLOWEST_CALLS, slowest, key=lambda entry: entry.open_to_commit_ms)

    def _append_if_waiting(self, call: CallInRange, since: WaitStart | None, calls: list[WaitingCall]) -> None:
        if since is not None:
            since_ms, may_predate_range = since
            for_ms = self._report.as_of_ms - since_ms
            name = self._to_call_name(call.view)
            calls.append(WaitingCall(name, call.view.status, call.view.live_epoch, since_ms, for_ms, may_predate_range))

    def _record_late_result(self, call: CallName, tracked: CallInRange | None, decision: Decision) -> None:
        late = self._report.late_results
        if decision.outcome is not None:
            late.by_outcome[decision.outcome] += 1
        next_epoch_ms = None
        if tracked is not None and decision.epoch is not None:
            next_epoch_ms = tracked.epoch_start_ms.get(decision.epoch + 1)  # None if that was before the range
        key = call.call_id, call.incarnation
        previous = self._late_results.get(key)
        longest_ms = None if previous is None else previous.latest_ms
        if next_epoch_ms is None:
            late.unmeasured += 1
        else:
            delay_ms = decision.input.timestamp_ms - next_epoch_ms
            late.lateness.add(delay_ms)
            longest_ms = delay_ms if longest_ms is None else max(longest_ms, delay_ms)
        self._late_results[key] = Late(call, 1 if previous is None else previous.times + 1, decision.seq, longest_ms)


def _record_occurrence(entries: dict[_CallKey, Noted], call: CallName, decided: DecodedDecision) -> None:
    key = call.call_id, call.incarnation
    count = entries[key].times + 1 if key in entries else 1
    entries[key] = Noted(call, count, decided.decision.seq, decided.timestamp_ms)
