"""Encode and decode the Avro values of the log's topics: events, decisions, call records and checkpoints.

Each value starts with a *frame* that identifies the writer's schema:
- `C3 01` and an 8-byte fingerprint (Avro single-object encoding), or
- `00` and a 4-byte schema registry id (Confluent wire format).

The schema is always looked up, never guessed, and trailing bytes are an error. Kafka record headers are ignored because
the *hash chain*, the running hash that audits verify, does not cover them. *Bundled* schemas ship with this package, in
every released version.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final, NamedTuple, Protocol, cast

from librt.strings import BytesWriter

from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import LEDGER_PREFIX, to_table_key
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.wire.bundled_codecs import (
    checkpoint_encoders,
    get_decoder,
    get_encoder,
    shapes_by_version,
    versions_by_fingerprint,
)
from epochfence.wire.compiler import Decoder, Encoder
from epochfence.wire.data_files import read_schema_text, versioned_schema_name
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.resolve import SchemaResolver
from epochfence.wire.schemas import (
    CLASSES,
    ENUMS,
    EVENT_SCHEMAS,
    INPUT_TOPICS,
    TOPIC_BY_EVENT_CLASS,
    load_reader_schema,
    load_schema,
)
from epochfence.wire.varint import read_long, write_long

SINGLE_OBJECT_MAGIC: Final = b"\xc3\x01"
FRAME_BYTES: Final = 10
CONFLUENT_MAGIC: Final = b"\0"
CONFLUENT_FRAME_BYTES: Final = 5
NO_REGISTRY_ID: Final = -1
# The caches are bounded so that a producer cannot exhaust memory with schemas.
_MAX_FRAMES: Final = 4_096
_MAX_RESOLVERS: Final = 256

MAX_RECORD_BYTES: Final = 1 << 20
"""Records whose key plus value exceed this are not decoded, since a decision echoing their ids might not fit.

They can arrive because max.message.bytes limits only the compressed batch.
"""
MAX_KEPT_RECORD_BYTES: Final = 100_000_000
STAND_IN_VALUE: Final = b"epochfence: a record of over 100 MB"
"""A larger record reads as this value without a key, which gets the same decision."""

_DECISION_V1: Final = versioned_schema_name(1, "decision")
_DECISION_V10: Final = versioned_schema_name(10, "decision")
_DECISION_SCHEMA_BY_RULES: Final = {1: _DECISION_V1, 2: _DECISION_V10, 3: _DECISION_V10}
_CHECKPOINT_V1: Final = versioned_schema_name(1, "checkpoint")

CHECKPOINT_KEY: Final = b"\0checkpoint"
"""The checkpoint's key in the `epoch-table` topic. It cannot collide, since no call_id starts with NUL."""
_LEDGER_KEY_PREFIX: Final = to_table_key(LEDGER_PREFIX).encode()


def is_ledger_row(key: bytes) -> bool:
    return key.startswith(_LEDGER_KEY_PREFIX)


class SchemaLookup(Protocol):
    """A source of other writers' schemas. Methods return JSON text, or None if the schema does not exist.

    If the source is unavailable they must block or raise ClusterError, never return None.
    """

    def by_fingerprint(self, fingerprint: bytes) -> str | None: ...

    def by_registry_id(self, schema_id: int) -> str | None: ...


class NoLookup:
    """A lookup that finds nothing, so only the bundled schemas can be decoded."""

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return None

    def by_registry_id(self, schema_id: int) -> str | None:
        return None


@cache
def get_frame(schema: str) -> bytes:
    """Return the single-object frame of a bundled schema."""
    return SINGLE_OBJECT_MAGIC + fingerprint(load_schema(schema))


@cache
def get_recent_decision_frames() -> tuple[bytes, ...]:
    """Return the frames of the decisions since rules 2. Their fields are the same from `seq` to `tool`."""
    return get_frame("decision"), get_frame(_DECISION_V10)


def parse_registry_id(value: bytes) -> int:
    if len(value) < CONFLUENT_FRAME_BYTES or value[0] != 0:
        return NO_REGISTRY_ID
    return value[1] << 24 | value[2] << 16 | value[3] << 8 | value[4]


def encode_body(schema: str, value: object) -> bytes:
    """Encode a value without a frame."""
    return get_encoder(schema)(value)


class ValueDecoder:
    """Decodes one record type, with generated decoders for bundled schemas and Avro schema resolution for others."""

    def __init__(self, schema: str, lookup: SchemaLookup) -> None:
        self._schema = schema
        self._frame = get_frame(schema)
        self._current_decoder = get_decoder(schema)
        self._lookup = lookup
        self._resolvers: dict[str, SchemaResolver] = {}
        self._bundled_decoders: dict[bytes, Decoder | None] = {}
        """By frame, whose schema never changes. None if no bundled schema is equivalent to it."""

    def decode(self, value: bytes | None) -> Any:
        """Decode a framed value. Raises DecodeError, or ClusterError if the schema source is unavailable."""
        if value is None:
            raise DecodeError("there is no value")
        if value.startswith(self._frame):
            decoded, end = self._current_decoder(value, FRAME_BYTES)
        else:
            decoder, start = self._select_decoder(value)
            decoded, end = decoder(value, start)
        if end != len(value):
            raise DecodeError(f"{len(value) - end} bytes are left over")
        return decoded

    def slice_before_field(self, field: str, value: bytes) -> bytes:
        """Return the original bytes between the frame and `field`."""
        resolver, start = self._select_resolver(value)
        return value[start : resolver.find_field_offset(field, value, start)]

    def _select_decoder(self, value: bytes) -> tuple[Callable[[bytes, int], tuple[Any, int]], int]:
        """Return the decoder for the value's schema, and the length of its frame."""
        frame = value[: CONFLUENT_FRAME_BYTES if value.startswith(CONFLUENT_MAGIC) else FRAME_BYTES]
        decoder = self._bundled_decoders.get(frame)
        if decoder is None and frame not in self._bundled_decoders:
            schema_name = self._find_bundled_schema(frame)
            decoder = None if schema_name is None else get_decoder(schema_name)
            if len(self._bundled_decoders) >= _MAX_FRAMES:
                self._bundled_decoders.clear()
            self._bundled_decoders[frame] = decoder
        if decoder is None:
            return self._select_resolver(value)
        return decoder, len(frame)

    def _find_bundled_schema(self, frame: bytes) -> str | None:
        if frame.startswith(SINGLE_OBJECT_MAGIC):
            return versions_by_fingerprint(self._schema).get(frame[2:])
        shape = self._select_resolver(frame)[0].writer_shape
        return next((name for name, bundled in shapes_by_version(self._schema).items() if bundled == shape), None)

    def _select_resolver(self, value: bytes) -> tuple[SchemaResolver, int]:
        schema_id = parse_registry_id(value)
        if schema_id != NO_REGISTRY_ID:
            return self._get_resolver(self._lookup.by_registry_id(schema_id)), CONFLUENT_FRAME_BYTES
        if value[:2] != SINGLE_OBJECT_MAGIC or len(value) < FRAME_BYTES:
            raise DecodeError("neither single-object nor Confluent framing")
        writer_fingerprint = value[2:FRAME_BYTES]
        schema_name = versions_by_fingerprint(self._schema).get(writer_fingerprint)
        text = self._lookup.by_fingerprint(writer_fingerprint) if schema_name is None else read_schema_text(schema_name)
        return self._get_resolver(text), FRAME_BYTES

    def _get_resolver(self, text: str | None) -> SchemaResolver:
        if text is None:
            raise DecodeError("its writer's schema was not found")
        resolver = self._resolvers.get(text)
        if resolver is None:
            is_event = self._schema in EVENT_SCHEMAS.values()
            reader_schema = load_reader_schema(self._schema)
            resolver = SchemaResolver(text, reader_schema, CLASSES, ENUMS, reject_unrecognized=is_event)
            if len(self._resolvers) >= _MAX_RESOLVERS:
                self._resolvers.clear()
            self._resolvers[text] = resolver
        return resolver


class EventDecoder:
    def __init__(self, topic: str, lookup: SchemaLookup) -> None:
        self._decoder = ValueDecoder(EVENT_SCHEMAS[topic], lookup)

    def __call__(self, key: bytes | None, value: bytes | None) -> Event | None:
        """Return the event, or None if undecodable. Raises ClusterError if the schema source is unavailable."""
        if value is None or is_oversize(key, value):
            return None
        try:
            return cast(Event, self._decoder.decode(value))
        except DecodeError:
            return None


def measure_record(key: bytes | None, value: bytes | None) -> int:
    return (0 if key is None else len(key)) + (0 if value is None else len(value))


def is_oversize(key: bytes | None, value: bytes | None) -> bool:
    return measure_record(key, value) > MAX_RECORD_BYTES


def is_too_large_to_keep(key: bytes | None, value: bytes | None) -> bool:
    return measure_record(key, value) > MAX_KEPT_RECORD_BYTES


def is_stand_in(key: bytes | None, value: bytes | None) -> bool:
    return key is None and value == STAND_IN_VALUE


def fallback_call_id(key: bytes | None, value: bytes | None) -> str:
    """Return the call_id to report for an undecodable record: its key if usable, otherwise ""."""
    if key is None or is_oversize(key, value):
        return ""
    try:
        return key.decode("utf-8")
    except UnicodeDecodeError:
        return ""


def encode_event(event: Event) -> bytes:
    """Encode an event with the frame of its schema."""
    schema = EVENT_SCHEMAS[TOPIC_BY_EVENT_CLASS[type(event)]]
    return get_frame(schema) + encode_body(schema, event)


def _encode_trailer(decided_at_ms: int, checkpoint: Checkpoint | None, encode: Encoder) -> bytes:
    # \0 and \2 select the branches of the Avro union ["null", Checkpoint].
    return write_long(decided_at_ms) + (b"\0" if checkpoint is None else b"\2" + encode(checkpoint))


class DecisionEncoder:
    """Encodes each decision once for both the hash chain and the topic. Not thread-safe.

    The *trailer* is the last two fields, `decided_at_ms` and `checkpoint`. The chain hashes them as 0 and null (two
    bytes), and `build_value` replaces those bytes with the real values.

    Older rules use the schema of their own releases, so old and new processors compute the same chain.
    """

    def __init__(self, rules_version: int = RULES_VERSION) -> None:
        schema_name = _DECISION_SCHEMA_BY_RULES.get(rules_version, "decision")
        self._encode = get_encoder(schema_name)
        self._frame = get_frame(schema_name)
        self._encode_checkpoint = checkpoint_encoders()[self._frame[2:]]
        self._buffer = BytesWriter()

    def encode_for_chain(self, decision: Decision) -> bytes:
        """Return the bytes to hash: no frame, and a zeroed trailer."""
        assert decision.decided_at_ms == 0, "the chain takes it as zero"
        assert decision.checkpoint is None, "the chain takes it as null"
        return self._encode(decision)

    def encode_trailer(self, decided_at_ms: int, checkpoint: Checkpoint | None) -> bytes:
        """Encode a trailer, which the decisions of a batch can share."""
        return _encode_trailer(decided_at_ms, checkpoint, self._encode_checkpoint)

    def build_value(self, body: bytes, trailer: bytes) -> bytes:
        """Build the record value from the results of `encode_for_chain` and `encode_trailer`."""
        buffer = self._buffer
        buffer.truncate(0)
        buffer.write(self._frame)
        buffer.write(body)
        buffer.truncate(len(buffer) - 2)
        buffer.write(trailer)
        return buffer.getvalue()


def encode_record(record: CallRecord) -> bytes:
    return get_frame("call_record") + encode_body("call_record", record)


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """Encode a checkpoint for `epoch-table`, in the schema version of the decision that carries it."""
    schema = _CHECKPOINT_V1 if checkpoint.continues is None else "checkpoint"  # version 1 lacks this field
    return get_frame(schema) + encode_body(schema, checkpoint)


def read_record_seq(data: bytes, offset: int) -> int:
    """Return the `seq` of the CallRecord at `offset`, in the current schema. Raises DecodeError or IndexError."""
    call_id_length, offset = read_long(data, offset)
    has_incarnation, offset = read_long(data, offset + call_id_length)
    if has_incarnation:
        offset = read_long(data, offset)[1]
    return read_long(data, offset)[0]


class SealFields(NamedTuple):
    """The fields needed to tell whether a decision is sealed, that is, confirmed by a checkpoint."""

    seq: int
    checkpoint: Checkpoint | None


_CHECKPOINT_MARKERS: Final = (b"tool-calls", b"compensations")
"""A checkpoint lists every input topic, so a value that lacks one of these names has no checkpoint."""


class OutputDecoder:
    """Decodes the processor's output. Nothing else writes these topics, so a DecodeError means corruption."""

    def __init__(self, lookup: SchemaLookup) -> None:
        self._known_frames = {get_frame("decision")}
        """Frames of the decision schemas seen so far. All have `seq` as their first field."""
        self._decisions = ValueDecoder("decision", lookup)
        self._records = ValueDecoder("call_record", lookup)
        self._record_frame = get_frame("call_record")
        self._checkpoints = ValueDecoder("checkpoint", lookup)

    def decode_decision(self, value: bytes | None) -> Decision:
        return cast(Decision, self._decisions.decode(value))

    def extract_chain_bytes(self, value: bytes, decision: Decision) -> bytes:
        """Return the bytes that the writer hashed: the value without its frame, and with a zeroed trailer."""
        encoder = checkpoint_encoders().get(value[2:FRAME_BYTES])
        if encoder is not None:
            trailer = _encode_trailer(decision.decided_at_ms, decision.checkpoint, encoder)
            if value.endswith(trailer):
                return value[FRAME_BYTES : -len(trailer)] + b"\0\0"
        return self._decisions.slice_before_field("decided_at_ms", value) + b"\0\0"

    def peek(self, value: bytes | None) -> SealFields:
        """Read only a decision's seq and checkpoint. Without a checkpoint, this is ten times faster than decoding."""
        frame = b"" if value is None else value[:FRAME_BYTES]
        if value is not None and frame in self._known_frames and not all(name in value for name in _CHECKPOINT_MARKERS):
            try:
                return SealFields(read_long(value, FRAME_BYTES)[0], None)
            except IndexError:
                raise DecodeError("the bytes end inside a value") from None
        decision = self.decode_decision(value)
        if frame.startswith(SINGLE_OBJECT_MAGIC):
            self._known_frames.add(frame)
        return SealFields(decision.seq, decision.checkpoint)

    def decode_record(self, value: bytes | None) -> CallRecord:
        return cast(CallRecord, self._records.decode(value))

    def peek_row_seq(self, value: bytes) -> int:
        """Read only the `seq` of a row of `epoch-table`. It is 0, or arbitrary, if the row is invalid."""
        try:
            if value.startswith(self._record_frame):
                return read_record_seq(value, FRAME_BYTES)
            return self.decode_record(value).seq
        except (DecodeError, IndexError):
            return 0

    def decode_checkpoint(self, value: bytes | None) -> Checkpoint:
        return cast(Checkpoint, self._checkpoints.decode(value))


def build_event_decoders(lookup: SchemaLookup) -> tuple[EventDecoder, ...]:
    return tuple(EventDecoder(topic, lookup) for topic in INPUT_TOPICS)
