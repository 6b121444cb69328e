"""The processor's state for one call. It mirrors schemas/call_record.avsc, which documents every field.

Each attempt to run the tool or its undo (compensation) has a number, its *epoch*. Only responses for the newest, live
epoch are accepted. For a booking that succeeds too late:

1. Epoch 1 runs the tool (INFLIGHT) and times out.
2. Epoch 2 runs the undo, which finds nothing. Its OK becomes the call's final outcome (COMMITTED).
3. The booking's result arrives and is rejected. Such a result, which may have left an effect, is an *orphan*.
4. The call's policy for orphans decides what follows:
   - COMPENSATE: the call is `unsettled` until another undo, the *cleanup*, succeeds in epoch 3, its `settled_epoch`.
   - REPORT: the effect is reported to an operator (`has_reported_effect`).

If the undo in step 2 keeps failing until `max_epochs`, the call is ESCALATED to an operator instead.

The state machine (fold.py) modifies a copy of the record, so aborting a transaction only needs the old reference.
"""

from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, NamedTuple

from epochfence.protocol.events import KEPT_EXECUTION_ID, Event, Input, Result, ToolCall
from epochfence.protocol.values import reduce_dataclass
from epochfence.protocol.vocabulary import CommittedBy, Kind, Orphans, Outcome, Policy, Status

MAX_REMEMBERED_ORPHANS: Final = 32
_SHA256: Final[Any] = sha256
"""mypyc looks up an imported name on every call, but not a Final constant."""
KEPT_DIGEST: Final = sha256(KEPT_EXECUTION_ID.encode()).digest()


class RememberedOrphan(NamedTuple):
    """Recognizes a redelivered orphan by the SHA-256 of its execution_id."""

    execution_digest: bytes
    outcome: Outcome


@dataclass(slots=True, init=False)
class CallRecord:
    """The current state of one call. The constructor is written by hand so that mypyc compiles it."""

    call_id: str
    incarnation: int | None  # the offset of its ToolCall, or None if it was cancelled before that
    seq: int  # the number of its latest decision within the partition
    call_seq: int  # the same within the call
    opened_at_ms: int
    live_epoch: int
    live_since_ms: int
    kind: Kind  # whether the live epoch runs the tool or a compensation
    status: Status

    # The final outcome.
    committed_epoch: int | None
    committed_by: CommittedBy | None  # the tool's result, or a compensation
    committed_outcome: Outcome | None
    commit_seq: int | None
    content_digest: bytes | None  # of the committed payload

    # From the ToolCall.
    call_digest: bytes | None
    tool: str
    arguments: bytes | None
    idempotency_key: str
    policy: Policy  # after a timeout: undo or retry
    orphans: Orphans  # after an orphan: undo or only report
    timeout_ms: int
    max_epochs: int
    runner: str  # the program that may run the tool

    # Orphans.
    suspected: bool
    """An effect is suspected even if the tool's retry fails, because an orphan arrived while the call was INFLIGHT."""
    evidence: bytes | None
    """The newest evidence of an effect: a result payload, such as a booking id. It is passed to the undo."""
    unsettled: bool  # an orphan's automatic undo has not succeeded yet
    orphan_epoch: int | None  # the live epoch when the newest orphan arrived
    remembered_orphans: tuple[RememberedOrphan, ...]

    # Compensations, and their idempotency key (`compensation_key`).
    key_number: int  # how many keys have been used
    key_first_epoch: int | None  # the first epoch that used the current key
    first_ok_execution: bytes | None  # the hashed execution_id of the first successful undo under the current key
    settled_epoch: int | None  # the epoch of the newest successful cleanup
    calls_sent: int
    compensations_sent: int
    closed_at_ms: int | None

    def __init__(
        self,
        call_id: str,
        incarnation: int | None,
        seq: int,
        call_seq: int,
        opened_at_ms: int,
        live_epoch: int,
        live_since_ms: int,
        kind: Kind,
        status: Status,
        committed_epoch: int | None,
        committed_by: CommittedBy | None,
        committed_outcome: Outcome | None,
        commit_seq: int | None,
        content_digest: bytes | None,
        call_digest: bytes | None,
        tool: str,
        arguments: bytes | None,
        idempotency_key: str,
        policy: Policy,
        orphans: Orphans,
        timeout_ms: int,
        max_epochs: int,
        runner: str,
        suspected: bool,
        evidence: bytes | None,
        unsettled: bool,
        orphan_epoch: int | None,
        remembered_orphans: tuple[RememberedOrphan, ...],
        key_number: int,
        key_first_epoch: int | None,
        first_ok_execution: bytes | None,
        settled_epoch: int | None,
        calls_sent: int,
        compensations_sent: int,
        closed_at_ms: int | None,
    ) -> None:
        self.call_id = call_id
        self.incarnation = incarnation
        self.seq = seq
        self.call_seq = call_seq
        self.opened_at_ms = opened_at_ms
        self.live_epoch = live_epoch
        self.live_since_ms = live_since_ms
        self.kind = kind
        self.status = status
        self.committed_epoch = committed_epoch
        self.committed_by = committed_by
        self.committed_outcome = committed_outcome
        self.commit_seq = commit_seq
        self.content_digest = content_digest
        self.call_digest = call_digest
        self.tool = tool
        self.arguments = arguments
        self.idempotency_key = idempotency_key
        self.policy = policy
        self.orphans = orphans
        self.timeout_ms = timeout_ms
        self.max_epochs = max_epochs
        self.runner = runner
        self.suspected = suspected
        self.evidence = evidence
        self.unsettled = unsettled
        self.orphan_epoch = orphan_epoch
        self.remembered_orphans = remembered_orphans
        self.key_number = key_number
        self.key_first_epoch = key_first_epoch
        self.first_ok_execution = first_ok_execution
        self.settled_epoch = settled_epoch
        self.calls_sent = calls_sent
        self.compensations_sent = compensations_sent
        self.closed_at_ms = closed_at_ms

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)

    @property
    def live_epoch_is_done(self) -> bool:
        """Whether the live epoch has produced the final outcome, or a successful cleanup."""
        return self.live_epoch == self.committed_epoch or self.live_epoch == self.settled_epoch

    @property
    def cleanup_in_flight(self) -> bool:
        """Whether an undo has started after the commit and not yet succeeded."""
        return self.status is Status.COMMITTED and not self.live_epoch_is_done

    @property
    def has_reported_effect(self) -> bool:
        """Whether a committed call leaves an orphan to an operator: no undo that started after it has succeeded.

        Before rules version 4, `orphan_epoch` is set only for an orphan that arrives after the commit.
        """
        if self.orphan_epoch is None or self.committed_epoch is None or self.orphans is not Orphans.REPORT:
            return False
        return (self.settled_epoch or self.committed_epoch) <= self.orphan_epoch

    @property
    def is_kept(self) -> bool:
        """Whether the OK that closed the call keeps its effect, and no undo has been ordered or has succeeded since."""
        first_ok = self.first_ok_execution
        return first_ok is not None and first_ok == KEPT_DIGEST and self.status is Status.COMMITTED

    @property
    def may_stand(self) -> bool:
        """Whether an unwanted effect may still exist, for any reason. An operator can then request another undo."""
        return self.status is Status.ESCALATED or self.unsettled or self.has_reported_effect

    @property
    def has_flagged_effect(self) -> bool:
        """Whether version 1 of the state machine flagged an orphan, having dropped the arguments that an undo needs.

        This is approximate. Version 1 did not record when an orphan arrived, so one from before the commit also counts
        if the call has any later decision. Calls that never had arguments are missed.
        """
        if not self.remembered_orphans or self.orphan_epoch is not None or self.commit_seq is None:
            return False
        return self.orphans is Orphans.REPORT and self.seq > self.commit_seq and has_dropped_arguments(self)

    @property
    def closed(self) -> bool:
        """Whether the call is finished, and so can expire after the retention period."""
        if self.status is Status.CANCELLED:
            return True
        return self.status is Status.COMMITTED and not self.unsettled and self.live_epoch_is_done

    @property
    def effective_key(self) -> str:
        """The tool's idempotency key: the one from the ToolCall, or else `<call_id>@<incarnation>`."""
        return self.idempotency_key or f"{self.call_id}@{self.incarnation}"

    @property
    def compensation_key(self) -> str:
        """The undo's idempotency key. It changes only if an effect may have landed after the previous compensation."""
        suffix = f":{self.key_number}" if self.key_number > 1 else ""
        return f"{self.call_id}@{self.incarnation}:compensate{suffix}"


def copy_record(record: CallRecord) -> CallRecord:
    # Written out, because every event copies a record and dataclasses.replace takes ten times as long.
    return CallRecord(
        record.call_id,
        record.incarnation,
        record.seq,
        record.call_seq,
        record.opened_at_ms,
        record.live_epoch,
        record.live_since_ms,
        record.kind,
        record.status,
        record.committed_epoch,
        record.committed_by,
        record.committed_outcome,
        record.commit_seq,
        record.content_digest,
        record.call_digest,
        record.tool,
        record.arguments,
        record.idempotency_key,
        record.policy,
        record.orphans,
        record.timeout_ms,
        record.max_epochs,
        record.runner,
        record.suspected,
        record.evidence,
        record.unsettled,
        record.orphan_epoch,
        record.remembered_orphans,
        record.key_number,
        record.key_first_epoch,
        record.first_ok_execution,
        record.settled_epoch,
        record.calls_sent,
        record.compensations_sent,
        record.closed_at_ms,
    )


def hash_bytes(data: bytes) -> bytes:
    result: bytes = _SHA256(data).digest()
    return result


def digest(text: str) -> bytes:
    """Hash an id of arbitrary length, to keep records small."""
    return hash_bytes(text.encode())


def body_digest(body: bytes | None) -> bytes:
    """Hash a payload, distinguishing None from empty."""
    return hash_bytes(b"\0" if body is None else b"\1" + body)


def call_digest(tool: str, arguments: bytes | None, idempotency_key: str) -> bytes:
    """Hash the fields that make two ToolCalls duplicates. Length prefixes keep the encoding unambiguous."""
    tool_bytes, key_bytes = tool.encode(), idempotency_key.encode()
    lengths = len(tool_bytes).to_bytes(8, "big"), len(key_bytes).to_bytes(8, "big")
    return hash_bytes(b"".join((lengths[0], tool_bytes, lengths[1], key_bytes, body_digest(arguments))))


def remember_orphan(event: Result) -> RememberedOrphan:
    # The constructor of a NamedTuple would run in the interpreter.
    return tuple.__new__(RememberedOrphan, (digest(event.execution_id), event.outcome))


def cleanup_covers_latest_effect(record: CallRecord) -> bool:
    """Whether a cleanup is in flight that started after the latest orphaned effect, and so cannot miss it."""
    orphan_arrived_during_cleanup = record.orphan_epoch == record.live_epoch
    return record.cleanup_in_flight and not orphan_arrived_during_cleanup


def needs_operator(record: CallRecord) -> bool:
    """Whether an unwanted effect may remain, and the processor will dispatch no further undo for it."""
    if record.status is not Status.COMMITTED:
        return record.status is Status.ESCALATED
    if record.committed_outcome is Outcome.SUCCESS:
        return False
    has_epochs_left = record.live_epoch < record.max_epochs
    if cleanup_covers_latest_effect(record) and has_epochs_left:
        return False
    return record.cleanup_in_flight or record.may_stand or record.has_flagged_effect


def has_dropped_arguments(record: CallRecord) -> bool:
    """Return whether the call had arguments that were since dropped, so that it cannot be compensated again."""
    if record.arguments is not None:
        return False
    return record.call_digest != call_digest(record.tool, None, record.idempotency_key)


def opened(event: ToolCall, at: Input, seq: int) -> CallRecord:
    """Create the record of a new call, before its first dispatch. Its incarnation is the ToolCall's offset."""
    return CallRecord(
        call_id=event.call_id,
        incarnation=at.offset,
        seq=seq,
        call_seq=1,
        opened_at_ms=at.timestamp_ms,
        live_epoch=1,
        live_since_ms=at.timestamp_ms,
        kind=Kind.CALL,
        status=Status.INFLIGHT,
        committed_epoch=None,
        committed_by=None,
        committed_outcome=None,
        commit_seq=None,
        content_digest=None,
        call_digest=call_digest(event.tool, event.arguments, event.idempotency_key),
        tool=event.tool,
        arguments=event.arguments,
        idempotency_key=event.idempotency_key,
        policy=event.policy,
        orphans=event.orphans,
        timeout_ms=event.timeout_ms,
        max_epochs=event.max_epochs,
        runner=event.runner,
        suspected=False,
        evidence=None,
        unsettled=False,
        orphan_epoch=None,
        remembered_orphans=(),
        key_number=0,
        key_first_epoch=None,
        first_ok_execution=None,
        settled_epoch=None,
        calls_sent=0,
        compensations_sent=0,
        closed_at_ms=None,
    )


def cancelled(event: Event, at: Input, seq: int) -> CallRecord:
    """Create the record of a call whose Timeout arrived before its ToolCall. Nothing ran, so nothing needs undoing."""
    placeholder_call = ToolCall(
        event_id="",
        call_id=event.call_id,
        tool="",
        arguments=None,
        idempotency_key="",
        timeout_ms=0,
        policy=Policy.COMPENSATE,
        orphans=Orphans.REPORT,
        max_epochs=0,
        runner="",
        source="",
        occurred_at_ms=event.occurred_at_ms,
    )
    record = opened(placeholder_call, at, seq)
    record.incarnation = None
    record.call_digest = None
    record.live_epoch = 2  # the Timeout ended epoch 1
    record.kind = Kind.COMPENSATION
    record.status = Status.CANCELLED
    return record
