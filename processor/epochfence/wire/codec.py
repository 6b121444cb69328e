"""Converts between the bytes in the topics and the values of the protocol.

The first bytes of a value name its writer's schema: `C3 01` and a fingerprint (Avro's single-object encoding), or `00`
and a registry's id (Confluent's framing). Headers of records are ignored, because the chain does not cover them. The
schema is looked up, never guessed, and a decoder must use the whole value.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final, NamedTuple, Protocol, cast

from librt.strings import BytesWriter

from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.ledgers import PREFIX, key_in_table
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.wire.compiler import Encoder
from epochfence.wire.data_files import schema_in, schema_text
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.own_codecs import checkpoint_encoders, forms, own_decoder, own_encoder, released_shapes
from epochfence.wire.resolve import SchemaResolver
from epochfence.wire.schemas import CLASSES, ENUMS, EVENT_SCHEMAS, INPUT_TOPICS, TOPIC_OF_EVENT, load_schema
from epochfence.wire.varint import read_long, write_long

SINGLE_OBJECT_MAGIC: Final = b"\xc3\x01"
FRAME_BYTES: Final = 10
"""The length of the single-object header: two fixed bytes and eight bytes of fingerprint."""
CONFLUENT_MAGIC: Final = b"\0"
CONFLUENT_FRAME_BYTES: Final = 5
NO_REGISTRY_ID: Final = -1
_MAX_REGISTRY_IDS: Final = 4_096

MAX_RECORD_BYTES: Final = 1 << 20
"""The largest record that is read, as the sum of key and value. A topic's max.message.bytes limits only the compressed
batch, so a larger record can arrive. A decision that repeats its ids would not fit into `decisions`."""

_FIRST_TOOL_CALL, _FIRST_DECISION, _FIRST_CHECKPOINT = (
    schema_in(1, name) for name in ("tool_call", "decision", "checkpoint")
)

CHECKPOINT_KEY: Final = b"\0checkpoint"
"""The checkpoint's key in epoch-table. No call_id begins with NUL."""
_LEDGER_ROWS: Final = key_in_table(PREFIX).encode()


def is_ledger_row(key: bytes) -> bool:
    """Whether this key of epoch-table belongs to a ledger."""
    return key.startswith(_LEDGER_ROWS)


class SchemaLookup(Protocol):
    """Finds the schemas of other writers. Each answer is JSON text, or None if there is no such schema.

    If the source does not answer, the lookup waits or raises ClusterError. It never returns None for that.
    """

    def by_fingerprint(self, fingerprint: bytes) -> str | None: ...

    def by_registry_id(self, schema_id: int) -> str | None: ...


class NoLookup:
    """A lookup that knows no other writer. This program's own schemas, in every released form, need no lookup."""

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return None

    def by_registry_id(self, schema_id: int) -> str | None:
        return None


@cache
def frame(schema: str) -> bytes:
    """The single-object header of one of this program's schemas."""
    return SINGLE_OBJECT_MAGIC + fingerprint(load_schema(schema))


def registry_id(value: bytes) -> int:
    """The id of the schema in a value with Confluent's framing, or NO_REGISTRY_ID for any other value."""
    if len(value) < CONFLUENT_FRAME_BYTES or value[0] != 0:
        return NO_REGISTRY_ID
    return value[1] << 24 | value[2] << 16 | value[3] << 8 | value[4]


def encode_body(schema: str, value: object) -> bytes:
    """The Avro bytes of a value without a header."""
    return own_encoder(schema)(value)


class ValueDecoder:
    """Decodes the values of one topic. Compiled decoders read every released form of this program's schema, also
    under a registry's id. Avro's schema resolution reads the values of other writers."""

    def __init__(self, schema: str, lookup: SchemaLookup) -> None:
        self._schema = schema
        self._frame = frame(schema)
        self._own = own_decoder(schema)
        self._lookup = lookup
        self._resolvers: dict[str, SchemaResolver] = {}
        self.registered_forms: dict[int, str] = {}
        """The released form under each id that the registry has, or "" for another schema. An id keeps its meaning."""

    def decode(self, value: bytes | None) -> Any:
        """The value as the topic's record type. Raises DecodeError, or ClusterError if the source of a schema does not
        answer."""
        if value is None:
            raise DecodeError("there is no value")
        if value.startswith(self._frame):
            decoded, end = self._own(value, FRAME_BYTES)
        else:
            decoder, start = self._decoder_of(value)
            decoded, end = decoder(value, start)
        if end != len(value):
            raise DecodeError(f"{len(value) - end} bytes are left over")
        return decoded

    def written_before(self, field: str, value: bytes) -> bytes:
        """The value's bytes between its header and `field`, as its writer wrote them."""
        resolver, start = self._resolver_of(value)
        return value[start : resolver.offset_of(field, value, start)]

    def _decoder_of(self, value: bytes) -> tuple[Callable[[bytes, int], tuple[Any, int]], int]:
        """The decoder for the value's schema, and the offset after its header."""
        if value[:2] == SINGLE_OBJECT_MAGIC:
            form = forms(self._schema).get(value[2:FRAME_BYTES])
            if form is not None:
                return own_decoder(form), FRAME_BYTES
        schema_id = registry_id(value)
        if schema_id != NO_REGISTRY_ID:
            form = self._registered_form(schema_id)
            if form:
                return own_decoder(form), CONFLUENT_FRAME_BYTES
        return self._resolver_of(value)

    def _registered_form(self, schema_id: int) -> str:
        form = self.registered_forms.get(schema_id)
        if form is None:
            shape = self._resolver(self._lookup.by_registry_id(schema_id)).writer_shape
            form = next((name for name, own in released_shapes(self._schema).items() if own == shape), "")
            if len(self.registered_forms) >= _MAX_REGISTRY_IDS:
                self.registered_forms.clear()
            self.registered_forms[schema_id] = form
        return form

    def _resolver_of(self, value: bytes) -> tuple[SchemaResolver, int]:
        schema_id = registry_id(value)
        if schema_id != NO_REGISTRY_ID:
            return self._resolver(self._lookup.by_registry_id(schema_id)), CONFLUENT_FRAME_BYTES
        if value[:2] != SINGLE_OBJECT_MAGIC or len(value) < FRAME_BYTES:
            raise DecodeError("neither single-object nor Confluent framing")
        named = value[2:FRAME_BYTES]
        form = forms(self._schema).get(named)
        text = self._lookup.by_fingerprint(named) if form is None else schema_text(form)
        return self._resolver(text), FRAME_BYTES

    def _resolver(self, text: str | None) -> SchemaResolver:
        if text is None:
            raise DecodeError("its writer's schema was not found")
        resolver = self._resolvers.get(text)
        if resolver is None:
            resolver = SchemaResolver(
                text,
                load_schema(self._schema),
                CLASSES,
                ENUMS,
                refuse_unrecognized=self._schema in EVENT_SCHEMAS.values(),
            )
            if len(self._resolvers) >= 256:
                self._resolvers.clear()  # a limit, so that no sender can fill the memory with schemas
            self._resolvers[text] = resolver
        return resolver


class EventDecoder:
    """Decodes the values of an input topic to events. None means UNDECODABLE."""

    def __init__(self, topic: str, lookup: SchemaLookup) -> None:
        self._values = ValueDecoder(EVENT_SCHEMAS[topic], lookup)
        self.registered_forms = self._values.registered_forms

    def __call__(self, key: bytes | None, value: bytes | None) -> Event | None:
        """The event, or None if the bytes are no event. Raises ClusterError if the source of a schema does not
        answer."""
        if value is None or is_oversize(key, value):
            return None
        try:
            return cast(Event, self._values.decode(value))
        except DecodeError:
            return None


def is_oversize(key: bytes | None, value: bytes | None) -> bool:
    """Whether a record is too large to be read."""
    return len(key or b"") + len(value or b"") > MAX_RECORD_BYTES


def undecodable_call_id(key: bytes | None, value: bytes | None) -> str:
    """The call_id of a record that does not decode: its key if that is UTF-8 and the record is not too large."""
    if key is None or is_oversize(key, value):
        return ""
    try:
        return key.decode("utf-8")
    except UnicodeDecodeError:
        return ""


def encode_event(event: Event) -> bytes:
    """An event as a value of its topic. If possible it has the first form of the schema, which the first processors
    also read."""
    schema = EVENT_SCHEMAS[TOPIC_OF_EVENT[type(event)]]
    if type(event) is ToolCall and not event.labels:
        schema = _FIRST_TOOL_CALL
    return frame(schema) + encode_body(schema, event)


def _tail(decided_at_ms: int, checkpoint: Checkpoint | None, encode: Encoder) -> bytes:
    return write_long(decided_at_ms) + (b"\0" if checkpoint is None else b"\2" + encode(checkpoint))


class DecisionEncoder:
    """Encodes decisions under one version of the rules. The chain and the topic share one encoding. One thread owns it.

    Under rules 1 it writes the same bytes as the first release. So old and new processors in one cluster can fold each
    other's decisions again and get the same chain.

    The last two fields of the schema are decided_at_ms and checkpoint. The chain covers them as 0 and null, which is
    two bytes. For the topic these two bytes are replaced.
    """

    def __init__(self, rules_version: int = RULES_VERSION) -> None:
        form = _FIRST_DECISION if rules_version == 1 else "decision"
        self._encode = own_encoder(form)
        self._frame = frame(form)
        self._encode_checkpoint = checkpoint_encoders()[self._frame[2:]]
        self._value = BytesWriter()

    def body(self, decision: Decision) -> bytes:
        """The bytes that the chain covers: without a header, with decided_at_ms as 0 and checkpoint as null."""
        assert decision.decided_at_ms == 0, "the chain takes it as zero"
        assert decision.checkpoint is None, "the chain takes it as null"
        return self._encode(decision)

    def tail(self, decided_at_ms: int, checkpoint: Checkpoint | None) -> bytes:
        """The bytes of the last two fields. All decisions of a batch share them."""
        return _tail(decided_at_ms, checkpoint, self._encode_checkpoint)

    def value(self, body: bytes, tail: bytes) -> bytes:
        """The value for the topic, made from `body` and `tail`."""
        value = self._value
        value.truncate(0)
        value.write(self._frame)
        value.write(body)
        value.truncate(len(value) - 2)
        value.write(tail)
        return value.getvalue()


def encode_record(record: CallRecord) -> bytes:
    """A call record as a value of `epoch-table`."""
    return frame("call_record") + encode_body("call_record", record)


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """A checkpoint as a value of `epoch-table`, in the same form as in its decision."""
    schema = _FIRST_CHECKPOINT if checkpoint.continues is None else "checkpoint"
    return frame(schema) + encode_body(schema, checkpoint)


class Glance(NamedTuple):
    """The parts of a decision that the seal needs."""

    seq: int
    checkpoint: Checkpoint | None


_ONLY_IN_CHECKPOINTS: Final = (b"tool-calls", b"compensations")
"""Names that show a checkpoint in the bytes: it lists all inputs, and a decision only one."""


class OutputDecoder:
    """Decodes the processor's records: decisions, call records and checkpoints."""

    def __init__(self, lookup: SchemaLookup) -> None:
        self._known_frames = {frame("decision")}
        """Headers of the schemas of decisions that were read. `seq` is the first field of each."""
        self._decisions = ValueDecoder("decision", lookup)
        self._records = ValueDecoder("call_record", lookup)
        self._checkpoints = ValueDecoder("checkpoint", lookup)

    def decision(self, value: bytes | None) -> Decision:
        """A decision. A DecodeError means damage, because only the processor writes decisions."""
        return cast(Decision, self._decisions.decode(value))

    def chained(self, value: bytes, decision: Decision) -> bytes:
        """The bytes of a decision that the chain covers: as its writer wrote them, with decided_at_ms as 0 and
        checkpoint as null."""
        encode_checkpoint = checkpoint_encoders().get(value[2:FRAME_BYTES])
        if encode_checkpoint is not None:
            tail = _tail(decision.decided_at_ms, decision.checkpoint, encode_checkpoint)
            if value.endswith(tail):
                return value[FRAME_BYTES : -len(tail)] + b"\0\0"
        return self._decisions.written_before("decided_at_ms", value) + b"\0\0"

    def glance(self, value: bytes | None) -> Glance:
        """The seq and the checkpoint of a decision. Raises DecodeError.

        Without a checkpoint this takes a tenth of the time of a whole decision. Most readers want few decisions, but
        need this of all to know which ones count.
        """
        written_with = b"" if value is None else value[:FRAME_BYTES]
        if (
            value is not None
            and written_with in self._known_frames
            and not all(name in value for name in _ONLY_IN_CHECKPOINTS)
        ):
            try:
                return Glance(read_long(value, FRAME_BYTES)[0], None)
            except IndexError:
                raise DecodeError("the bytes end inside a value") from None
        decision = self.decision(value)
        if written_with.startswith(SINGLE_OBJECT_MAGIC):
            self._known_frames.add(written_with)
        return Glance(decision.seq, decision.checkpoint)

    def record(self, value: bytes | None) -> CallRecord:
        """A call record. Raises DecodeError."""
        return cast(CallRecord, self._records.decode(value))

    def checkpoint(self, value: bytes | None) -> Checkpoint:
        """A checkpoint. Raises DecodeError."""
        return cast(Checkpoint, self._checkpoints.decode(value))


def event_decoders(lookup: SchemaLookup) -> tuple[EventDecoder, ...]:
    """A decoder for each input, in the order of INPUT_TOPICS."""
    return tuple(EventDecoder(topic, lookup) for topic in INPUT_TOPICS)
