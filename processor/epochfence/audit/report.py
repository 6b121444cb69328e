"""Builds the incident report of `epochfence audit report`: statistics and problem calls for a time range.

All counts come from one pass over the decisions in the range, so a report works even after inputs were deleted. Memory
use is one entry per call. Durations are measured between the broker timestamps of two *input* events, so a stalled
processor does not inflate them. Durations that started before the range are not measured.

The report lists:

- Late results, which arrived after their epoch (attempt) was fenced off by a newer one.
- Orphaned effects: rejected results that indicate a possible side effect.
- Unsettled calls, whose orphaned effect still awaits compensation, and escalated calls, which await an operator.
- Ghost writes: late successes that a simulated last-writer-wins planner would have applied after the undo.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.audit.archive import Archive, Decided, FileArchive, lacking, read_decisions
from epochfence.audit.escalated_calls import CallsNeedingAPerson, tools_without_undo
from epochfence.audit.outcome_counts import Group, Overview
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.call_view import CallView, State
from epochfence.call_view.repeated_undos import RepeatedUndos
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_about_ledger
from epochfence.protocol.vocabulary import EventType, Outcome, Reason, Status, Verdict
from epochfence.simulation.last_writer import LastWriter
from epochfence.stories import Story
from epochfence.wire.codec import event_decoders
from epochfence.wire.routing import key_of, partition_of
from epochfence.wire.schemas import INPUT_TOPICS

# ---- counts over time -------------------------------------------------------------------------------------------


Counts = Counter[tuple[Verdict, Reason]]

_SECOND = 1_000
_MINUTE = 60_000
_HOUR = 3_600_000
_DAY = 86_400_000
WIDTHS_MS = (
    *(1, 5, 10, 50, 100, 500, _SECOND, 5 * _SECOND, 10 * _SECOND, 30 * _SECOND),
    *(_MINUTE, 5 * _MINUTE, 10 * _MINUTE, 30 * _MINUTE, _HOUR, 3 * _HOUR, 6 * _HOUR, 12 * _HOUR),
    *(_DAY, 7 * _DAY, 28 * _DAY, 364 * _DAY),
)
"""Each width is a multiple of the previous one, so buckets can be merged. Beyond the last, widths double."""
MAX_BUCKETS = 60


class Bucket(NamedTuple):
    """The decision counts of one time interval."""

    start_ms: int
    counts: Counts


class Buckets:
    """A histogram of decisions over time. Buckets start 1 ms wide, and widen to stay within MAX_BUCKETS."""

    def __init__(self) -> None:
        self.width_ms = WIDTHS_MS[0]
        self._counts: dict[int, Counts] = {}
        self._first = self._last = 0

    def add(self, timestamp_ms: int, verdict: Verdict, reason: Reason) -> None:
        """Count a decision."""
        number = timestamp_ms // self.width_ms
        if not self._counts:
            self._first = self._last = number
        self._first, self._last = min(self._first, number), max(self._last, number)
        self._counts.setdefault(number, Counter())[verdict, reason] += 1
        while self._last - self._first >= MAX_BUCKETS:
            self._widen()

    def __iter__(self) -> Iterator[Bucket]:
        """All buckets from the first to the last, including empty ones."""
        if self._counts:
            for number in range(self._first, self._last + 1):
                yield Bucket(number * self.width_ms, self._counts.get(number, Counter()))

    def _widen(self) -> None:
        width_ms = next((width for width in WIDTHS_MS if width > self.width_ms), 2 * self.width_ms)
        factor = width_ms // self.width_ms
        before = self._counts
        self.width_ms = width_ms
        self._counts = {}
        self._first, self._last = self._first // factor, self._last // factor
        for number, counts in before.items():
            self._counts.setdefault(number // factor, Counter()).update(counts)


# ---- durations --------------------------------------------------------------------------------------------------


_EXACT_BELOW = 1_000
_SIGNIFICANT = 3


class Distribution:
    """A distribution of durations in ms, rounded to three significant digits. The maximum is exact."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.count = 0
        self.max_ms: int | None = None

    def add(self, duration_ms: int) -> None:
        """Record a duration."""
        self._counts[_rounded(duration_ms)] += 1
        self.count += 1
        if self.max_ms is None:
            self.max_ms = duration_ms
        else:
            self.max_ms = max(self.max_ms, duration_ms)

    def percentile(self, percent: int) -> int | None:
        """Return the nearest-rank percentile, or None if the distribution is empty."""
        if self.max_ms is None:
            return None
        rank = max(1, -(-self.count * percent // 100))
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


def _rounded(duration_ms: int) -> int:
    if abs(duration_ms) < _EXACT_BELOW:
        return duration_ms
    return round(duration_ms, _SIGNIFICANT - len(str(abs(duration_ms))))


# ---- the report -------------------------------------------------------------------------------------------------


SLOWEST = 10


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
    """A tool's calls that succeeded after their compensation, although `orphans=REPORT` declared it final."""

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
    """Results that were rejected as STALE_EPOCH, because their epoch had been fenced."""

    by_outcome: Counter[Outcome] = field(default_factory=Counter)
    lateness: Distribution = field(default_factory=Distribution)
    unmeasured: int = 0
    """Results whose delay is unknown, because their epoch was fenced before the range."""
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
            "by_outcome": _named(self.by_outcome),
            "lateness": self.lateness.to_json(),
            "unmeasured": self.unmeasured,
            "calls": _rows(self.calls),
        }


@dataclass
class GhostWrites:
    """Late successes that a planner without epochs would have applied after undoing the call."""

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
            "calls": _rows(self.calls),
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
    decided: Counts = field(default_factory=Counter)
    over_time: Buckets = field(default_factory=Buckets)
    opened: int = 0
    """Calls that a ToolCall opened in the range."""
    opened_before: int = 0
    """Calls with decisions in the range that opened before it."""
    cancelled_before_open: int = 0
    standing: Counter[Status] = field(default_factory=Counter)
    """The number of calls by final status."""
    epochs_per_call: Counter[int] = field(default_factory=Counter)
    """The number of calls by final epoch."""
    late_results: LateResults = field(default_factory=LateResults)
    orphaned_effects: list[Noted] = field(default_factory=list)
    unsettled: list[WaitingCall] = field(default_factory=list)
    escalated: list[WaitingCall] = field(default_factory=list)
    """The longest wait comes first, here and in `unsettled`, `reported` and `flagged`."""
    double_compensations: list[Noted] = field(default_factory=list)
    open_to_commit: Distribution = field(default_factory=Distribution)
    slowest: list[Slow] = field(default_factory=list)
    """The slowest first."""
    ghost_writes: GhostWrites = field(default_factory=GhostWrites)
    undone_since: int = 0
    """Orphaned effects that were reported and compensated afterwards."""
    reported: list[WaitingCall] = field(default_factory=list)
    """Calls that succeeded after a compensation declared final, and have not been compensated since."""
    flagged: list[WaitingCall] = field(default_factory=list)
    """Like `reported`, but decided under rules version 1, so they cannot be compensated again."""
    not_final: list[NotFinal] = field(default_factory=list)
    """The tool with the most calls first."""
    outcomes: dict[str, Counter[State]] = field(default_factory=dict)
    """Per tool, the number of calls that started or changed in the range, by final state."""
    outcomes_over_time: dict[int, Counter[State]] = field(default_factory=dict)
    """The same calls by start time, with the bucket width of `over_time`."""
    groups: list[Group] = field(default_factory=list)
    """The calls that are neither running nor done, by tool, state and reason."""
    without_undo: set[str] = field(default_factory=set)
    """The tools that have no undo, among those with an effect that may still exist."""
    file_name: str | None = None
    """Set if the log is a SQLite file."""
    has_all_partitions: bool = False
    escalated_before: list[Story] = field(default_factory=list)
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
        """The calls whose side effect may still exist, without duplicates."""
        lists = (self.unsettled, self.escalated, self.reported, self.flagged)
        return list({call.call: call for calls in lists for call in calls}.values())

    @property
    def may_stand_by_tool(self) -> Counter[str | None]:
        """The number of calls in `may_stand` for each tool. The key is None if the tool is unknown."""
        return Counter(call.call.tool for call in self.may_stand)

    @property
    def escalated_before_by_tool(self) -> Counter[str | None]:
        """The number of calls in `escalated_before` for each tool."""
        return Counter(story.tool for story in self.escalated_before)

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
            for call, _ in zip(calls, range(most), strict=False):
                if (call.call.partition, call.call.call_id) not in seen:
                    seen.add((call.call.partition, call.call.call_id))
                    yield call.call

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
            "outcomes": [{"tool": tool, "by_outcome": _all_states(counts)} for tool, counts in self.outcomes.items()],
            "groups": list(map(_group, self.groups)),
            "may_still_stand": _by_tool(self.may_stand_by_tool),
            "escalated_before_range": _by_tool(self.escalated_before_by_tool),
            "declared_final_and_not": [
                {**of_tool._asdict(), "sources": list(of_tool.sources)} for of_tool in self.not_final
            ],
            "decisions": self.decisions,
            "by_verdict_and_reason": _counts(self.decided),
            "over_time": {
                "bucket_ms": self.over_time.width_ms,
                "buckets": [
                    {"start_ms": start_ms, "by_verdict_and_reason": _counts(counts)}
                    for start_ms, counts in self.over_time
                ],
            },
            "calls": {
                "count": self.calls,
                "opened": self.opened,
                "opened_before": self.opened_before,
                "cancelled_before_open": self.cancelled_before_open,
                "by_status": _named(self.standing),
                "by_live_epoch": _named(self.epochs_per_call),
            },
            "late_results": self.late_results.to_json(),
            "orphaned_effects": {"count": times(self.orphaned_effects), "calls": _rows(self.orphaned_effects)},
            "orphaned_effects_undone_since": self.undone_since,
            "unsettled": _rows(self.unsettled),
            "escalated": _rows(self.escalated),
            "reported": _rows(self.reported),
            "flagged": _rows(self.flagged),
            "double_compensations": {
                "count": times(self.double_compensations),
                "calls": _rows(self.double_compensations),
            },
            "open_to_commit": self.open_to_commit.to_json(),
            "slowest": _rows(self.slowest),
            "ghost_writes_of_the_last_writer": self.ghost_writes.to_json(),
        }


def times(noted: Iterable[Noted]) -> int:
    return sum(call.times for call in noted)


def _all_states(counts: Counter[State]) -> dict[str, int]:
    return {str(state): counts[state] for state in State}


def _group(group: Group) -> dict[str, Any]:
    tool, state, reason, calls, example = group
    return {"tool": tool, "outcome": str(state), "reason": reason, "count": calls, "example": example}


def _by_tool(tools: Counter[str | None]) -> dict[str, Any]:
    by_tool = [{"tool": tool, "count": count} for tool, count in tools.most_common()]
    return {"count": tools.total(), "by_tool": by_tool}


def _counts(counts: Counts) -> dict[str, int]:
    return {verdict_and_reason(*pair): count for pair, count in counts.most_common()}


def verdict_and_reason(verdict: Verdict, reason: Reason) -> str:
    if reason is Reason.NONE:
        return str(verdict)
    return f"{verdict} {reason}"


def _named(counts: Counter[Any]) -> dict[str, int]:
    return {str(name): counts[name] for name in sorted(counts)}


def _rows(rows: Iterable[Noted | Late | WaitingCall | Slow]) -> list[dict[str, Any]]:
    return [{**row.call._asdict(), **{k: v for k, v in row._asdict().items() if k != "call"}} for row in rows]


# ---- building a report -----------------------------------------------------------------------------------------------


SOURCES_WITHIN = 10_000
"""Limits the scan for the senders of Compensations to this many offsets before the newest one."""


def make_report(
    archive: Archive,
    partitions: Iterable[int] | None = None,
    within: TimeRange = ALL_TIME,
    *,
    now_ms: int | None = None,
) -> Report:
    """Build the report for a time range, over the given partitions or all of them.

    Waits are measured up to the end of the range or `now_ms`, whichever is earlier. Without either, they end at the
    last decision.

    Raises ClusterError if the cluster is unreachable, LogError if a decision is missing or corrupt, and UsageError for
    a newer rules version or an empty time range.
    """
    numbers = tuple(archive.partitions if partitions is None else partitions)
    report = Report(archive.prefix, numbers, within.checked(), lacking(archive, numbers, within))
    report.file_name = archive.path.name if isinstance(archive, FileArchive) else None
    report.has_all_partitions = len(set(numbers)) == archive.facts.partition_count
    tallies = [_Tally(report, number) for number in numbers]
    with Overview() as overview:
        for tally in tallies:
            for decided in read_decisions(archive, tally.number, within):
                tally.add(decided)
                overview.take(decided.decision)
        report.outcomes = overview.by_tool()
        report.groups = overview.groups()
        report.outcomes_over_time = overview.over_time(report.over_time.width_ms)
    ends_ms = [end_ms for end_ms in (within.until_ms, now_ms) if end_ms is not None]
    report.as_of_ms = min(ends_ms) if ends_ms else report.last_ms or 0
    for tally in tallies:
        tally.end()
    report.not_final = _not_final(archive, tallies)
    waiting = ((call.call.tool, call.call.call_id, call.since_ms) for call in report.may_stand)
    report.without_undo = tools_without_undo(archive, waiting)
    _order(report)
    return report


def add_earlier_escalations(archive: Archive, report: Report) -> None:
    """Add the calls still escalated from before an open-ended range. Raises ClusterError or LogError."""
    since_ms, until_ms = report.asked
    if since_ms is None or until_ms is not None:
        return
    escalated = CallsNeedingAPerson(archive)
    escalated.refresh()
    counted = {waiting.call.call_id for waiting in report.may_stand}
    for story in escalated.stories:
        call_id = story.undo_call_id or story.call_id
        partition = partition_of(key_of(call_id), archive.facts.partition_count)
        if story.changed_at_ms < since_ms and call_id not in counted and partition in report.partitions:
            report.escalated_before.append(story)
    newest = {story.tool: story for story in report.escalated_before}
    without_undo = {tool for tool, story in newest.items() if not story.has_undo}
    report.without_undo |= without_undo.difference(report.may_stand_by_tool)


def _not_final(archive: Archive, tallies: Iterable["_Tally"]) -> list[NotFinal]:
    calls = Counter[str | None]()
    sources = dict[str | None, set[str]]()
    for tally in tallies:
        said_at = _sources(archive, tally.number, [at for _, at in tally.not_final if at is not None])
        for tool, at in tally.not_final:
            calls[tool] += 1
            sources.setdefault(tool, set()).update([said_at[at]] if at in said_at else [])
    return [NotFinal(tool, count, tuple(sorted(sources[tool]))) for tool, count in calls.most_common()]


def _sources(archive: Archive, number: int, offsets: Sequence[int]) -> dict[int | None, str]:
    """Map offsets to their Compensation's `source`, omitting deleted records and those beyond the scan limit."""
    if not offsets:
        return {}
    history = archive.partition(number)
    at = INPUT_TOPICS.index("compensations")
    topic = archive.facts.input_topics[at]
    decode = event_decoders(archive.lookup)[at]
    wanted = set(offsets)
    start = max(min(wanted), max(wanted) - SOURCES_WITHIN, history.bounds(topic).earliest)
    records = [record for record in history.read(topic, start, max(wanted) + 1) if record.offset in wanted]
    events = ((record.offset, decode(record.key, record.value)) for record in records)
    return {offset: event.source for offset, event in events if event is not None}


def _order(report: Report) -> None:
    for noted in (report.orphaned_effects, report.double_compensations, report.ghost_writes.calls):
        noted.sort(key=lambda one: (one.timestamp_ms, one.call.partition, one.seq))
    for standing in (report.unsettled, report.escalated, report.reported, report.flagged):
        standing.sort(key=lambda one: (one.since_ms, one.call.partition, one.call.call_id))
    report.late_results.calls.sort(key=lambda one: (-1 if one.latest_ms is None else one.latest_ms, one.times))
    report.late_results.calls.reverse()
    report.slowest = heapq.nlargest(SLOWEST, report.slowest, key=lambda one: one.open_to_commit_ms)


class _Since(NamedTuple):
    timestamp_ms: int
    before: bool


@dataclass(slots=True)
class _CallInRange:
    """A call's current view, plus the timestamps of its state changes within the range."""

    view: CallView
    raised_ms: dict[int, int] = field(default_factory=dict)
    unsettled: _Since | None = None
    escalated: _Since | None = None
    reported: _Since | None = None
    orphans: int = 0
    """Orphaned effects that have not been compensated yet."""
    ok_offset: int | None = None

    def take(self, decided: Decided) -> None:
        decision = decided.decision
        view = self.view
        is_first_in_range = view.status is None
        view.take(decision)
        if decision.dispatch is not None:
            self.raised_ms[decision.dispatch.epoch] = decision.input.timestamp_ms
        if decision.verdict is Verdict.COMMIT and decision.event is EventType.COMPENSATION:
            self.ok_offset = decision.input.offset
        if decision.orphaned_effect and decision.reason is not Reason.WRONG_INCARNATION:
            self.orphans += 1
        now = _Since(decided.timestamp_ms, is_first_in_range and decision.call_seq > 1)
        self.unsettled = _since(view.unsettled, self.unsettled, now)
        self.escalated = _since(view.status is Status.ESCALATED, self.escalated, now)
        self.reported = _since(view.reported_in_epoch is not None, self.reported, _Since(decided.timestamp_ms, False))

    @property
    def is_settled(self) -> bool:
        """Whether the call is committed, and each of its orphaned effects is undone."""
        return self.view.status is Status.COMMITTED and not self.view.unsettled and self.reported is None


def _since(is_waiting: bool, earlier: _Since | None, now: _Since) -> _Since | None:
    if not is_waiting:
        return None
    return earlier or now


_Key = tuple[str, int | None]
"""(call_id, incarnation), which is the slice `[1:3]` of a `CallName`."""


class _Tally:
    """Accumulates one partition's decisions into the report."""

    def __init__(self, report: Report, number: int) -> None:
        self.number = number
        self._report = report
        self._calls: dict[str, _CallInRange] = {}
        self._naive = LastWriter()
        self._undos = RepeatedUndos()
        self._orphans: dict[_Key, Noted] = {}
        self._doubles: dict[_Key, Noted] = {}
        self._ghosts: dict[_Key, Noted] = {}
        self._late: dict[_Key, Late] = {}
        self.not_final: list[tuple[str | None, int | None]] = []
        """(tool, Compensation offset) for each call that succeeded after a compensation declared final."""

    def add(self, decided: Decided) -> None:
        """Count the next decision, unless it is a state query or a ledger operation."""
        report = self._report
        decision = decided.decision
        timestamp_ms = decided.timestamp_ms
        if decision.is_question or is_about_ledger(decision):
            return
        if report.first_ms is None:
            report.first_ms = timestamp_ms
        else:
            report.first_ms = min(report.first_ms, timestamp_ms)
        if report.last_ms is None:
            report.last_ms = timestamp_ms
        else:
            report.last_ms = max(report.last_ms, timestamp_ms)
        report.decided[decision.verdict, decision.reason] += 1
        report.over_time.add(timestamp_ms, decision.verdict, decision.reason)
        followed = None
        if decision.call_seq:
            followed = self._follow(decided)
        call = CallName(self.number, decision.call_id) if followed is None else self._name(followed.view)
        if decision.orphaned_effect:
            _note(self._orphans, call, decided)
        if self._undos.take(decision):
            _note(self._doubles, call, decided)
        if decision.event is EventType.RESULT and decision.reason is Reason.STALE_EPOCH:
            self._note_late(call, followed, decision)
        if (
            decision.event is not EventType.NONE
            and self._naive.hear(decision.call_id, decision.event, decision.outcome).ghost
        ):
            _note(self._ghosts, call, decided)
            if decision.verdict is Verdict.REJECT:
                report.ghost_writes.rejected += 1
            else:
                report.ghost_writes.accepted += 1

    def end(self) -> None:
        report = self._report
        for call in self._calls.values():
            self._count_end(call)
            self._list_waiting(call, call.unsettled, report.unsettled)
            self._list_waiting(call, call.escalated, report.escalated)
            self._list_waiting(call, call.reported, report.flagged if call.view.is_only_flagged else report.reported)
        report.orphaned_effects += self._orphans.values()
        report.double_compensations += self._doubles.values()
        report.ghost_writes.calls += self._ghosts.values()
        report.late_results.calls += self._late.values()

    def _name(self, view: CallView) -> CallName:
        return CallName(self.number, view.call_id, view.incarnation, view.tool or None)

    def _follow(self, decided: Decided) -> _CallInRange:
        decision = decided.decision
        call = self._calls.get(decision.call_id)
        if call is None or not call.view.is_continued_by(decision):
            if call is not None:
                self._count_end(call)
            self._count_beginning(decision)
            call = self._calls[decision.call_id] = _CallInRange(CallView(decision.call_id))
        call.take(decided)
        if decision.verdict is Verdict.COMMIT and call.view.opened_at_ms is not None:
            self._count_commit(call.view, decision.input.timestamp_ms - call.view.opened_at_ms)
        if call.orphans and call.is_settled:
            self._report.undone_since += call.orphans
            call.orphans = 0
        return call

    def _count_beginning(self, first: Decision) -> None:
        if first.call_seq > 1:
            self._report.opened_before += 1
        elif first.verdict is Verdict.OPEN:
            self._report.opened += 1
        else:
            self._report.cancelled_before_open += 1

    def _count_end(self, call: _CallInRange) -> None:
        if call.view.status is not None:
            self._report.standing[call.view.status] += 1
        self._report.epochs_per_call[call.view.live_epoch] += 1
        if call.view.was_not_final:
            self.not_final.append((call.view.tool or None, call.ok_offset))

    def _count_commit(self, view: CallView, open_to_commit_ms: int) -> None:
        self._report.open_to_commit.add(open_to_commit_ms)
        slowest = self._report.slowest
        slowest.append(Slow(self._name(view), open_to_commit_ms, view.live_epoch))
        # Trim only occasionally, to amortize the cost.
        if len(slowest) > 100 * SLOWEST:
            slowest[:] = heapq.nlargest(SLOWEST, slowest, key=lambda one: one.open_to_commit_ms)

    def _list_waiting(self, call: _CallInRange, since: _Since | None, calls: list[WaitingCall]) -> None:
        if since is not None:
            view = call.view
            for_ms = self._report.as_of_ms - since.timestamp_ms
            name = self._name(view)
            calls.append(WaitingCall(name, view.status, view.live_epoch, since.timestamp_ms, for_ms, since.before))

    def _note_late(self, call: CallName, followed: _CallInRange | None, decision: Decision) -> None:
        """Count a late result, with the time since its epoch was fenced if that lies in the range."""
        late = self._report.late_results
        if decision.outcome is not None:
            late.by_outcome[decision.outcome] += 1
        fenced_ms = None if followed is None or decision.epoch is None else followed.raised_ms.get(decision.epoch + 1)
        lateness_ms = None
        if fenced_ms is not None:
            lateness_ms = decision.input.timestamp_ms - fenced_ms
        if lateness_ms is None:
            late.unmeasured += 1
        else:
            late.lateness.add(lateness_ms)
        before = self._late.get(call[1:3])
        if before is not None and before.latest_ms is not None:
            lateness_ms = before.latest_ms if lateness_ms is None else max(before.latest_ms, lateness_ms)
        self._late[call[1:3]] = Late(call, 1 if before is None else before.times + 1, decision.seq, lateness_ms)


def _note(noted: dict[_Key, Noted], call: CallName, decided: Decided) -> None:
    before = noted.get(call[1:3])
    times = 1 if before is None else before.times + 1
    noted[call[1:3]] = Noted(call, times, decided.decision.seq, decided.timestamp_ms)
