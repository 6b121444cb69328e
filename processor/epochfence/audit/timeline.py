"""The timeline of a call: each of its input events, paired with the processor's decision on it.

A `Moment` is one such pair: the gateway (`speaker`) sent RESULT SUCCESS (`said`), and it was rejected (`decision`).
A `Timeline` adds a summary (`story`), the latest status (`standing`) and what data is missing (`lacks`).

`seq` numbers the decisions of a partition, and `call_seq` those of a call. An *epoch* is an attempt at the tool or its
undo. A call_id can be reused after it expires, and each use is an *incarnation*. A `LogSource` is the live log or an
export of it, with its topic metadata in `facts` and its schemas in `lookup`.
"""

from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import pairwise
from typing import Any

from epochfence.audit.archive import LogSource, MissingDecision, read_records_at, read_sealed, require_decision
from epochfence.audit.erasure import is_marked_erased
from epochfence.audit.missing_data import GapDetector
from epochfence.audit.render.messages import explain_decision, format_dispatch
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, build_summaries, read_summaries
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.log.interface import LogRecord, PartitionHistory
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Cause, EventType
from epochfence.replay.sealed_runs import decode_logged_decision
from epochfence.stories.story import CallSummary
from epochfence.wire.codec import OutputDecoder, build_event_decoders
from epochfence.wire.jsonl import to_json
from epochfence.wire.routing import partition_for_key


class Speaker(StrEnum):
    """The role of an event's sender, inferred from the event's type and cause. It is not authenticated."""

    PLANNER = "planner"  # requests calls
    WATCHDOG = "watchdog"  # times out overdue calls
    OPERATOR = "operator"
    GATEWAY = "gateway"  # runs tools
    COMPENSATOR = "compensator"  # runs undos
    UNKNOWN = "sender"


_ROLE_BY_EVENT = {
    EventType.TOOL_CALL: Speaker.PLANNER,
    EventType.TIMEOUT: Speaker.PLANNER,
    EventType.RESULT: Speaker.GATEWAY,
    EventType.COMPENSATION: Speaker.COMPENSATOR,
}
_ROLE_BY_CAUSE = {Cause.WATCHDOG: Speaker.WATCHDOG, Cause.OPERATOR: Speaker.OPERATOR}


@dataclass(frozen=True, slots=True)
class Moment:
    """An event and its decision. `offset` and `timestamp_ms` (broker time) are those of the decision record."""

    decision: Decision
    offset: int
    timestamp_ms: int
    event: Event | None
    lost: str | None
    """Why `event` is None, such as "it was deleted"."""

    @property
    def speaker(self) -> Speaker:
        """The role of the event's sender."""
        by_cause = None if self.decision.cause is None else _ROLE_BY_CAUSE.get(self.decision.cause)
        return by_cause or _ROLE_BY_EVENT.get(self.decision.event, Speaker.UNKNOWN)

    @property
    def source(self) -> str | None:
        """The sender's self-reported name. It is not authenticated."""
        return None if self.event is None else self.event.source

    @property
    def token(self) -> str:
        """The attempt that the event refers to, as "(incarnation, epoch)", with `?` for a missing part."""
        if isinstance(self.event, ToolCall) or self.decision.event in (EventType.TOOL_CALL, EventType.NONE):
            return "none"
        incarnation = None if self.event is None else self.event.incarnation
        return f"({_format_optional(incarnation)}, {_format_optional(self.decision.epoch)})"

    @property
    def said(self) -> str:
        """The event's type and its outcome or cause, such as `RESULT SUCCESS`."""
        decision = self.decision
        if decision.event is EventType.NONE:
            return "undecodable bytes"
        detail = decision.outcome or decision.cause
        return f"{decision.event} {detail}" if detail else str(decision.event)

    @property
    def remark(self) -> str:
        """The reason code and detail that the sender attached to the event, or an empty string."""
        return ": ".join(filter(None, parse_event_reason(self.decision.input.event_id)))

    def to_json(self) -> dict[str, Any]:
        """The moment as JSON data, including bodies."""
        return {
            "speaker": str(self.speaker),
            "source": self.source,
            "token": self.token,
            "sentence": explain_decision(self.decision),
            "released": None if self.decision.dispatch is None else format_dispatch(self.decision.dispatch),
            "event": to_json(self.event),
            "event_lost": self.lost,
            "decision": to_json(self.decision),
            "offset": self.offset,
            "timestamp_ms": self.timestamp_ms,
        }


@dataclass(frozen=True, slots=True)
class Timeline:
    """All decisions about a call_id in a range of broker time, in all its incarnations."""

    call_id: str
    partition: int
    moments: tuple[Moment, ...]
    """Excludes state queries, which do not change the call."""
    within: TimeRange = ALL_TIME
    ends_early: bool = False
    """Whether the source is an export that stops before the end of the log."""
    begins_with_log: bool = False
    """Whether the source goes back to the log's very first decision."""
    gap: str | None = None
    """Describes a missing decision after the last moment, which may have been about this call."""
    decided: tuple[Decision, ...] = ()
    """All decisions read for this call_id, including state queries."""
    story: CallSummary | None = None
    """The summary of the latest incarnation, or None if no decision shows its state."""

    @property
    def broken(self) -> str | None:
        """A description of any gaps that indicate a corrupt log, or None.

        In each incarnation, call_seq counts up from 1. It is 0 if the processor has no record of the call.
        """
        problems = []
        if self._missing_start_message is not None and self.begins_with_log:
            problems.append(self._missing_start_message)
        call_decisions = [decision for decision in self.decided if decision.call_seq]
        for previous, decision in pairwise(call_decisions):
            is_next = decision.call_seq == previous.call_seq + 1 and decision.incarnation == previous.incarnation
            starts_incarnation = decision.call_seq == 1
            if decision.seq <= previous.seq or not (is_next or starts_incarnation):
                suffix = ""
                if decision.incarnation != previous.incarnation:
                    suffix = f" of {_format_incarnation(previous)}"
                current = f"call_seq {decision.call_seq} of {_format_incarnation(decision)}"
                problems.append(f"{current} follows call_seq {previous.call_seq}{suffix}")
        if self.gap is not None:
            problems.append(f"a later decision is missing, which may be about it: {self.gap}")
        return "; ".join(problems) or None

    @property
    def _missing_start_message(self) -> str | None:
        first_call_seq = next((decision.call_seq for decision in self.decided if decision.call_seq), 1)
        if first_call_seq == 1 or self.within.since_ms is not None:
            return None
        return f"its decisions before call_seq {first_call_seq} are missing"

    @property
    def lacks(self) -> str | None:
        """A description of everything missing from the timeline, whether corrupt, truncated or erased, or None."""
        problems = []
        if self._missing_start_message is not None and not self.begins_with_log:
            problems.append(self._missing_start_message)
        if self.broken is not None:
            problems.append(self.broken)
        if self.ends_early and self.within.until_ms is None:
            problems.append("the last decisions of the log are missing")
        if any(map(is_marked_erased, self.decided)):
            problems.append("it was archived without its arguments, answers, labels and error texts")
        return "; ".join(problems) or None

    def shown(self, log_options: str, *, bodies: bool = True) -> "Timeline":
        """Return the timeline for display, with the CLI options `log_options` in its suggested commands.

        If `bodies` is False, the summary omits the call's arguments and result.
        """
        if self.story is None:
            return self
        summary = replace(self.story, log_options=log_options)
        if not bodies:
            # `uuid` is derived from the idempotency key, unless the bodies show that the tool received no UUID.
            # In that case clear the key too, so that removing the bodies does not make a UUID appear.
            key = summary.idempotency_key if summary.uuid else ""
            summary = replace(summary, arguments=None, answer=None, idempotency_key=key)
        return replace(self, story=summary)

    @property
    def standing(self) -> Decision | None:
        """The latest decision that carries the call's status, or None."""
        with_state = (moment.decision for moment in reversed(self.moments) if moment.decision.status is not None)
        return next(with_state, None)

    def to_json(self) -> dict[str, Any]:
        """The whole timeline as JSON data, including bodies."""
        moments = [moment.to_json() for moment in self.moments]
        return {
            "type": "timeline",
            "call_id": self.call_id,
            "partition": self.partition,
            "range": self.within._asdict(),
            "lacks": self.lacks,
            "story": None if self.story is None else self.story.to_json(bodies=True),
            "moments": moments,
        }


def _format_incarnation(decision: Decision) -> str:
    return "no incarnation" if decision.incarnation is None else f"incarnation {decision.incarnation}"


def _format_optional(value: int | None) -> str:
    return "?" if value is None else str(value)


def read_timeline(archive: LogSource, call_id: str, within: TimeRange = ALL_TIME) -> Timeline | None:
    """Read a call's timeline, or return None if it has no decision in the range.

    Events sent to the wrong partition are not included. Raises ClusterError if the cluster is unreachable, LogError if
    a decision is corrupt, and UsageError for an empty time range.
    """
    partition = partition_for_key(call_id.encode(), archive.facts.partition_count)
    return read_timelines(archive, partition, [call_id], within).get(call_id)


def read_timelines(
    log: LogSource, partition: int, call_ids: Collection[str], within: TimeRange = ALL_TIME
) -> dict[str, Timeline]:
    """Read several timelines in one scan of a partition. Calls with nothing but state queries are omitted."""
    history = log.partition(partition)
    call_id_by_key = {call_id.encode(): call_id for call_id in call_ids}
    decisions, gap = _read_call_decisions(log, partition, call_id_by_key, within)
    moments_by_call = _build_moments(log, history, decisions, call_id_by_key)
    extent = log.partitions[partition]
    log_start = history.bounds(log.facts.decisions_topic).earliest
    timelines = {}
    for call_id, call_moments in moments_by_call.items():
        visible_moments = tuple(moment for moment in call_moments if not moment.decision.is_question)  # state query
        if not visible_moments:
            continue
        later_gap = gap.description if gap is not None and gap.offset > call_moments[-1].offset else None
        timelines[call_id] = Timeline(
            call_id,
            partition,
            visible_moments,
            within,
            ends_early=not extent.has_table,  # an export that stops early has no state snapshot
            begins_with_log=extent.begins_after is None and log_start == 0,
            gap=later_gap,
            decided=tuple(moment.decision for moment in call_moments),
            story=_summarize_latest_incarnation(call_moments),
        )
    return _load_rollback_states(log, timelines) if within.until_ms is None else timelines


def _build_moments(
    log: LogSource,
    history: PartitionHistory,
    decisions: list[tuple[LogRecord, Decision]],
    call_id_by_key: dict[bytes, str],
) -> dict[str, list[Moment]]:
    """Pair each decision with its input event, and group the pairs by call_id."""
    inputs = _read_input_records(log, history, [decision for _, decision in decisions])
    decoders = dict(zip(log.facts.input_topics, build_event_decoders(log.lookup), strict=True))
    moments: dict[str, list[Moment]] = {}
    for record, decision in decisions:
        input_ref = decision.input
        input_record = inputs.get((input_ref.topic, input_ref.offset))
        missing_reason: str | None
        if input_record is None:
            event = None
            missing_reason = "it was deleted"
        else:
            event = decoders[input_ref.topic](input_record.key, input_record.value)
            missing_reason = "it does not decode" if event is None else None
        moment = Moment(decision, record.offset, record.timestamp_ms, event, missing_reason)
        moments.setdefault(call_id_by_key[record.key or b""], []).append(moment)
    return moments


def _summarize_latest_incarnation(moments: Iterable[Moment]) -> CallSummary | None:
    summaries = build_summaries((moment.decision, moment.event) for moment in moments)
    return summaries[-1] if summaries and summaries[-1].has_state else None


def _load_rollback_states(log: LogSource, timelines: dict[str, Timeline]) -> dict[str, Timeline]:
    """Update the summaries of successful calls that were later rolled back, directly or through a parent call.

    A rollback is logged under another call_id, so the call's own decisions do not show it.
    """
    summaries = {call_id: timeline.story for call_id, timeline in timelines.items()}
    succeeded = {call_id: summary for call_id, summary in summaries.items() if summary and summary.is_success}
    since_ms = max(0, min((summary.changed_at_ms for summary in succeeded.values()), default=0) - MAX_CLOCK_SKEW_MS)
    # A call without a parent (`outer`) is only rolled back under its undo id. A nested call may also be rolled back
    # with its parent, so reread the call itself. Either id yields the original call's summary.
    ids_to_read = [to_undo_id(call_id) if summary.outer is None else call_id for call_id, summary in succeeded.items()]
    for summary in read_summaries(log, ids_to_read, since_ms):
        if summary.call_id in succeeded and summary.incarnation == succeeded[summary.call_id].incarnation:
            timelines[summary.call_id] = replace(timelines[summary.call_id], story=summary)
    return timelines


def covers_full_history(log: LogSource, call_id: str, within: TimeRange) -> bool:
    """Whether reading this range is guaranteed to find every decision about the call."""
    partition = partition_for_key(call_id.encode(), log.facts.partition_count)
    extent = log.partitions[partition]
    bounds = log.partition(partition).bounds(log.facts.decisions_topic)
    return within == ALL_TIME and extent.begins_after is None and extent.has_table and bounds.earliest == 0


def _read_call_decisions(
    log: LogSource, partition: int, keys: Container[bytes | None], within: TimeRange
) -> tuple[list[tuple[LogRecord, Decision]], MissingDecision | None]:
    """Return the decisions with these keys, and the last gap in the scanned range."""
    history = log.partition(partition)
    topic = log.facts.decisions_topic
    bounds = fetch_offset_bounds(history, topic, within.checked())
    decoder = OutputDecoder(log.lookup)
    gap_detector = GapDetector(log, partition, bounds)
    # This omits the decisions of incomplete transactions, which no checkpoint follows.
    records = read_sealed(log, partition, bounds)
    decisions = []
    for record in records:
        gap_detector.add(record)
        if record.key in keys:
            decisions.append((record, require_decision(decode_logged_decision(record, decoder), topic, partition)))
    gap_detector.finish(records.trailing_gap_seq)
    return decisions, gap_detector.last_gap


def _read_input_records(
    log: LogSource, history: PartitionHistory, decisions: Iterable[Decision]
) -> dict[tuple[str, int], LogRecord]:
    """Return the inputs of these decisions by (topic, offset), omitting deleted ones."""
    input_refs = [decision.input for decision in decisions]
    return {
        (topic, record.offset): record
        for topic in log.facts.input_topics
        for record in read_records_at(history, topic, (ref.offset for ref in input_refs if ref.topic == topic))
    }
