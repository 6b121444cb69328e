"""The input and output of a what-if replay: a hypothetical `Change`, and the differences that it makes (`WhatIf`).

For example: what if this result had arrived before that timeout? `what_if_replay` decides the log's events again with
that change. *Logged* values are what the processor really decided, and *computed* values are what it would have.

An *epoch* is one attempt at a tool or its undo. An *orphaned effect* is a side effect whose result was rejected, such
as a booking that went through after its timeout.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.errors import UsageError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import MAX_MAX_EPOCHS, MIN_MAX_EPOCHS, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import (
    Action,
    Cause,
    CommittedBy,
    EventType,
    Orphans,
    Outcome,
    Policy,
    Reason,
    Status,
    Verdict,
)

# ---- the change -------------------------------------------------------------------------------------------------


CAVEAT = (
    "This decides the same events again. After other decisions, tools and planners would have sent other events, and "
    "these are not in the log."
)
_MOVE_SEPARATOR = "=before:"


class Position(NamedTuple):
    """The location of a record in an input topic."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}:{self.partition}:{self.offset}"


class Move(NamedTuple):
    """Reorders one record so that it is decided immediately before the record at `before`."""

    what: Position
    """The record to move."""
    before: Position


@dataclass(frozen=True, slots=True)
class Change:
    """A hypothetical change: override a setting, drop records (`without`), or reorder one (`move`).

    Set exactly one field. `call_id` may be set in addition, to limit the change to one call.
    """

    policy: Policy | None = None
    """Whether a call that times out is undone (COMPENSATE) or retried (REPLAY)."""
    orphans: Orphans | None = None
    """Whether orphaned effects are undone or only reported."""
    max_epochs: int | None = None
    retention_ms: int | None = None
    without: tuple[Position, ...] = ()
    move: Move | None = None
    call_id: str | None = None

    def checked(self) -> "Change":
        """Return self, or raise UsageError unless exactly one valid change is set."""
        options = (self.policy, self.orphans, self.max_epochs, self.retention_ms, self.without or None, self.move)
        if sum(value is not None for value in options) != 1:
            raise UsageError("a what-if makes exactly one change, so that every difference comes from it")
        if self.max_epochs is not None and not MIN_MAX_EPOCHS <= self.max_epochs <= MAX_MAX_EPOCHS:
            raise UsageError(f"max_epochs must be from {MIN_MAX_EPOCHS} to {MAX_MAX_EPOCHS}, not {self.max_epochs}")
        if self.retention_ms is not None and self.retention_ms < 1:
            raise UsageError(f"retention_ms must be at least 1, not {self.retention_ms}")
        if self.move is not None:
            if self.move.what == self.move.before:
                raise UsageError(f"{self.move.what} cannot be moved before itself")
            if self.move.what.partition != self.move.before.partition:
                raise UsageError(
                    "an event cannot be moved to another partition, because its key determines the partition"
                )
        return self

    @property
    def positions(self) -> tuple[Position, ...]:
        """The records that the change refers to."""
        return (*self.without, *(self.move or ()))

    def of_parameters(self, parameters: Parameters) -> Parameters:
        """Apply the change to the processor's parameters."""
        return parameters if self.retention_ms is None else parameters._replace(retention_ms=self.retention_ms)

    def of_call(self, event: ToolCall, offset: int, record: CallRecord | None) -> ToolCall:
        """Apply the change to a ToolCall. `record` is the call's current state, if it exists.

        The REPLAY policy requires an idempotency key, so a call without one gets the default: `call_id@incarnation`.
        The incarnation is the offset of the ToolCall that opened the call.
        """
        if self.policy is not None:
            key = event.idempotency_key
            if self.policy is Policy.REPLAY and not key:
                incarnation = None if record is None else record.incarnation
                key = f"{event.call_id}@{offset if incarnation is None else incarnation}"
            event = replace(event, policy=self.policy, idempotency_key=key)
        if self.orphans is not None:
            event = replace(event, orphans=self.orphans)
        return event if self.max_epochs is None else replace(event, max_epochs=self.max_epochs)

    def words(self) -> str:
        """Describe the change for users."""
        subject = "every call" if self.call_id is None else "the call"
        if self.policy is not None:
            return f"the policy of {subject} is {self.policy}"
        if self.orphans is not None:
            return f"orphans of {subject} is {self.orphans}"
        if self.max_epochs is not None:
            return f"max_epochs of {subject} is {self.max_epochs}"
        if self.retention_ms is not None:
            return f"retention_ms is {self.retention_ms}"
        if self.move is not None:
            return f"{self.move.what} is decided right before {self.move.before}"
        return f"without {', '.join(map(str, self.without))}"


def parse_position(text: str, archive: LogSource) -> Position:
    """Parse `TOPIC:PARTITION:OFFSET` (topic prefix optional). Raises UsageError unless it names an input partition."""
    topic, *numbers = text.split(":")
    if len(numbers) != 2 or not all(number.isascii() and number.isdecimal() for number in numbers):
        raise UsageError(f"invalid position {text!r}: write TOPIC:PARTITION:OFFSET, as in results:0:17")
    partition, offset = (int(number[:20]) for number in numbers)
    topics = archive.facts.input_topics
    if topic not in topics:
        topic = archive.prefix + topic
    if topic not in topics:
        raise UsageError(f"{text!r} names no input topic: choose from {', '.join(topics)}")
    if partition not in archive.partitions:
        available = ", ".join(map(str, archive.partitions))
        raise UsageError(f"{text!r} names a partition that does not exist: there are {available}")
    return Position(topic, partition, offset)


def parse_move(text: str, archive: LogSource) -> Move:
    """Parse `POSITION=before:POSITION`. Raises UsageError if it is invalid."""
    moved, separator, before = text.partition(_MOVE_SEPARATOR)
    if not separator:
        raise UsageError(f"invalid --move {text!r}: write it as results:0:17=before:timeouts:0:3")
    return Move(parse_position(moved, archive), parse_position(before, archive))


# ---- the comparison ---------------------------------------------------------------------------------------------


MAX_DIFFERENCES_PER_CALL = 20
"""Further differences are counted but not stored."""


class Judgement(NamedTuple):
    """The fields of a decision that are compared. Sequence numbers and payloads are excluded."""

    verdict: Verdict
    reason: Reason
    live_epoch: int
    status: Status | None
    committed_epoch: int | None
    committed_by: CommittedBy | None
    committed_outcome: Outcome | None
    unsettled: bool
    """Whether an orphaned effect still awaits its undo."""
    orphaned_effect: bool
    dispatched: Action | None
    dispatched_epoch: int | None


class LoggedEnd(NamedTuple):
    """The final state of a call, logged or computed."""

    status: Status
    live_epoch: int
    committed_epoch: int | None
    committed_by: CommittedBy | None
    committed_outcome: Outcome | None
    unsettled: bool


class Differing(NamedTuple):
    """An event that is decided differently. `computed` is None if it was dropped."""

    seq: int
    """The seq of the decision in the log."""
    position: Position
    event: EventType
    epoch: int | None
    said: Outcome | Cause | None
    """The outcome of a result or undo, or the cause of a timeout."""
    logged: Judgement
    computed: Judgement | None


@dataclass
class CallDifference:
    """A call with different decisions."""

    partition: int
    call_id: str
    first_seq: int
    count: int = 0
    differing: list[Differing] = field(default_factory=list)
    """The first MAX_DIFFERENCES_PER_CALL of its `count` differences."""
    logged_end: LoggedEnd | None = None
    computed_end: LoggedEnd | None = None
    """None if the call has no record."""

    @property
    def ends_otherwise(self) -> bool:
        """Whether the change affects how the call ends."""
        return self.logged_end != self.computed_end


Totals = Counter[str]
"""Counts of each verdict, `DISPATCH CALL`, `DISPATCH COMPENSATE`, `orphaned effects` and `double compensations`."""


@dataclass
class WhatIf:
    """The differences that a change would make."""

    prefix: str
    change: Change
    partitions: tuple[int, ...]
    lacks: list[str] = field(default_factory=list)
    """Descriptions of the data that is missing from the log."""
    decisions: int = 0
    """The number of decisions replayed."""
    calls: int = 0
    """The number of calls replayed, including reuses of a call_id and calls cancelled before they opened."""
    not_folded: int = 0
    """The number of calls that could not be replayed."""
    differing: list[CallDifference] = field(default_factory=list)
    """Ordered by first difference."""
    logged: Totals = field(default_factory=Counter)
    computed: Totals = field(default_factory=Counter)

    @property
    def differing_decisions(self) -> int:
        """The number of different decisions of all calls."""
        return sum(call.count for call in self.differing)

    def to_json(self) -> dict[str, Any]:
        """The whole comparison of the logged and the computed decisions, as JSON data."""
        names = sorted({*self.logged, *self.computed})
        return {
            "type": "what_if",
            "prefix": self.prefix,
            "change": self.change.words(),
            "partitions": list(self.partitions),
            "lacks": self.lacks,
            "limit": CAVEAT,
            "decisions": self.decisions,
            "calls": self.calls,
            "calls_not_folded": self.not_folded,
            "differing_decisions": self.differing_decisions,
            "differing_calls": len(self.differing),
            "differing_ends": sum(call.ends_otherwise for call in self.differing),
            "totals": {name: {"logged": self.logged[name], "computed": self.computed[name]} for name in names},
            "calls_that_differ": [_call_to_json(call) for call in self.differing],
        }


def _call_to_json(call: CallDifference) -> dict[str, Any]:
    return {
        "partition": call.partition,
        "call_id": call.call_id,
        "differing_decisions": call.count,
        "decisions": [
            {
                "seq": diff.seq,
                "input": diff.position._asdict(),
                "event": diff.event,
                "epoch": diff.epoch,
                "said": diff.said,
                "logged": diff.logged._asdict(),
                "computed": None if diff.computed is None else diff.computed._asdict(),
            }
            for diff in call.differing
        ],
        "logged_end": None if call.logged_end is None else call.logged_end._asdict(),
        "computed_end": None if call.computed_end is None else call.computed_end._asdict(),
    }
