"""Replays a log with one hypothetical change, and reports which decisions would differ.

For example: what if this result had arrived before that timeout? Each event is decided twice, in a *baseline* replay
that must reproduce the log, and in a *modified* replay with the change. Results call the two sides `logged` and
`computed`. Both use the log's stream time. Calls with a deleted input, or that opened before the first available
decision, are counted and skipped.

Memory use is twice the processor's state, plus the calls that differ.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, replace
from itertools import chain
from typing import Any, NamedTuple

from epochfence.audit.archive import Archive, lacking, read_decisions
from epochfence.audit.erasure import is_marked
from epochfence.audit.verify_findings import first_difference
from epochfence.errors import LogError, UsageError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import MAX_MAX_EPOCHS, MIN_MAX_EPOCHS, Input, ToolCall
from epochfence.protocol.ledgers import is_about_ledger
from epochfence.protocol.partition import Partition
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
from epochfence.replay.walk import FoldInput, Inputs, InputSearch, Walk, unknown_schema
from epochfence.wire.codec import event_decoders
from epochfence.wire.routing import partition_of

# ---- the change -------------------------------------------------------------------------------------------------


LIMIT = (
    "This decides the same events again. After other decisions, tools and planners would have sent other events, and "
    "these are not in the log."
)
_BEFORE = "=before:"


class Position(NamedTuple):
    """The location of a record in an input topic."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}:{self.partition}:{self.offset}"


class Move(NamedTuple):
    """Reorders the record at `what` so that it is decided immediately before the record at `before`."""

    what: Position
    before: Position


@dataclass(frozen=True, slots=True)
class Change:
    """A hypothetical change: override a setting, drop records (`without`), or reorder one (`move`).

    Set exactly one field. `call_id` may be set in addition, to limit the change to one call.
    """

    policy: Policy | None = None
    orphans: Orphans | None = None
    max_epochs: int | None = None
    retention_ms: int | None = None
    without: tuple[Position, ...] = ()
    move: Move | None = None
    call_id: str | None = None

    def checked(self) -> "Change":
        """Return self, or raise UsageError unless exactly one valid change is set."""
        given = (self.policy, self.orphans, self.max_epochs, self.retention_ms, self.without or None, self.move)
        if sum(value is not None for value in given) != 1:
            raise UsageError("a what-if makes exactly one change, so that every difference comes from it")
        if self.max_epochs is not None and not MIN_MAX_EPOCHS <= self.max_epochs <= MAX_MAX_EPOCHS:
            raise UsageError(f"max_epochs is from {MIN_MAX_EPOCHS} to {MAX_MAX_EPOCHS}, not {self.max_epochs}")
        if self.retention_ms is not None and self.retention_ms < 1:
            raise UsageError(f"retention_ms is 1 or more, not {self.retention_ms}")
        if self.move is not None:
            if self.move.what == self.move.before:
                raise UsageError(f"{self.move.what} cannot be moved before itself")
            if self.move.what.partition != self.move.before.partition:
                raise UsageError("an event cannot be moved to another partition, because its key gives the partition")
        return self

    @property
    def positions(self) -> tuple[Position, ...]:
        """The records that the change refers to."""
        return (*self.without, *(self.move or ()))

    def of_parameters(self, parameters: Parameters) -> Parameters:
        """Apply the change to the processor's parameters."""
        if self.retention_ms is None:
            return parameters
        return parameters._replace(retention_ms=self.retention_ms)

    def of_call(self, event: ToolCall, offset: int, record: CallRecord | None) -> ToolCall:
        """Apply the change to a ToolCall. `record` is the call's current state, if it exists.

        The REPLAY policy requires an idempotency key, so a call without one gets the default key of its dispatch.
        """
        if self.policy is not None:
            key = event.idempotency_key
            if self.policy is Policy.REPLAY and not key:
                known = None if record is None else record.incarnation
                key = f"{event.call_id}@{offset if known is None else known}"
            event = replace(event, policy=self.policy, idempotency_key=key)
        if self.orphans is not None:
            event = replace(event, orphans=self.orphans)
        if self.max_epochs is None:
            return event
        return replace(event, max_epochs=self.max_epochs)

    def words(self) -> str:
        """Describe the change for users."""
        which = "every call" if self.call_id is None else "the call"
        if self.policy is not None:
            return f"the policy of {which} is {self.policy}"
        if self.orphans is not None:
            return f"orphans of {which} is {self.orphans}"
        if self.max_epochs is not None:
            return f"max_epochs of {which} is {self.max_epochs}"
        if self.retention_ms is not None:
            return f"retention_ms is {self.retention_ms}"
        if self.move is not None:
            return f"{self.move.what} is decided right before {self.move.before}"
        return f"without {', '.join(map(str, self.without))}"


def parse_position(text: str, archive: Archive) -> Position:
    """Parse `TOPIC:PARTITION:OFFSET`. The topic's prefix is optional.

    Raises UsageError if the text is malformed, or does not name an input partition of the log.
    """
    topic, *numbers = text.split(":")
    if len(numbers) != 2 or not all(number.isascii() and number.isdecimal() for number in numbers):
        raise UsageError(f"{text!r} is no TOPIC:PARTITION:OFFSET, as in results:0:17")
    partition, offset = (int(number[:20]) for number in numbers)
    topics = archive.facts.input_topics
    if topic not in topics:
        topic = archive.prefix + topic
    if topic not in topics:
        raise UsageError(f"{text!r} names no input topic: they are {', '.join(topics)}")
    if partition not in archive.partitions:
        there = ", ".join(map(str, archive.partitions))
        raise UsageError(f"{text!r} names a partition that does not exist: there are {there}")
    return Position(topic, partition, offset)


def parse_move(text: str, archive: Archive) -> Move:
    """Parse `POSITION=before:POSITION`. Raises UsageError if it is invalid."""
    what, there, before = text.partition(_BEFORE)
    if not there:
        raise UsageError(f"{text!r} is no move: write it as results:0:17=before:timeouts:0:3")
    return Move(parse_position(what, archive), parse_position(before, archive))


# ---- the comparison ---------------------------------------------------------------------------------------------


TOLD_OF_A_CALL = 20
"""Further differences are counted but not stored."""
_FIELDS = tuple(field.name for field in fields(Decision))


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
    orphaned_effect: bool
    dispatched: Action | None
    dispatched_epoch: int | None


class LoggedEnd(NamedTuple):
    """The final state of a call, in either replay."""

    status: Status
    live_epoch: int
    committed_epoch: int | None
    committed_by: CommittedBy | None
    committed_outcome: Outcome | None
    unsettled: bool


class Differing(NamedTuple):
    """An event that is decided differently. `said` is its outcome or cause. `computed` is None if it was dropped."""

    seq: int
    """The seq of the decision in the log."""
    position: Position
    event: EventType
    epoch: int | None
    said: Outcome | Cause | None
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
        """Whether the final state differs."""
        return self.logged_end != self.computed_end


Totals = Counter[str]
"""Counts of each verdict, and of `DISPATCH CALL`, `DISPATCH COMPENSATE`, `orphaned effects` and `double
compensations`."""


@dataclass
class WhatIf:
    """The differences that a change would make."""

    prefix: str
    change: Change
    partitions: tuple[int, ...]
    lacks: list[str] = field(default_factory=list)
    """Descriptions of any data missing from the log."""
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
            "limit": LIMIT,
            "decisions": self.decisions,
            "calls": self.calls,
            "calls_not_folded": self.not_folded,
            "differing_decisions": self.differing_decisions,
            "differing_calls": len(self.differing),
            "differing_ends": sum(call.ends_otherwise for call in self.differing),
            "totals": {name: {"logged": self.logged[name], "computed": self.computed[name]} for name in names},
            "calls_that_differ": [_call_json(call) for call in self.differing],
        }


def _call_json(call: CallDifference) -> dict[str, Any]:
    return {
        "partition": call.partition,
        "call_id": call.call_id,
        "differing_decisions": call.count,
        "decisions": [
            {
                "seq": differing.seq,
                "input": differing.position._asdict(),
                "event": differing.event,
                "epoch": differing.epoch,
                "said": differing.said,
                "logged": differing.logged._asdict(),
                "computed": None if differing.computed is None else differing.computed._asdict(),
            }
            for differing in call.differing
        ],
        "logged_end": None if call.logged_end is None else call.logged_end._asdict(),
        "computed_end": None if call.computed_end is None else call.computed_end._asdict(),
    }


def what_if(archive: Archive, change: Change) -> WhatIf:
    """Replay the partitions that `change` affects, and return the differences.

    Raises UsageError if the change is invalid or refers to an undecided record, LogError if the baseline replay does
    not reproduce the log, and ClusterError if the cluster is unreachable.
    """
    change.checked()
    concerned = {position.partition for position in change.positions}
    if change.call_id is not None:
        concerned.add(partition_of(change.call_id.encode(), archive.facts.partition_count))
    numbers = tuple(sorted(concerned or archive.partitions))
    result = WhatIf(archive.prefix, change, numbers, lacking(archive, numbers))
    for number in result.partitions:
        _PartitionComparison(archive, number, change, result).run()
    result.differing.sort(key=lambda call: (call.first_seq, call.partition))
    return result


class _LoggedTransaction(NamedTuple):
    """The decisions of one transaction. `checkpoint` is None if it is incomplete."""

    decisions: list[Decision]
    checkpoint: Checkpoint | None


def _transactions(archive: Archive, number: int) -> Iterator[_LoggedTransaction]:
    decisions: list[Decision] = []
    for read in read_decisions(archive, number):
        decision = read.decision
        checkpoint = read.decision.checkpoint
        # Clear the fields that a replay does not set, so that decisions can be compared with ==.
        decision.decided_at_ms = 0
        decision.checkpoint = None
        decisions.append(decision)
        if checkpoint is not None:
            yield _LoggedTransaction(decisions, checkpoint)
            decisions = []
    if decisions:
        yield _LoggedTransaction(decisions, None)


def _begun_after(checkpoint: Checkpoint) -> Partition:
    parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
    return Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)


class _PartitionComparison:
    """Runs the baseline and modified replays of one partition in lockstep."""

    def __init__(self, archive: Archive, number: int, change: Change, found: WhatIf) -> None:
        self._number = number
        self._change = change
        self._found = found
        self._archive = archive
        self._facts = archive.facts
        self._logged = Partition(Parameters())
        self._computed = Partition(Parameters())
        self._differing: dict[str, CallDifference] = {}
        self._not_folded: set[str] = set()
        self._lost: set[str] = set()
        """Removed from both replays at the end of the current transaction."""
        self._began_late = False
        self._unseen = {position for position in change.positions if position.partition == number}
        self._waiting: tuple[Decision, FoldInput] | None = None
        """An event that was moved later, held until the replay reaches its new position."""
        self._early: Decision | None = None
        """The decision on an event that was moved earlier, held until the replay reaches its original position."""

    def run(self) -> None:
        transactions = _transactions(self._archive, self._number)
        first = next(transactions, None)
        history = self._archive.partition(self._number)
        topics = self._facts.input_topics
        inputs = Inputs(history, topics, [history.bounds(topic) for topic in topics])
        self._walk = Walk(self._number, self._facts, inputs, event_decoders(self._archive.lookup))
        begins_after = self._archive.partitions[self._number].begins_after
        if begins_after is None and first is not None and first.decisions[0].seq > 1:
            # The log is truncated. Skip the first transaction, whose inputs and parameters are only partly known.
            begins_after = first.checkpoint
            first = next(transactions, None)
        if begins_after is not None:
            self._began_late = True
            self._logged = _begun_after(begins_after)
            self._computed = _begun_after(begins_after)
            self._computed.parameters = self._change.of_parameters(self._computed.parameters)
            inputs.begin_at([position.next_offset for position in begins_after.inputs])
        if first is not None:
            for transaction in chain((first,), transactions):
                self._transaction(transaction)
        if self._unseen:
            raise UsageError(
                f"no decision answers {', '.join(map(str, sorted(self._unseen)))}: there is no such record"
            )
        self._found.differing += self._differing.values()
        self._found.not_folded += len(self._not_folded)

    def _transaction(self, transaction: _LoggedTransaction) -> None:
        checkpoint = transaction.checkpoint
        if checkpoint is None:
            for decision in transaction.decisions:
                self._one(decision)
            return
        in_force = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        changed = self._change.of_parameters(in_force)
        # A checkpoint's parameters apply from the next transaction on, except in the very first one.
        if self._logged.seq == 0:
            self._logged.parameters = in_force
            self._computed.parameters = changed
        for decision in transaction.decisions:
            self._one(decision)
        for partition, parameters in ((self._logged, in_force), (self._computed, changed)):
            partition.stream_time_ms = checkpoint.stream_time_ms
            partition.end_transaction(checkpoint.stream_time_ms, parameters)
            partition.commit()
            for call_id in self._lost:
                partition.calls.pop(call_id, None)
        self._lost = set()

    def _answer(self, decision: Decision) -> FoldInput | None:
        """Return the decision's input, or None if it was deleted or erased, or its schema is no longer available."""
        if decision.reason is Reason.REPAIRED:
            # A repair skips deleted records and has no event.
            return None
        place, answered, _ = self._walk.answer(decision)
        if place is InputSearch.NOWHERE:
            # The input may have been written after the end offsets were fetched.
            self._walk.inputs.extend()
            place, answered, _ = self._walk.answer(decision)
        if answered is None and place is not InputSearch.DELETED:
            raise self._contradiction(decision, "it answers a record that does not exist")
        if is_marked(decision):
            return None
        if answered is None or answered.event is not None or decision.reason is Reason.UNDECODABLE:
            return answered
        if unknown_schema(answered.record.value, self._archive.lookup) is not None:
            return None
        return answered

    def _one(self, decision: Decision) -> None:
        answered = self._answer(decision)
        change = self._change
        at = decision.input
        if not self._admit(decision, answered):
            self._unseen.discard(Position(at.topic, at.partition, at.offset))
            return
        assert answered is not None
        position = Position(at.topic, at.partition, at.offset)
        if change.move is not None and position == change.move.before:
            self._move_here(change.move.what)
        self._unseen.discard(position)
        self._fold_logged(decision, answered)
        if position in change.without:
            self._compare(decision, None)
        elif change.move is not None and position == change.move.what:
            if self._early is None:
                self._waiting = (decision, answered)
            else:
                self._compare(decision, self._early)
        else:
            self._compare(decision, self._decide(answered, decision))

    def _admit(self, decision: Decision, answered: FoldInput | None) -> bool:
        """Return whether to replay this event. Calls that cannot be replayed are recorded as skipped."""
        call_id = decision.call_id
        change = self._change
        if is_about_ledger(decision) or change.call_id not in (None, call_id):
            return False
        if answered is None and not decision.call_seq:
            return False  # it concerns no call
        if answered is None:
            self._lost.add(call_id)
        elif call_id in self._lost:
            pass
        elif decision.call_seq < 2 or call_id in self._logged.calls:
            return True
        elif not self._began_late and call_id not in self._not_folded:
            raise self._contradiction(decision, f"call_seq {decision.call_seq} of a call that never opened")
        self._not_folded.add(call_id)
        return False

    def _fold_logged(self, decision: Decision, answered: FoldInput) -> None:
        """Replay the event unchanged. Raises LogError if the result differs from the logged decision."""
        self._logged.seq = decision.seq - 1
        again = answered.fold_again(self._logged, decision)
        if again != decision:
            differing = first_difference(_FIELDS, decision, again)
            raise self._contradiction(
                decision,
                f"{differing.field}: the log says {differing.logged}, the fold {differing.computed}, so the "
                "change cannot be calculated",
            )
        self._found.decisions += 1
        self._found.calls += decision.call_seq == 1
        _count(self._found.logged, decision)

    def _decide(self, answered: FoldInput, logged: Decision | None) -> Decision:
        """Replay the event with the change. `logged` is None for an event moved ahead of its logged decision."""
        event = answered.event
        record = answered.record
        event_id = "" if event is None else event.event_id
        topic = self._facts.input_topics[answered.number]
        at = Input(topic, self._number, record.offset, record.timestamp_ms, event_id)
        if isinstance(event, ToolCall):
            event = self._change.of_call(event, record.offset, self._computed.calls.get(event.call_id))
        asked = event, record.key, answered.call_id, answered.in_its_partition, at
        decision = self._computed.decide(*asked) if logged is None else self._computed.decide_again(logged, *asked)
        _count(self._found.computed, decision)
        return decision

    def _move_here(self, what: Position) -> None:
        """Decide the moved event at its new position, reading ahead if it has not been seen yet."""
        if self._waiting is not None:
            decision, answered = self._waiting
            self._waiting = None
            self._compare(decision, self._decide(answered, decision))
        elif what in self._unseen:
            early = self._walk.look_up(what.topic, what.offset)
            if early is None:
                raise UsageError(f"there is no record at {what}")
            self._early = self._decide(early, None)

    def _compare(self, logged: Decision, computed: Decision | None) -> None:
        ours = _judgement(logged)
        theirs = None
        if computed is not None:
            theirs = _judgement(computed)
        call = self._differing.get(logged.call_id)
        if ours != theirs:
            if call is None:
                call = self._differing[logged.call_id] = CallDifference(self._number, logged.call_id, logged.seq)
            call.count += 1
            if len(call.differing) < TOLD_OF_A_CALL:
                call.differing.append(_differing(logged, ours, theirs))
        if call is not None:
            call.logged_end = _end(self._logged.calls.get(logged.call_id))
            call.computed_end = _end(self._computed.calls.get(logged.call_id))

    def _contradiction(self, decision: Decision, why: str) -> LogError:
        at = decision.input
        return LogError(
            f"{self._facts.decisions_topic}[{self._number}] seq {decision.seq} (input {at.topic}@{at.offset}, call "
            f"{decision.call_id!r}): {why}. `epochfence audit verify` shows more"
        )


def _differing(logged: Decision, ours: Judgement, theirs: Judgement | None) -> Differing:
    position = Position(logged.input.topic, logged.input.partition, logged.input.offset)
    return Differing(logged.seq, position, logged.event, logged.epoch, logged.outcome or logged.cause, ours, theirs)


def _judgement(decision: Decision) -> Judgement:
    dispatch = decision.dispatch
    return Judgement(
        decision.verdict,
        decision.reason,
        decision.live_epoch,
        decision.status,
        decision.committed_epoch,
        decision.committed_by,
        decision.committed_outcome,
        decision.unsettled,
        decision.orphaned_effect,
        None if dispatch is None else dispatch.action,
        None if dispatch is None else dispatch.epoch,
    )


def _end(record: CallRecord | None) -> LoggedEnd | None:
    if record is None:
        return None
    return LoggedEnd(
        record.status,
        record.live_epoch,
        record.committed_epoch,
        record.committed_by,
        record.committed_outcome,
        record.unsettled,
    )


def _count(totals: Totals, decision: Decision) -> None:
    totals[str(decision.verdict)] += 1
    if decision.dispatch is not None:
        totals[f"DISPATCH {decision.dispatch.action}"] += 1
    if decision.orphaned_effect:
        totals["orphaned effects"] += 1
    if decision.reason is Reason.DOUBLE_COMPENSATION:
        totals["double compensations"] += 1
