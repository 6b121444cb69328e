"""The processor's output records: one `Decision` per input event, with the verdict and the call's new state.

Each attempt to run a tool or its undo has a number, its *epoch*, that exposes late results. For a slow booking:

    ToolCall           opens the call, with a `Dispatch` that runs the tool in epoch 1
    Timeout, epoch 1   starts epoch 2, with a `Dispatch` that runs the undo (the *compensation*)
    Result, epoch 1    is rejected as stale

The last decision of a Kafka transaction carries a `Checkpoint`. The classes mirror schemas/decision.avsc and
checkpoint.avsc, which document every field. Constructors are written by hand so that mypyc compiles them.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from epochfence.protocol.events import BY_HAND_EPOCH_PREFIX, Compensation, Event, Input, Result, Timeout, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.values import reduce_dataclass
from epochfence.protocol.vocabulary import (
    KEEPING_RULES_VERSION,
    RULES_VERSION,
    Action,
    Cause,
    CommittedBy,
    EventType,
    Outcome,
    Reason,
    Status,
    Verdict,
)


@dataclass(slots=True, init=False)
class Dispatch:
    """An instruction to run a tool or its compensation. Act on it only after its transaction has committed.

    `(incarnation, epoch)` is the fencing token, which the response must repeat. `evidence` is the payload of a rejected
    or UNKNOWN result, such as a booking id, which helps to find the effect to undo.
    """

    action: Action
    tool: str
    arguments: bytes | None
    epoch: int
    incarnation: int  # the offset of the ToolCall, which tells apart reuses of a call_id
    runner: str | None
    idempotency_key: str
    call_idempotency_key: str | None  # for a compensation, the key that the tool was given
    evidence: bytes | None
    timeout_ms: int
    attempt: int

    def __init__(
        self,
        action: Action,
        tool: str,
        arguments: bytes | None,
        epoch: int,
        incarnation: int,
        runner: str | None,
        idempotency_key: str,
        call_idempotency_key: str | None,
        evidence: bytes | None,
        timeout_ms: int,
        attempt: int,
    ) -> None:
        self.action = action
        self.tool = tool
        self.arguments = arguments
        self.epoch = epoch
        self.incarnation = incarnation
        self.runner = runner
        self.idempotency_key = idempotency_key
        self.call_idempotency_key = call_idempotency_key
        self.evidence = evidence
        self.timeout_ms = timeout_ms
        self.attempt = attempt

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


class InputPosition(NamedTuple):
    """Progress in an input topic. `next_offset` is the first record not yet decided."""

    topic: str
    topic_id: str
    next_offset: int


class Chain(NamedTuple):
    """Two running SHA-256 hashes for tamper detection: one over the decisions, one over their inputs."""

    decisions: bytes
    inputs: bytes


_RULES_VERSION_SEPARATOR: Final = " under rules "


def versioned_topic_id(topic_id: str, rules_version: int) -> str:
    """Return the id of the `decisions` topic as stored in a checkpoint, with the rules version appended.

    A 0.1.0 processor must not continue a log with newer rules. It ignores `rules_version`, but refuses a changed id.
    """
    return topic_id if rules_version == 1 else f"{topic_id}{_RULES_VERSION_SEPARATOR}{rules_version}"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A partition's state at the end of a transaction. `continues` is the previous checkpoint's `chain.decisions`."""

    seq: int
    inputs: tuple[InputPosition, ...]
    decisions_topic_id: str
    partition_count: int
    stream_time_ms: int  # the clock by which calls expire, advanced by the inputs' timestamps
    retention_ms: int
    max_body_bytes: int
    chain: Chain
    continues: bytes | None = None

    @property
    def rules_version(self) -> int:
        """The rules under which the transaction was decided."""
        return int(self.decisions_topic_id.partition(_RULES_VERSION_SEPARATOR)[2] or 1)

    def topic_ids(self, decisions_topic: str) -> dict[str, str]:
        """Return the ids of the input topics and the decisions topic, by name."""
        ids = {position.topic: position.topic_id for position in self.inputs}
        return {**ids, decisions_topic: self.decisions_topic_id.partition(_RULES_VERSION_SEPARATOR)[0]}


@dataclass(slots=True, init=False)
class Decision:
    """The processor's verdict on one input record, and the state of the call afterwards.

    `seq` numbers the partition's decisions and `call_seq` the call's. A call is *committed* once its result or its undo
    is accepted. `orphaned_effect` means that this event is a rejected result that may have had an effect, and
    `unsettled` that such an effect awaits its undo. Only `decided_at_ms` and `checkpoint` are set after construction.
    """

    seq: int
    call_id: str
    call_seq: int
    verdict: Verdict
    reason: Reason
    event: EventType  # this and the next four fields repeat the event
    epoch: int | None
    outcome: Outcome | None
    cause: Cause | None
    execution_id: str | None
    input: Input
    incarnation: int | None  # the fields from here to `unsettled` are the call's state
    live_epoch: int  # the call's current epoch
    status: Status | None  # None if the decision involves no call record
    committed_epoch: int | None
    committed_by: CommittedBy | None
    committed_outcome: Outcome | None
    commit_seq: int | None
    unsettled: bool
    orphaned_effect: bool
    payload: bytes | None
    dispatch: Dispatch | None
    rules_version: int
    tool: str | None = None
    decided_at_ms: int = 0
    checkpoint: Checkpoint | None = None
    # The call's state too. The schema has these two after `tool`, but pickles hold the fields by position.
    kept: bool = False  # `CallRecord.is_kept`
    reported: bool = False  # `CallRecord.has_reported_effect`

    def __init__(
        self,
        seq: int,
        call_id: str,
        call_seq: int,
        verdict: Verdict,
        reason: Reason,
        event: EventType,
        epoch: int | None,
        outcome: Outcome | None,
        cause: Cause | None,
        execution_id: str | None,
        input: Input,
        incarnation: int | None,
        live_epoch: int,
        status: Status | None,
        committed_epoch: int | None,
        committed_by: CommittedBy | None,
        committed_outcome: Outcome | None,
        commit_seq: int | None,
        unsettled: bool,
        orphaned_effect: bool,
        payload: bytes | None,
        dispatch: Dispatch | None,
        rules_version: int,
        tool: str | None = None,
        decided_at_ms: int = 0,
        checkpoint: Checkpoint | None = None,
        kept: bool = False,
        reported: bool = False,
    ) -> None:
        self.seq = seq
        self.call_id = call_id
        self.call_seq = call_seq
        self.verdict = verdict
        self.reason = reason
        self.event = event
        self.epoch = epoch
        self.outcome = outcome
        self.cause = cause
        self.execution_id = execution_id
        self.input = input
        self.incarnation = incarnation
        self.live_epoch = live_epoch
        self.status = status
        self.committed_epoch = committed_epoch
        self.committed_by = committed_by
        self.committed_outcome = committed_outcome
        self.commit_seq = commit_seq
        self.unsettled = unsettled
        self.orphaned_effect = orphaned_effect
        self.payload = payload
        self.dispatch = dispatch
        self.rules_version = rules_version
        self.tool = tool
        self.decided_at_ms = decided_at_ms
        self.checkpoint = checkpoint
        self.kept = kept
        self.reported = reported

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)

    def __setstate__(self, state: tuple[None, dict[str, object]]) -> None:
        """Only for the pickles of 0.3.0 and earlier, which hold the fields by name."""
        for name, value in ({"tool": None, "kept": False, "reported": False} | state[1]).items():
            setattr(self, name, value)

    @property
    def is_question(self) -> bool:
        """Whether the event is a state query: a Timeout that is meant to be rejected, as that reports the state too."""
        return (
            self.event is EventType.TIMEOUT
            and self.cause is Cause.OPERATOR
            and self.epoch == 1
            and (self.reason is Reason.WRONG_INCARNATION or self.reason is Reason.UNKNOWN_CALL)
        )

    @property
    def opens_call(self) -> bool:
        """Whether the event is the ToolCall that created the call. After a restore, its verdict may be ESCALATE."""
        return self.call_seq == 1 and self.event is EventType.TOOL_CALL

    @property
    def is_lost_outcome(self) -> bool:
        """Whether `import` escalates the call here, because it was open or undecided at the recovery point."""
        return self.verdict is Verdict.ESCALATE and self.reason is Reason.OUTCOME_UNKNOWN

    @property
    def starts_epoch_by_hand(self) -> bool:
        """Whether an operator gets an epoch for their own OK. Before rules version 4 it has a dispatch, to ignore."""
        is_granted = self.verdict is Verdict.FENCE and self.cause is Cause.OPERATOR
        return is_granted and self.input.event_id.startswith(BY_HAND_EPOCH_PREFIX)

    @property
    def reports_effect(self) -> bool:
        """Whether a late result for this committed call is left to an operator. Always false under rules version 1.

        That needs `Orphans.REPORT`. With `Orphans.COMPENSATE`, the call would be `unsettled` until it is undone again.
        A result with the wrong incarnation belongs to another call.
        """
        return (
            self.orphaned_effect
            and self.rules_version > 1
            and self.status is Status.COMMITTED
            and not self.unsettled
            and self.reason is not Reason.WRONG_INCARNATION
        )


EVENT_TYPES: Final = {
    ToolCall: EventType.TOOL_CALL,
    Timeout: EventType.TIMEOUT,
    Result: EventType.RESULT,
    Compensation: EventType.COMPENSATION,
}

EventFields = tuple[EventType, int | None, Outcome | None, Cause | None, str | None]
_NO_FIELDS: Final[EventFields] = (EventType.NONE, None, None, None, None)


def _extract_event_fields(event: Event) -> EventFields:
    """Return `(event type, epoch, outcome, cause, execution_id)`, with None for fields that the event lacks."""
    if type(event) is ToolCall:
        return EventType.TOOL_CALL, None, None, None, None
    if type(event) is Timeout:
        return EventType.TIMEOUT, event.epoch, None, event.cause, None
    event_type = EventType.RESULT if type(event) is Result else EventType.COMPENSATION
    return event_type, event.epoch, event.outcome, None, event.execution_id


def build_decision(
    record: CallRecord,
    event: Event,
    origin: Input,
    verdict: Verdict,
    reason: Reason,
    dispatch: Dispatch | None,
    orphaned_effect: bool,
    rules_version: int = RULES_VERSION,
) -> Decision:
    """Build the decision for an event, from the call's record after the event was applied."""
    event_type, epoch, outcome, cause, execution_id = _extract_event_fields(event)
    payload = event.payload if verdict is Verdict.COMMIT and type(event) is Result else None
    knows_keeping = rules_version >= KEEPING_RULES_VERSION
    return Decision(
        record.seq,
        record.call_id,
        record.call_seq,
        verdict,
        reason,
        event_type,
        epoch,
        outcome,
        cause,
        execution_id,
        origin,
        record.incarnation,
        record.live_epoch,
        record.status,
        record.committed_epoch,
        record.committed_by,
        record.committed_outcome,
        record.commit_seq,
        record.unsettled,
        orphaned_effect,
        payload,
        dispatch,
        rules_version,
        record.tool,
        0,
        None,
        knows_keeping and record.is_kept,
        knows_keeping and record.has_reported_effect,
    )


def build_stateless_rejection(
    event: Event | None,
    call_id: str,
    origin: Input,
    seq: int,
    reason: Reason,
    orphaned_effect: bool,
    rules_version: int = RULES_VERSION,
) -> Decision:
    """Reject an invalid event or one for an unknown call. `event` is None if the input could not be decoded."""
    event_type, epoch, outcome, cause, execution_id = _NO_FIELDS if event is None else _extract_event_fields(event)
    return Decision(
        seq=seq,
        call_id=call_id,
        call_seq=0,
        verdict=Verdict.REJECT,
        reason=reason,
        event=event_type,
        epoch=epoch,
        outcome=outcome,
        cause=cause,
        execution_id=execution_id,
        input=origin,
        incarnation=None,
        live_epoch=0,
        status=None,
        committed_epoch=None,
        committed_by=None,
        committed_outcome=None,
        commit_seq=None,
        unsettled=False,
        orphaned_effect=orphaned_effect,
        payload=None,
        dispatch=None,
        rules_version=rules_version,
    )
