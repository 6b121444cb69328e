"""The processor's four input events. Their fields mirror schemas/*.avsc, which document them.

A `ToolCall` opens a call, and a `Result` reports what the tool did. A `Timeout` aborts the wait for that result, and a
`Compensation` reports on the undo. Responses carry a fencing token: `incarnation`, the offset of the opening ToolCall,
and `epoch`, a per-call counter.

Treat events as immutable. They are not frozen only because that triples the cost of creating one, and their
constructors are written by hand so that mypyc compiles them.
"""

from dataclasses import dataclass, field
from typing import Final, final

from epochfence.protocol.values import reduce_dataclass
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy

MAX_CALL_ID_BYTES: Final = 256
MAX_TIMEOUT_MS: Final = 30 * 24 * 3600 * 1000
MIN_MAX_EPOCHS: Final = 2
MAX_MAX_EPOCHS: Final = 100
MAX_LABELS: Final = 16
MAX_LABEL_NAME_BYTES: Final = 64
MAX_LABEL_BYTES: Final = 256
NO_INCARNATION: Final = -1  # incarnations are log offsets, so no call has this one

KEPT_EXECUTION_ID: Final = "kept"
"""The execution_id of an OK that keeps the effect instead of undoing it."""
BY_HAND_EPOCH_PREFIX: Final = "keeping/"
"""Begins the event_id of an operator's Timeout that only asks for an epoch in which to send an OK."""
UNDONE_BY_HAND_PREFIX: Final = "undone by hand/"
"""Begins the event_id of an operator's OK for an effect that is gone."""


@final
@dataclass(slots=True, init=False)
class Input:
    """The origin of an event: its position in the log, its broker timestamp and its id."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    event_id: str

    def __init__(self, topic: str, partition: int, offset: int, timestamp_ms: int, event_id: str) -> None:
        self.topic = topic
        self.partition = partition
        self.offset = offset
        self.timestamp_ms = timestamp_ms
        self.event_id = event_id

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


@final
@dataclass(slots=True, init=False)
class ToolCall:
    """A request to run a tool. Opens epoch 1."""

    event_id: str
    call_id: str
    tool: str
    arguments: bytes | None
    idempotency_key: str
    timeout_ms: int
    policy: Policy  # after a timeout: undo or retry
    orphans: Orphans  # after a late result that may have left an effect: undo or only report
    max_epochs: int
    runner: str  # the program that may run the tool
    source: str
    occurred_at_ms: int
    labels: dict[str, str] = field(default_factory=dict)

    def __init__(
        self,
        event_id: str,
        call_id: str,
        tool: str,
        arguments: bytes | None,
        idempotency_key: str,
        timeout_ms: int,
        policy: Policy,
        orphans: Orphans,
        max_epochs: int,
        runner: str,
        source: str,
        occurred_at_ms: int,
        labels: dict[str, str] | None = None,
    ) -> None:
        self.event_id = event_id
        self.call_id = call_id
        self.tool = tool
        self.arguments = arguments
        self.idempotency_key = idempotency_key
        self.timeout_ms = timeout_ms
        self.policy = policy
        self.orphans = orphans
        self.max_epochs = max_epochs
        self.runner = runner
        self.source = source
        self.occurred_at_ms = occurred_at_ms
        self.labels = {} if labels is None else labels

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


@final
@dataclass(slots=True, init=False)
class Timeout:
    """A request to end `epoch`. The event is malformed if `epoch` is None."""

    event_id: str
    call_id: str
    epoch: int | None
    incarnation: int | None
    cause: Cause
    source: str
    occurred_at_ms: int

    def __init__(
        self,
        event_id: str,
        call_id: str,
        epoch: int | None,
        incarnation: int | None,
        cause: Cause,
        source: str,
        occurred_at_ms: int,
    ) -> None:
        self.event_id = event_id
        self.call_id = call_id
        self.epoch = epoch
        self.incarnation = incarnation
        self.cause = cause
        self.source = source
        self.occurred_at_ms = occurred_at_ms

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


@final
@dataclass(slots=True, init=False)
class Result:
    """The outcome of running a tool, in response to a CALL dispatch."""

    event_id: str
    call_id: str
    epoch: int | None
    incarnation: int
    execution_id: str
    outcome: Outcome
    payload: bytes | None
    source: str
    occurred_at_ms: int

    def __init__(
        self,
        event_id: str,
        call_id: str,
        epoch: int | None,
        incarnation: int,
        execution_id: str,
        outcome: Outcome,
        payload: bytes | None,
        source: str,
        occurred_at_ms: int,
    ) -> None:
        self.event_id = event_id
        self.call_id = call_id
        self.epoch = epoch
        self.incarnation = incarnation
        self.execution_id = execution_id
        self.outcome = outcome
        self.payload = payload
        self.source = source
        self.occurred_at_ms = occurred_at_ms

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


@final
@dataclass(slots=True, init=False)
class Compensation:
    """The outcome of running an undo, in response to a COMPENSATE dispatch."""

    event_id: str
    call_id: str
    epoch: int | None
    incarnation: int
    execution_id: str
    outcome: Outcome
    payload: bytes | None
    source: str
    occurred_at_ms: int

    def __init__(
        self,
        event_id: str,
        call_id: str,
        epoch: int | None,
        incarnation: int,
        execution_id: str,
        outcome: Outcome,
        payload: bytes | None,
        source: str,
        occurred_at_ms: int,
    ) -> None:
        self.event_id = event_id
        self.call_id = call_id
        self.epoch = epoch
        self.incarnation = incarnation
        self.execution_id = execution_id
        self.outcome = outcome
        self.payload = payload
        self.source = source
        self.occurred_at_ms = occurred_at_ms

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


Event = ToolCall | Timeout | Result | Compensation


def build_state_query_event(event_id: str, call_id: str, source: str, now_ms: int) -> Timeout:
    """Build an event that is certain to be rejected, because every decision reports the state of its call.

    Real incarnations are log offsets, so this gets WRONG_INCARNATION or UNKNOWN_CALL and changes nothing.
    `Decision.is_question` recognises the response.
    """
    return Timeout(event_id, call_id, 1, NO_INCARNATION, Cause.OPERATOR, source, now_ms)
