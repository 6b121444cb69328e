"""The timeline of a call: each of its input events, paired with the processor's decision on it.

`timeline_reader` builds it for `epochfence audit timeline` and the console. `seq` numbers the decisions of a partition,
and `call_seq` those of a call. A call_id can be reused after it expires, and each use is an *incarnation*.
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import pairwise
from typing import Any

from epochfence.audit.erasure import is_marked_erased
from epochfence.audit.render.messages import explain_decision, format_dispatch
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Cause, EventType
from epochfence.stories.story import CallSummary
from epochfence.wire.jsonl import to_json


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
        """The entry as JSON data, including bodies."""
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
    """The requested time range."""
    ends_early: bool = False
    """Whether the source is an export that stops before the end of the log."""

    begins_with_log: bool = False
    """Whether the source goes back to the log's very first decision."""
    gap: str | None = None
    """Describes a missing decision after the last entry, which may have been about this call."""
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
        with_state = (entry.decision for entry in reversed(self.moments) if entry.decision.status is not None)
        return next(with_state, None)

    def to_json(self) -> dict[str, Any]:
        """The whole timeline as JSON data, including bodies."""
        entries = [entry.to_json() for entry in self.moments]
        return {
            "type": "timeline",
            "call_id": self.call_id,
            "partition": self.partition,
            "range": self.within._asdict(),
            "lacks": self.lacks,
            "story": None if self.story is None else self.story.to_json(bodies=True),
            "moments": entries,
        }


def _format_incarnation(decision: Decision) -> str:
    return "no incarnation" if decision.incarnation is None else f"incarnation {decision.incarnation}"


def _format_optional(value: int | None) -> str:
    return "?" if value is None else str(value)
