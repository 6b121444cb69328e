"""The timeline of a call: who said what to the processor at each moment, and what it decided.

A booking that timed out, was undone, and then reported a late result has four moments:

    speaker       said               decision
    planner       TOOL_CALL          OPEN
    watchdog      TIMEOUT WATCHDOG   FENCE
    compensator   COMPENSATION OK    COMMIT
    gateway       RESULT SUCCESS     REJECT

`read_timeline` builds it from a live log or an export. Either may be incomplete, so a timeline says what it lacks.
A call_id can be reused after it expires. The timeline then covers every such incarnation.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from epochfence.audit.archive import LogSource
from epochfence.audit.call_history import (
    describe_missing_start,
    describe_numbering_gaps,
    fetch_events,
    has_first_decision,
    has_last_decision,
    read_call_decisions,
)
from epochfence.audit.decrypting import decrypt_pair
from epochfence.audit.erasure import is_marked_erased
from epochfence.audit.render.messages import explain_decision, format_dispatch
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import build_summaries, refresh_rollback_status, without_bodies
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.errors import LogError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Cause, EventType
from epochfence.stored.classes import unpickle_with_defaults
from epochfence.stories.story import Story
from epochfence.wire.event_ids import parse_event_reason
from epochfence.wire.jsonl import to_json
from epochfence.wire.routing import partition_for_key


class Speaker(StrEnum):
    """Who sent an event, as inferred from the event's type and cause. It is not authenticated."""

    PLANNER = "planner"  # requests calls
    WATCHDOG = "watchdog"  # times out overdue calls
    OPERATOR = "operator"
    GATEWAY = "gateway"  # runs tools
    COMPENSATOR = "compensator"  # runs undos
    UNKNOWN = "sender"


_SPEAKER_BY_EVENT = {
    EventType.TOOL_CALL: Speaker.PLANNER,
    EventType.TIMEOUT: Speaker.PLANNER,
    EventType.RESULT: Speaker.GATEWAY,
    EventType.COMPENSATION: Speaker.COMPENSATOR,
}
_SPEAKER_BY_CAUSE = {Cause.WATCHDOG: Speaker.WATCHDOG, Cause.OPERATOR: Speaker.OPERATOR}


@dataclass(frozen=True, slots=True)
class Moment:
    """An event and its decision. `offset` and `timestamp_ms` (broker time) are those of the decision record."""

    decision: Decision
    offset: int
    timestamp_ms: int
    event: Event | None
    lost: str | None
    """How the event was lost, such as "it was deleted". None if `event` is set."""

    @property
    def speaker(self) -> Speaker:
        """Who sent the event."""
        by_cause = None if self.decision.cause is None else _SPEAKER_BY_CAUSE.get(self.decision.cause)
        return by_cause or _SPEAKER_BY_EVENT.get(self.decision.event, Speaker.UNKNOWN)

    @property
    def source(self) -> str | None:
        """The speaker's self-reported name. It is not authenticated."""
        return None if self.event is None else self.event.source

    @property
    def token(self) -> str:
        """The fencing token of the event's attempt, as "(incarnation, epoch)", with `?` for a missing part."""
        if isinstance(self.event, ToolCall) or self.decision.event in (EventType.TOOL_CALL, EventType.NONE):
            return "none"
        incarnation = None if self.event is None else self.event.incarnation
        return f"({_format_optional(incarnation)}, {_format_optional(self.decision.epoch)})"

    @property
    def said(self) -> str:
        """The event's type and what it reported, such as `RESULT SUCCESS`."""
        decision = self.decision
        if decision.event is EventType.NONE:
            return "undecodable bytes"
        detail = decision.outcome or decision.cause
        return f"{decision.event} {detail}" if detail else str(decision.event)

    @property
    def remark(self) -> str:
        """The reason code and detail that the speaker attached to the event, or an empty string."""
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


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Timeline:
    """All decisions about a call_id in a range of broker time, in all its incarnations."""

    call_id: str
    partition: int
    moments: tuple[Moment, ...]
    """Excludes status queries, which do not change the call."""
    within: TimeRange = ALL_TIME
    ends_early: bool = False
    """Whether the source is an export that stops before the end of the log."""
    begins_with_log: bool = False
    """Whether the source goes back to the log's very first decision."""
    gap: str | None = None
    """Describes a missing decision after the last moment, which may have been about this call."""
    decided: tuple[Decision, ...] = ()
    """All decisions read for this call_id, including status queries."""
    story: Story | None = None
    """The summary of the latest incarnation, or None if no decision shows its state."""

    @property
    def broken(self) -> str | None:
        """How the log is broken, such as by a gap between two decisions of the call. None if it is intact."""
        problems = []
        if self._missing_start_message is not None and self.begins_with_log:
            problems.append(self._missing_start_message)
        problems += describe_numbering_gaps(self.decided)
        if self.gap is not None:
            problems.append(f"a later decision is missing, which may be about it: {self.gap}")
        return "; ".join(problems) or None

    @property
    def _missing_start_message(self) -> str | None:
        return describe_missing_start(self.decided) if self.within.since_ms is None else None

    @property
    def lacks(self) -> str | None:
        """What the timeline lacks because the log is broken, truncated or erased. None if it is complete."""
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
        """Return a copy to be shown to a user, with the CLI options `log_options` in its suggested commands.

        If `bodies` is False, the summary omits the call's arguments and result.
        """
        if self.story is None:
            return self
        summary = replace(self.story, log_options=log_options)
        return replace(self, story=summary if bodies else without_bodies(summary))

    @property
    def standing(self) -> Decision | None:
        """Where the call stands: the latest decision that has a status, or None."""
        with_status = (moment.decision for moment in reversed(self.moments) if moment.decision.status is not None)
        return next(with_status, None)

    def to_json(self) -> dict[str, Any]:
        """The whole timeline as JSON data, including bodies."""
        return {
            "type": "timeline",
            "call_id": self.call_id,
            "partition": self.partition,
            "range": self.within._asdict(),
            "lacks": self.lacks,
            "story": None if self.story is None else self.story.to_json(bodies=True),
            "moments": [moment.to_json() for moment in self.moments],
        }


def _format_optional(value: int | None) -> str:
    return "?" if value is None else str(value)


def read_timeline(archive: LogSource, call_id: str, within: TimeRange = ALL_TIME) -> Timeline | None:
    """Read a call's timeline, or return None if it has no decision in the range.

    Events sent to the wrong partition are not included. Raises ClusterError if the cluster is unreachable, LogError if
    a decision is corrupt, and UsageError for an empty time range.
    """
    partition = partition_for_key(call_id.encode(), archive.facts.partition_count)
    timeline = read_timelines(archive, partition, [call_id], within).get(call_id)
    if timeline is None or timeline.story is None or within.until_ms is not None:
        return timeline
    [summary] = read_successors(archive, [timeline.story])
    return replace(timeline, story=summary)


def read_timelines(
    archive: LogSource,
    partition: int,
    call_ids: Collection[str],
    within: TimeRange = ALL_TIME,
    *,
    rollbacks: bool = True,
) -> dict[str, Timeline]:
    """Read several timelines in one scan of a partition. Calls with nothing but status queries are omitted.

    Without `rollbacks`, a success that was rolled back reads as done, which saves a second scan.
    """
    decisions, gap = read_call_decisions(archive, partition, {call_id.encode() for call_id in call_ids}, within)
    events = fetch_events(archive, partition, [decision for _, decision in decisions])
    moments_by_call: dict[str, list[Moment]] = {}
    for record, stored in decisions:
        position = stored.input.topic, stored.input.offset
        decision, event = decrypt_pair(archive, stored, events.get(position))
        lost = None
        if event is None:
            lost = "it does not decode" if position in events else "it was deleted"
        moment = Moment(decision, record.offset, record.timestamp_ms, event, lost)
        moments_by_call.setdefault((record.key or b"").decode(), []).append(moment)
    begins_with_log = has_first_decision(archive, partition)
    timelines = {}
    for call_id, call_moments in moments_by_call.items():
        visible_moments = tuple(moment for moment in call_moments if not moment.decision.is_question)
        if not visible_moments:
            continue
        later_gap = gap.description if gap is not None and gap.offset > call_moments[-1].offset else None
        timelines[call_id] = Timeline(
            call_id,
            partition,
            visible_moments,
            within,
            ends_early=not has_last_decision(archive, partition),
            begins_with_log=begins_with_log,
            gap=later_gap,
            decided=tuple(moment.decision for moment in call_moments),
            story=_summarize_latest_incarnation(call_moments),
        )
    if rollbacks and within.until_ms is None:
        # A rollback is logged under another call_id, so the call's own decisions do not show it.
        summaries = [timeline.story for timeline in timelines.values() if timeline.story]
        try:
            for summary in refresh_rollback_status(archive, summaries):
                timelines[summary.call_id] = replace(timelines[summary.call_id], story=summary)
        except LogError:
            if gap is None:  # otherwise the timelines say that later decisions are missing
                raise
    return timelines


def _summarize_latest_incarnation(moments: Iterable[Moment]) -> Story | None:
    summaries = build_summaries((moment.decision, moment.event) for moment in moments)
    return summaries[-1] if summaries and summaries[-1].has_state else None


def covers_full_history(archive: LogSource, call_id: str, within: TimeRange) -> bool:
    """Whether reading this range is guaranteed to find every decision about the call."""
    partition = partition_for_key(call_id.encode(), archive.facts.partition_count)
    return has_first_decision(archive, partition) and has_last_decision(archive, partition) and within == ALL_TIME
