"""Decisions, dispatches and checkpoints. They have the fields of schemas/decision.avsc and checkpoint.avsc."""

from dataclasses import dataclass
from typing import Final, NamedTuple

from mypy_extensions import mypyc_attr

from epochfence.protocol.events import Compensation, Event, Input, Result, Timeout, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.values import reduced
from epochfence.protocol.vocabulary import (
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


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class Dispatch:
    """A call or a compensation that a decision releases. Send it only after the decision is committed. (incarnation,
    epoch) is the fence token."""

    action: Action
    tool: str
    arguments: bytes | None
    epoch: int
    incarnation: int
    runner: str | None
    idempotency_key: str
    call_idempotency_key: str | None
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
        return reduced(self)


class InputPosition(NamedTuple):
    """How far an input topic is decided. `next_offset` is the first record without a decision."""

    topic: str
    topic_id: str
    next_offset: int


class Chain(NamedTuple):
    """Two running SHA-256 values of 32 bytes: one over the decisions, one over their inputs."""

    decisions: bytes
    inputs: bytes


_UNDER_RULES: Final = " under rules "


def stated_topic_id(topic_id: str, rules_version: int) -> str:
    """The id of `decisions` as a checkpoint states it.

    Processors of release 0.1.0 ignore `rules_version` and would continue under rules 1. But they compare this id and
    refuse a partition if it differs. So the id carries the version, and their message shows it.
    """
    return topic_id if rules_version == 1 else f"{topic_id}{_UNDER_RULES}{rules_version}"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state of a partition at the end of a transaction. Times are in ms, sizes in bytes."""

    seq: int
    inputs: tuple[InputPosition, ...]
    decisions_topic_id: str
    partition_count: int
    stream_time_ms: int
    retention_ms: int
    max_body_bytes: int
    chain: Chain
    continues: bytes | None = None

    def topic_ids(self, decisions_topic: str) -> dict[str, str]:
        """The topic ids of the inputs and of `decisions`, by topic name."""
        ids = {position.topic: position.topic_id for position in self.inputs}
        return {**ids, decisions_topic: self.decisions_topic_id.partition(_UNDER_RULES)[0]}


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class Decision:
    """The durable answer to one input record. After its creation only the last two fields change; they are for
    information."""

    seq: int
    call_id: str
    call_seq: int
    verdict: Verdict
    reason: Reason
    event: EventType
    epoch: int | None
    outcome: Outcome | None
    cause: Cause | None
    execution_id: str | None
    input: Input
    incarnation: int | None
    live_epoch: int
    status: Status | None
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

    def __reduce__(self) -> tuple[object, ...]:
        return reduced(self)

    @property
    def is_question(self) -> bool:
        """Whether the decision answers a question of `resume` or `resolve` about the state of a call.

        A question is an operator's Timeout of epoch 1 with an incarnation that no call has. It changes nothing.
        """
        return (
            self.event is EventType.TIMEOUT
            and self.cause is Cause.OPERATOR
            and self.epoch == 1
            and (self.reason is Reason.WRONG_INCARNATION or self.reason is Reason.UNKNOWN_CALL)
        )

    @property
    def reports_effect(self) -> bool:
        """Whether a late success was reported on a committed call with `orphans = REPORT`.

        The effect may still exist, or the compensation has undone it already. Rules 1 only set the flag.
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

Claims = tuple[EventType, int | None, Outcome | None, Cause | None, str | None]


def _claims(event: Event) -> Claims:
    """The fields (event, epoch, outcome, cause, execution_id) of an event. A field that the event does not have is
    None."""
    if type(event) is ToolCall:
        return EventType.TOOL_CALL, None, None, None, None
    if type(event) is Timeout:
        return EventType.TIMEOUT, event.epoch, None, event.cause, None
    return EVENT_TYPES[type(event)], event.epoch, event.outcome, None, event.execution_id


def about_record(
    after: CallRecord,
    event: Event,
    at: Input,
    verdict: Verdict,
    reason: Reason,
    dispatch: Dispatch | None,
    orphaned_effect: bool,
    rules_version: int = RULES_VERSION,
) -> Decision:
    """The decision about an event on a call record. It states the call after the event."""
    kind, epoch, outcome, cause, execution_id = _claims(event)
    payload = event.payload if verdict is Verdict.COMMIT and type(event) is Result else None
    return Decision(
        after.seq,
        after.call_id,
        after.call_seq,
        verdict,
        reason,
        kind,
        epoch,
        outcome,
        cause,
        execution_id,
        at,
        after.incarnation,
        after.live_epoch,
        after.status,
        after.committed_epoch,
        after.committed_by,
        after.committed_outcome,
        after.commit_seq,
        after.unsettled,
        orphaned_effect,
        payload,
        dispatch,
        rules_version,
        after.tool,
    )


_NO_CLAIMS: Final[Claims] = (EventType.NONE, None, None, None, None)


def about_no_record(
    event: Event | None,
    call_id: str,
    at: Input,
    seq: int,
    reason: Reason,
    orphaned_effect: bool,
    rules_version: int = RULES_VERSION,
) -> Decision:
    """A rejection that changes no call record: admission's, and rows 6 and 7. `event` is None if the bytes do not
    decode."""
    kind, epoch, outcome, cause, execution_id = _NO_CLAIMS if event is None else _claims(event)
    return Decision(
        seq,
        call_id,
        0,
        Verdict.REJECT,
        reason,
        kind,
        epoch,
        outcome,
        cause,
        execution_id,
        at,
        None,
        0,
        None,
        None,
        None,
        None,
        None,
        False,
        orphaned_effect,
        None,
        None,
        rules_version,
    )
