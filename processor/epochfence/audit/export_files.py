"""Reads and writes the Avro container files of an export. Each log record is one Avro datum.

The log's hash chain covers the exact bytes of each record, so an export must reproduce them. A datum has a decoded
`value`, for ordinary Avro tools, and the original bytes in `raw`. `raw` is null in the common case where the original
equals `C3 01` + schema fingerprint + the encoding of `value`. It is stored for other schemas and framings, and for
undecodable values. Kafka headers are omitted, because the chain does not cover them.
"""

import json
import zlib
from collections.abc import Iterator, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from epochfence.errors import LogError
from epochfence.log.interface import LogRecord
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, SCHEMAS
from epochfence.wire.codec import (
    FRAME_BYTES,
    SINGLE_OBJECT_MAGIC,
    SchemaLookup,
    ValueDecoder,
    encode_body,
    frame,
    is_oversize,
)
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.schemas import EVENT_SCHEMAS, load_schema
from epochfence.wire.varint import read_branch, read_length, read_long, write_long

# ---- Avro object container files --------------------------------------------------------------------------------
# Implemented by hand, because Avro libraries decode each datum into a dict and we need its exact bytes. The codec is
# deflate, which every Avro implementation supports.


_MAGIC = b"Obj\x01"
_SYNC_BYTES = 16
CODEC = "deflate"
_BLOCK_BYTES = 256 << 10
"""The size of a block before compression."""
_MAX_BLOCK_BYTES = 128 << 20
"""Size limit when reading a block. A record is at most 8 MiB, but may be stored twice (`value` and `raw`)."""
_READ_AHEAD = 1 << 20
_HEAD_BYTES = 20
"""A block header is two varints (record count and length) of at most ten bytes each."""


class Written(NamedTuple):
    records: int
    size_bytes: int
    sha256: str


class ContainerWriter:
    """Writes an Avro container file, buffering one block at a time."""

    def __init__(self, file: BinaryIO, schema: Mapping[str, Any]) -> None:
        text = json.dumps(schema).encode()
        # Derived from the schema instead of random, so that exports are reproducible.
        self._sync = sha256(text).digest()[:_SYNC_BYTES]
        self._file = file
        self._hash = sha256()
        self._records = self._size_bytes = 0
        self._block: list[bytes] = []
        self._block_bytes = 0
        metadata = {b"avro.schema": text, b"avro.codec": CODEC.encode()}
        entries = b"".join(_bytes(key) + _bytes(value) for key, value in metadata.items())
        self._write(_MAGIC + write_long(len(metadata)) + entries + write_long(0) + self._sync)

    def append(self, datum: bytes) -> None:
        self._block.append(datum)
        self._block_bytes += len(datum)
        if self._block_bytes >= _BLOCK_BYTES:
            self._flush()

    def end(self) -> Written:
        self._flush()
        return Written(self._records, self._size_bytes, self._hash.hexdigest())

    def _flush(self) -> None:
        if not self._block:
            return
        # Avro uses raw deflate, without the zlib header.
        compressor = zlib.compressobj(wbits=-15)
        packed = compressor.compress(b"".join(self._block)) + compressor.flush()
        self._write(write_long(len(self._block)) + _bytes(packed) + self._sync)
        self._records += len(self._block)
        self._block = []
        self._block_bytes = 0

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._hash.update(data)
        self._size_bytes += len(data)


def _bytes(data: bytes) -> bytes:
    return write_long(len(data)) + data


class AvroBlock(NamedTuple):
    """A decompressed block. `position` is its byte position in the file."""

    position: int
    records: int
    data: bytes


class ContainerReader:
    """Reads an Avro container file one block at a time. Raises LogError if it is malformed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with path.open("rb") as file:
            try:
                metadata = self._header(file.read(_READ_AHEAD))
                schema = json.loads(metadata[b"avro.schema"])
            except (DecodeError, ValueError, KeyError, IndexError, RecursionError) as error:
                raise self._wrong(f"its header cannot be read ({type(error).__name__})") from None
        if metadata.get(b"avro.codec", b"null") != CODEC.encode():
            raise self._wrong(f"its codec is not {CODEC}")
        self.schema: Any = schema

    def _header(self, data: bytes) -> dict[bytes, bytes]:
        """Return the file's metadata, and set the sync marker and the position of the first block."""
        metadata = {}
        i = len(_MAGIC)
        if data[:i] != _MAGIC:
            raise ValueError("no magic")
        while True:
            count, i = read_long(data, i)
            if count == 0:
                break
            for _ in range(count):
                key, i = _read_bytes(data, i)
                metadata[key], i = _read_bytes(data, i)
        self._sync = data[i : i + _SYNC_BYTES]
        self.first_block = i + _SYNC_BYTES
        if len(self._sync) != _SYNC_BYTES:
            raise ValueError("no sync marker")
        return metadata

    def blocks(self, position: int) -> Iterator[AvroBlock]:
        with self._path.open("rb", buffering=_READ_AHEAD) as file:
            file.seek(position)
            while head := file.read(_HEAD_BYTES):
                try:
                    count, i = read_long(head, 0)
                    length, i = read_long(head, i)
                except (DecodeError, IndexError):
                    raise self._wrong(f"its block at byte {position} cannot be read") from None
                file.seek(position + i)
                packed = b""
                if 0 <= length <= _MAX_BLOCK_BYTES:
                    packed = file.read(length)
                if count < 0 or len(packed) != length or file.read(_SYNC_BYTES) != self._sync:
                    raise self._wrong(f"its block at byte {position} is cut off, or is followed by other bytes")
                yield AvroBlock(position, count, self._unpacked(packed, position))
                position = file.tell()

    def _unpacked(self, packed: bytes, position: int) -> bytes:
        decompressor = zlib.decompressobj(wbits=-15)
        try:
            data = decompressor.decompress(packed, _MAX_BLOCK_BYTES)
        except zlib.error as error:
            raise self._wrong(f"its block at byte {position} cannot be unpacked: {error}") from None
        if not decompressor.eof:
            raise self._wrong(f"its block at byte {position} is not whole, or larger than {_MAX_BLOCK_BYTES} bytes")
        return data

    def _wrong(self, why: str) -> LogError:
        return LogError(f"{self._path}: {why}")


def _read_bytes(data: bytes, i: int) -> tuple[bytes, int]:
    length, i = read_length(data, i)
    return data[i : i + length], i + length


# ---- record encoding -------------------------------------------------------------------------------------------------


VALUE_SCHEMAS: dict[str, tuple[str, ...]] = {
    **{topic: (schema,) for topic, schema in EVENT_SCHEMAS.items()},
    DECISIONS: ("decision",),
    EPOCH_TABLE: ("call_record", "checkpoint"),
    SCHEMAS: (),
}
"""Topic (without prefix) -> the schemas of its values. The values of `schemas` are JSON text and stay raw."""

_NULL = write_long(0)
_ONE = write_long(1)


def record_schema(topic: str) -> dict[str, Any]:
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


class RecordEncoder:
    """Encodes the records of one topic."""

    def __init__(self, topic: str, lookup: SchemaLookup) -> None:
        self._is_input = topic in EVENT_SCHEMAS
        self._schemas = [
            (write_long(branch), schema, frame(schema), ValueDecoder(schema, lookup))
            for branch, schema in enumerate(VALUE_SCHEMAS[topic], 1)
        ]

    def __call__(self, record: LogRecord) -> bytes:
        """Encode a record as a datum. Raises ClusterError if its writer schema cannot be fetched."""
        raw, branch, body = self._value(record)
        return b"".join(
            (
                write_long(record.offset),
                write_long(record.timestamp_ms),
                _nullable(record.key),
                _nullable(raw),
                write_long(len(body)),
                branch,
                body,
            )
        )

    def _value(self, record: LogRecord) -> tuple[bytes | None, bytes, bytes]:
        """Return the `raw` field, and the union branch and Avro body of the `value` field."""
        value = record.value
        if value is None or (self._is_input and is_oversize(record.key, value)):
            return value, _NULL, b""
        # Use the first schema that decodes the value, starting with the one whose header matches.
        for branch, schema, header, decoder in sorted(
            self._schemas, key=lambda candidate: not value.startswith(candidate[2])
        ):
            try:
                body = encode_body(schema, decoder.decode(value))
            except DecodeError:
                continue
            same = value.startswith(header) and value[FRAME_BYTES:] == body
            return None if same else value, branch, body
        return value, _NULL, b""


def _nullable(data: bytes | None) -> bytes:
    if data is None:
        return _NULL
    return _ONE + write_long(len(data)) + data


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

    def records(self, block: AvroBlock) -> Iterator[LogRecord]:
        """Yield the block's records. Raises DecodeError if the bytes do not match the schema."""
        data = block.data
        i = 0
        try:
            for _ in range(block.records):
                offset, i = read_long(data, i)
                timestamp_ms, i = read_long(data, i)
                key, i = _read_nullable(data, i)
                raw, i = _read_nullable(data, i)
                length, i = read_long(data, i)
                branch, i = read_long(data, i)
                header = self._headers[branch]
                end = i + length
                if length < 0 or branch < 0 or end > len(data):
                    raise DecodeError(f"the value at byte {i} goes beyond the end, or is of no branch")
                if raw is None and header:
                    raw = header + data[i:end]
                yield LogRecord(offset, timestamp_ms, key, raw)
                i = end
        except IndexError:
            raise DecodeError("a record is cut off") from None
        if i != len(data):
            raise DecodeError(f"{len(data) - i} bytes are left over")


def _read_nullable(data: bytes, i: int) -> tuple[bytes | None, int]:
    branch, i = read_branch(data, i) if data[i] else (0, i + 1)
    if branch == 0:
        return None, i
    length, i = read_long(data, i)
    end = i + length
    if not i <= end <= len(data):
        raise DecodeError(f"the length before byte {i} is negative or goes beyond the end")
    return data[i:end], end
