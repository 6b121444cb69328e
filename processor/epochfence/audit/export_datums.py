"""Converts between log records and the Avro datums in the files of an export or a backup.

The log's hash chain covers the exact bytes of each record, so an export must reproduce them. A datum has a decoded
`value`, for ordinary Avro tools, and the original bytes in `raw`. `raw` is null in the common case where the original
equals `C3 01` + schema fingerprint + the encoding of `value`. It is stored for other schemas and framings, and for
undecodable values. Kafka headers are omitted, because the chain does not cover them.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from epochfence.audit.export_files import AvroBlock
from epochfence.log.interface import LogRecord
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, SCHEMAS
from epochfence.wire.bundled_codecs import get_encoder
from epochfence.wire.codec import FRAME_BYTES, SINGLE_OBJECT_MAGIC, SchemaLookup, ValueDecoder, get_frame, is_oversize
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.schemas import EVENT_SCHEMAS, load_schema
from epochfence.wire.varint import read_branch, read_long, write_long

VALUE_SCHEMAS: dict[str, tuple[str, ...]] = {
    **{topic: (schema,) for topic, schema in EVENT_SCHEMAS.items()},
    DECISIONS: ("decision",),
    EPOCH_TABLE: ("call_record", "checkpoint"),
    SCHEMAS: (),
}
"""Topic (without prefix) -> the schemas of its values. The values of `schemas` are JSON text and stay raw."""

_NULL_BRANCH: Final = write_long(0)
_BYTES_BRANCH: Final = write_long(1)
_NO_VALUE: Final = write_long(0) + _NULL_BRANCH  # `value_bytes` and `value`


def build_record_schema(topic: str) -> dict[str, Any]:
    name = "".join(word.capitalize() for word in topic.split("-"))
    fields: list[dict[str, Any]] = [
        {"name": "offset", "type": "long", "doc": "In its partition of the topic."},
        {"name": "timestamp_ms", "type": "long", "doc": "The broker's, milliseconds since 1970."},
        {"name": "key", "type": ["null", "bytes"], "doc": "The call_id in UTF-8. A sender can set any bytes."},
        {
            "name": "raw",
            "type": ["null", "bytes"],
            "doc": "The value's bytes, unless they are C3 01, the fingerprint of the schema, and `value`.",
        },
        {"name": "value_bytes", "type": "long", "doc": "Length of `value` in Avro; 0 if it is null."},
        {
            "name": "value",
            "type": ["null", *(load_schema(schema) for schema in VALUE_SCHEMAS[topic])],
            "doc": "The decoded value. Null if there is none, or if it does not decode.",
        },
    ]
    return {
        "type": "record",
        "name": f"{name}Record",
        "namespace": "epochfence.export",
        "doc": f"A record of {topic}, as `epochfence audit export` wrote it.",
        "fields": fields,
    }


class _ValueSchema:
    def __init__(self, branch: int, name: str, lookup: SchemaLookup) -> None:
        self.union_branch = write_long(branch)
        self.header = get_frame(name)
        self.decoder = ValueDecoder(name, lookup)
        self.encode = get_encoder(name)


class RecordEncoder:
    def __init__(self, topic: str, lookup: SchemaLookup) -> None:
        self._is_input = topic in EVENT_SCHEMAS
        self._schemas = [_ValueSchema(branch, name, lookup) for branch, name in enumerate(VALUE_SCHEMAS[topic], 1)]

    def __call__(self, record: LogRecord) -> bytes:
        """Encode a record as a datum. Raises ClusterError if its writer schema cannot be fetched."""
        raw, branch, body = self._encode_value(record)
        metadata = write_long(record.offset) + write_long(record.timestamp_ms) + _encode_nullable(record.key)
        return b"".join((metadata, _encode_nullable(raw), write_long(len(body)), branch, body))

    def _encode_value(self, record: LogRecord) -> tuple[bytes | None, bytes, bytes]:
        """Return the `raw` field, and the union branch and Avro body of the `value` field."""
        value = record.value
        if value is None or (self._is_input and is_oversize(record.key, value)):
            return value, _NULL_BRANCH, b""
        # Use the first schema that decodes the value, starting with the one whose header matches.
        candidates = [schema for schema in self._schemas if value.startswith(schema.header)]
        candidates += [schema for schema in self._schemas if not value.startswith(schema.header)]
        for schema in candidates:
            try:
                body = schema.encode(schema.decoder.decode(value))
            except DecodeError:
                continue
            round_trips = value.startswith(schema.header) and value[FRAME_BYTES:] == body
            return None if round_trips else value, schema.union_branch, body
        return value, _NULL_BRANCH, b""


def encode_raw_record(record: LogRecord) -> bytes:
    """Encode a record as a datum with a null `value`, which no change of the log's schemas affects."""
    metadata = write_long(record.offset) + write_long(record.timestamp_ms) + _encode_nullable(record.key)
    return b"".join((metadata, _encode_nullable(record.value), _NO_VALUE))


def _encode_nullable(data: bytes | None) -> bytes:
    return _NULL_BRANCH if data is None else _BYTES_BRANCH + write_long(len(data)) + data


class RecordDecoder:
    """Restores the original records of one file byte for byte, whichever schema version wrote them."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        """Raises ValueError if `schema` is not an export schema."""
        try:
            names = [field["name"] for field in schema["fields"]]
            branches = schema["fields"][-1]["type"][1:]
            self._headers = [b"", *(SINGLE_OBJECT_MAGIC + fingerprint(branch) for branch in branches)]
        except (KeyError, TypeError, IndexError, ValueError):
            raise ValueError("its schema is not that of an export") from None
        if names != ["offset", "timestamp_ms", "key", "raw", "value_bytes", "value"]:
            raise ValueError("its schema is not that of an export")

    def decode_block(self, block: AvroBlock) -> Iterator[LogRecord]:
        """Yield the block's records. Raises DecodeError if the bytes do not match the schema."""
        data = block.data
        cursor = 0
        try:
            for _ in range(block.records):
                offset, cursor = read_long(data, cursor)
                timestamp_ms, cursor = read_long(data, cursor)
                key, cursor = _read_nullable(data, cursor)
                raw, cursor = _read_nullable(data, cursor)
                length, cursor = read_long(data, cursor)
                branch, cursor = read_long(data, cursor)
                header = self._headers[branch]
                end = cursor + length
                if length < 0 or branch < 0 or end > len(data):
                    raise DecodeError(f"the value at byte {cursor} is truncated or has an invalid union index")
                if raw is None and header:
                    raw = header + data[cursor:end]
                yield LogRecord(offset, timestamp_ms, key, raw)
                cursor = end
        except IndexError:
            raise DecodeError("a record is cut off") from None
        if cursor != len(data):
            raise DecodeError(f"{len(data) - cursor} bytes are left over")


def _read_nullable(data: bytes, cursor: int) -> tuple[bytes | None, int]:
    branch, cursor = read_branch(data, cursor) if data[cursor] else (0, cursor + 1)
    if branch == 0:
        return None, cursor
    length, cursor = read_long(data, cursor)
    end = cursor + length
    if not cursor <= end <= len(data):
        raise DecodeError(f"the length before byte {cursor} is negative or goes beyond the end")
    return data[cursor:end], end
