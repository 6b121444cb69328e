"""Encode fast-path decisions straight to Avro, without building Decision objects.

Field order must match schemas/decision.avsc. The output is the form that is hashed into the log's chain: no schema
header, `decided_at_ms` zero and `checkpoint` null. Avro encodes null, 0 and false as one zero byte, so `bytes(n)`
stands for n empty fields.
"""

from enum import StrEnum
from typing import Final

from librt.strings import BytesWriter

from epochfence.engine.fused.calls import TEMPLATES, DecisionTemplate
from epochfence.engine.fused.events import EventFields
from epochfence.engine.merge import InputRecord
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Kind, Outcome, Reason, Status, Verdict
from epochfence.wire.appending import put_bytes, put_int, put_long, put_string
from epochfence.wire.varint import write_int, write_long

_NULL: Final = 0
_PRESENT: Final = 2
"""The encoded branch indexes of a ["null", X] union."""


def _encode_symbol(symbol: StrEnum) -> bytes:
    return write_long(list(type(symbol)).index(symbol))


def _build_nullable_table(symbols: list[StrEnum]) -> dict[StrEnum | None, bytes]:
    return {None: bytes([_NULL]), **{symbol: bytes([_PRESENT]) + _encode_symbol(symbol) for symbol in symbols}}


_EVENTS: Final[dict[EventType, bytes]] = {kind: _encode_symbol(kind) for kind in EventType}
_OUTCOMES: Final = _build_nullable_table(list(Outcome))
_CAUSES: Final = _build_nullable_table(list(Cause))
_STATUSES: Final = _build_nullable_table(list(Status))
_COMMITTED_BY: Final = _build_nullable_table(list(CommittedBy))
_VERDICTS_AND_REASONS: Final = [
    _encode_symbol(template.verdict) + _encode_symbol(template.reason) for template in TEMPLATES
]
_CALL: Final = _encode_symbol(Action.CALL)
_COMPENSATE: Final = _encode_symbol(Action.COMPENSATE)

_NO_EVENT_FIELDS: Final = bytes(4)
"""The fields `epoch` to `execution_id`."""
_NO_COMMIT: Final = bytes(4)
"""The fields `committed_epoch` to `commit_seq`."""
_LEDGER_FIELDS: Final = (
    b"\0" + _encode_symbol(Verdict.UNRECOGNIZED) + _encode_symbol(Reason.NONE) + _EVENTS[EventType.UNRECOGNIZED]
)
"""The fields `call_seq` to `event`, which are constant in ledger decisions."""
_NO_CALL: Final = bytes(9)
"""The fields `incarnation` to `orphaned_effect`."""
_NO_TIME_AND_CHECKPOINT: Final = bytes(2)


class DecisionWriter:
    """Encodes one partition's decisions in a reused buffer. `input_topics` must be in INPUT_TOPICS order."""

    def __init__(self, partition: int, input_topics: tuple[str, ...], rules_version: int) -> None:
        self._out = BytesWriter()
        self._rules_version = write_int(rules_version)
        names = [topic.encode() for topic in input_topics]
        self._encoded_topic_partitions = [write_long(len(name)) + name + write_int(partition) for name in names]

    def encode_call_decision(
        self, input_record: InputRecord, key: bytes, event: EventFields, template: DecisionTemplate, record: CallRecord
    ) -> bytes:
        """Encode a decision about a call. `record` is the call's state after the event."""
        out = self._start(record.seq, key)
        put_long(out, record.call_seq)
        out.write(_VERDICTS_AND_REASONS[template.index])
        _put_event_fields(out, event)
        self._put_input(input_record, event)
        _put_state(out, record)
        out.append(1 if template.is_orphan else 0)
        has_payload = template.verdict is Verdict.COMMIT and event.kind is EventType.RESULT
        _put_optional_bytes(out, event.body if has_payload else None)
        tool = record.tool.encode()
        if template.has_dispatch:
            out.append(_PRESENT)
            _put_dispatch(out, record, tool)
        else:
            out.append(_NULL)
        return self._finish(tool)

    def encode_ledger_decision(
        self, input_record: InputRecord, key: bytes, event: EventFields, seq: int, response: bytes
    ) -> bytes:
        """Encode the response to a request on a ledger (a named append-only list)."""
        out = self._start(seq, key)
        out.write(_LEDGER_FIELDS)
        out.write(_NO_EVENT_FIELDS)
        self._put_input(input_record, event)
        out.write(_NO_CALL)
        _put_optional_bytes(out, response)
        out.append(_NULL)  # dispatch
        return self._finish(None)

    def _start(self, seq: int, key: bytes) -> BytesWriter:
        out = self._out
        out.truncate(0)
        put_long(out, seq)
        put_bytes(out, key)
        return out

    def _put_input(self, input_record: InputRecord, event: EventFields) -> None:
        out = self._out
        out.write(self._encoded_topic_partitions[input_record.input_index])
        put_long(out, input_record.offset)
        put_long(out, input_record.timestamp_ms)
        put_bytes(out, event.event_id)

    def _finish(self, tool: bytes | None) -> bytes:
        out = self._out
        out.write(self._rules_version)
        _put_optional_bytes(out, tool)
        out.write(_NO_TIME_AND_CHECKPOINT)
        return out.getvalue()


def _put_event_fields(out: BytesWriter, event: EventFields) -> None:
    """Write the fields from `event` to `execution_id`."""
    out.write(_EVENTS[event.kind])
    if event.kind is EventType.TOOL_CALL:
        out.write(_NO_EVENT_FIELDS)
        return
    out.append(_PRESENT)
    put_long(out, event.epoch)
    if event.kind is EventType.TIMEOUT:
        out.append(_NULL)  # outcome
        out.write(_CAUSES[event.cause])
        out.append(_NULL)  # execution_id
    else:
        out.write(_OUTCOMES[event.outcome])
        out.append(_NULL)  # cause
        _put_optional_bytes(out, event.execution_id)


def _put_state(out: BytesWriter, record: CallRecord) -> None:
    """Write the fields from `incarnation` to `unsettled`."""
    _put_optional_long(out, record.incarnation)
    put_long(out, record.live_epoch)
    out.write(_STATUSES[record.status])
    if record.status is Status.COMMITTED:
        _put_optional_long(out, record.committed_epoch)
        out.write(_COMMITTED_BY[record.committed_by])
        out.write(_OUTCOMES[record.committed_outcome])
        _put_optional_long(out, record.commit_seq)
    else:
        out.write(_NO_COMMIT)
    out.append(1 if record.unsettled else 0)


def _put_dispatch(out: BytesWriter, record: CallRecord, tool: bytes) -> None:
    """Write the command that tells a client to run the tool or its undo in the live epoch."""
    is_call = record.kind is Kind.CALL
    out.write(_CALL if is_call else _COMPENSATE)
    put_bytes(out, tool)
    _put_optional_bytes(out, record.arguments)
    put_long(out, record.live_epoch)
    put_long(out, record.incarnation or 0)
    if is_call:
        _put_optional_bytes(out, record.runner.encode())
        put_string(out, record.effective_key)
        out.append(_NULL)  # call_idempotency_key
        out.append(_NULL)  # evidence
    else:
        out.append(_NULL)  # runner
        put_string(out, record.compensation_key)
        _put_optional_bytes(out, record.effective_key.encode())
        _put_optional_bytes(out, record.evidence)
    put_long(out, record.timeout_ms)
    put_int(out, record.calls_sent if is_call else record.compensations_sent)


def _put_optional_long(out: BytesWriter, value: int | None) -> None:
    if value is None:
        out.append(_NULL)
    else:
        out.append(_PRESENT)
        put_long(out, value)


def _put_optional_bytes(out: BytesWriter, value: bytes | None) -> None:
    if value is None:
        out.append(_NULL)
    else:
        out.append(_PRESENT)
        put_bytes(out, value)
