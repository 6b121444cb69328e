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
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.ledgers import LEDGER_PREFIX, to_table_key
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
CONFLUENT_MAGIC: Final = b"\0"
CONFLUENT_FRAME_BYTES: Final = 5
NO_REGISTRY_ID: Final = -1
_MAX_REGISTRY_IDS: Final = 4_096

MAX_RECORD_BYTES: Final = 1 << 20
"""Records whose key plus value exceed this are not decoded, since a decision echoing their ids might not fit.

They can arrive because max.message.bytes limits only the compressed batch.
"""

_FIRST_TOOL_CALL, _FIRST_DECISION, _FIRST_CHECKPOINT = (
    schema_in(1, name) for name in ("tool_call", "decision", "checkpoint")
)

CHECKPOINT_KEY: Final = b"\0checkpoint"
"""The checkpoint's key in the `epoch-table` topic. It cannot collide, since no call_id starts with NUL."""
_LEDGER_ROWS: Final = to_table_key(LEDGER_PREFIX).encode()


def is_ledger_row(key: bytes) -> bool:
    return key.startswith(_LEDGER_ROWS)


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
def frame(schema: str) -> bytes:
    """Return the single-object frame of a bundled schema."""
    return SINGLE_OBJECT_MAGIC + fingerprint(load_schema(schema))


def registry_id(value: bytes) -> int:
    """Return the schema id of a Confluent-framed value, otherwise NO_REGISTRY_ID."""
    if len(value) < CONFLUENT_FRAME_BYTES or value[0] != 0:
        return NO_REGISTRY_ID
    return value[1] << 24 | value[2] << 16 | value[3] << 8 | value[4]


def encode_body(schema: str, value: object) -> bytes:
    """Encode a value without a frame."""
    return own_encoder(schema)(value)


class ValueDecoder:
    """Decodes one record type, with generated decoders for bundled schemas and Avro schema resolution for others."""

    def __init__(self, schema: str, lookup: SchemaLookup) -> None:
        self._schema = schema
        self._frame = frame(schema)
        self._own = own_decoder(schema)
        self._lookup = lookup
        self._resolvers: dict[str, SchemaResolver] = {}
        self.registered_forms: dict[int, str] = {}
        """Registry id -> name of the equivalent bundled schema, or "" if there is none. Ids are immutable."""

    def decode(self, value: bytes | None) -> Any:
        """Decode a framed value. Raises DecodeError, or ClusterError if the schema source is unavailable."""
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
        """Return the original bytes between the frame and `field`."""
        resolver, start = self._resolver_of(value)
        return value[start : resolver.offset_of(field, value, start)]

    def _decoder_of(self, value: bytes) -> tuple[Callable[[bytes, int], tuple[Any, int]], int]:
        """Return the decoder for the value's schema, and the length of its frame."""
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
                # Bound the cache so that a producer cannot exhaust memory with schemas.
                self._resolvers.clear()
            self._resolvers[text] = resolver
        return resolver


class EventDecoder:
    """Decodes the records of one input topic."""

    def __init__(self, topic: str, lookup: SchemaLookup) -> None:
        self._values = ValueDecoder(EVENT_SCHEMAS[topic], lookup)
        self.registered_forms = self._values.registered_forms

    def __call__(self, key: bytes | None, value: bytes | None) -> Event | None:
        """Return the event, or None if undecodable. Raises ClusterError if the schema source is unavailable."""
        if value is None or is_oversize(key, value):
            return None
        try:
            return cast(Event, self._values.decode(value))
        except DecodeError:
            return None


def is_oversize(key: bytes | None, value: bytes | None) -> bool:
    return len(key or b"") + len(value or b"") > MAX_RECORD_BYTES


def undecodable_call_id(key: bytes | None, value: bytes | None) -> str:
    """Return the call_id to report for an undecodable record: its key if usable, otherwise ""."""
    if key is None or is_oversize(key, value):
        return ""
    try:
        return key.decode("utf-8")
    except UnicodeDecodeError:
        return ""


def encode_event(event: Event) -> bytes:
    """Encode a framed event, with schema version 1 where possible so that older processors can read it."""
    schema = EVENT_SCHEMAS[TOPIC_OF_EVENT[type(event)]]
    if type(event) is ToolCall and not event.labels:
        schema = _FIRST_TOOL_CALL
    return frame(schema) + encode_body(schema, event)


def _tail(decided_at_ms: int, checkpoint: Checkpoint | None, encode: Encoder) -> bytes:
    return write_long(decided_at_ms) + (b"\0" if checkpoint is None else b"\2" + encode(checkpoint))


class DecisionEncoder:
    """Encodes each decision once for both the hash chain and the topic. Not thread-safe.

    The *trailer* is the last two fields, `decided_at_ms` and `checkpoint`. The chain hashes them as 0 and null (two
    bytes), and `build_value` replaces those bytes with the real values.

    Rules version 1 uses the first release's encoding, so old and new processors compute the same chain.
    """

    def __init__(self, rules_version: int = RULES_VERSION) -> None:
        form = _FIRST_DECISION if rules_version == 1 else "decision"
        self._encode = own_encoder(form)
        self._frame = frame(form)
        self._encode_checkpoint = checkpoint_encoders()[self._frame[2:]]
        self._value = BytesWriter()

    def body(self, decision: Decision) -> bytes:
        """Return the bytes to hash: no frame, and a zeroed trailer."""
        assert decision.decided_at_ms == 0, "the chain takes it as zero"
        assert decision.checkpoint is None, "the chain takes it as null"
        return self._encode(decision)

    def tail(self, decided_at_ms: int, checkpoint: Checkpoint | None) -> bytes:
        """Encode a trailer, which the decisions of a batch can share."""
        return _tail(decided_at_ms, checkpoint, self._encode_checkpoint)

    def value(self, body: bytes, tail: bytes) -> bytes:
        """Build the record value from the results of `encode_for_chain` and `encode_trailer`."""
        value = self._value
        value.truncate(0)
        value.write(self._frame)
        value.write(body)
        value.truncate(len(value) - 2)
        value.write(tail)
        return value.getvalue()


def encode_record(record: CallRecord) -> bytes:
    return frame("call_record") + encode_body("call_record", record)


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """Encode a checkpoint for `epoch-table`, in the schema version of the decision that carries it."""
    schema = _FIRST_CHECKPOINT if checkpoint.continues is None else "checkpoint"
    return frame(schema) + encode_body(schema, checkpoint)


class Glance(NamedTuple):
    """The fields needed to tell whether a decision is sealed, that is, confirmed by a checkpoint."""

    seq: int
    checkpoint: Checkpoint | None


_ONLY_IN_CHECKPOINTS: Final = (b"tool-calls", b"compensations")
"""A checkpoint lists every input topic, so a value that lacks one of these names has no checkpoint."""


class OutputDecoder:
    """Decodes the processor's output. Nothing else writes these topics, so a DecodeError means corruption."""

    def __init__(self, lookup: SchemaLookup) -> None:
        self._known_frames = {frame("decision")}
        """Frames of the decision schemas seen so far. All have `seq` as their first field."""
        self._decisions = ValueDecoder("decision", lookup)
        self._records = ValueDecoder("call_record", lookup)
        self._checkpoints = ValueDecoder("checkpoint", lookup)

    def decision(self, value: bytes | None) -> Decision:
        return cast(Decision, self._decisions.decode(value))

    def chained(self, value: bytes, decision: Decision) -> bytes:
        """Return the bytes that the writer hashed: the value without its frame, and with a zeroed trailer."""
        encode_checkpoint = checkpoint_encoders().get(value[2:FRAME_BYTES])
        if encode_checkpoint is not None:
            tail = _tail(decision.decided_at_ms, decision.checkpoint, encode_checkpoint)
            if value.endswith(tail):
                return value[FRAME_BYTES : -len(tail)] + b"\0\0"
        return self._decisions.written_before("decided_at_ms", value) + b"\0\0"

    def glance(self, value: bytes | None) -> Glance:
        """Read only a decision's seq and checkpoint, which readers need even for decisions they skip.

        This is ten times faster than a full decode if there is no checkpoint.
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
        return cast(CallRecord, self._records.decode(value))

    def checkpoint(self, value: bytes | None) -> Checkpoint:
        return cast(Checkpoint, self._checkpoints.decode(value))


def event_decoders(lookup: SchemaLookup) -> tuple[EventDecoder, ...]:
    return tuple(EventDecoder(topic, lookup) for topic in INPUT_TOPICS)
