"""Packs ranges of records into a backup's objects, holding one object in memory."""

import pickle
from collections.abc import Iterable
from contextlib import closing
from io import BytesIO
from tempfile import TemporaryFile

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.downloads import RECORD_SCHEMA
from epochfence.audit.backups.points import Piece, StoredObject, create_object_name
from epochfence.audit.backups.scratch import ScratchDirectory
from epochfence.audit.backups.stores import Store, create_once
from epochfence.audit.export_datums import encode_raw_record
from epochfence.audit.export_files import ContainerWriter
from epochfence.log.interface import Bounds, LogRecord
from epochfence.log.topics import EPOCH_TABLE, INPUT_TOPICS
from epochfence.logger import Logger
from epochfence.wire.codec import CHECKPOINT_KEY, NO_REGISTRY_ID, OutputDecoder, SchemaLookup, parse_registry_id
from epochfence.wire.errors import DecodeError

log = Logger()

OBJECT_BYTES = 8 << 20


class ObjectWriter:
    """Writes objects of one point into `directory`, or a single one unless `is_split`."""

    def __init__(
        self, store: Store, directory: str, point_number: int, lookup: SchemaLookup, *, is_split: bool = True
    ) -> None:
        self._is_split = is_split
        self._store, self._directory, self._point_number, self._lookup = store, directory, point_number, lookup
        self._objects: list[StoredObject] = []
        self.registry_schemas: dict[int, str | None] = {}
        """What the registry has answered, by id."""
        self._begin_object()

    def _begin_object(self) -> None:
        self._buffer = BytesIO()
        self._container = ContainerWriter(self._buffer, RECORD_SCHEMA)
        self._pieces: list[Piece] = []
        self._registry_ids: set[int] = set()

    def write(self, topic: str, partition: int, bounds: Bounds, records: Iterable[LogRecord]) -> LogRecord | None:
        """Add all records of a range, and return the last. `topic` has no prefix."""
        record = None
        first_offset = bounds.earliest
        is_input = topic in INPUT_TOPICS
        for record in records:
            if self._is_split and self._buffer.tell() >= OBJECT_BYTES:
                self._end_piece(topic, partition, Bounds(first_offset, record.offset))
                self._store_object()
                first_offset = record.offset
            self._container.append(encode_raw_record(record))
            if is_input:
                self._registry_ids.add(parse_registry_id(record.value or b""))
        self._end_piece(topic, partition, Bounds(first_offset, bounds.high_watermark))
        return record

    def _end_piece(self, topic: str, partition: int, bounds: Bounds) -> None:
        position, size_bytes, records = self._container.end_blocks()
        if bounds.earliest < bounds.high_watermark or not self._is_split:
            piece = Piece(
                topic=topic,
                partition=partition,
                first_offset=bounds.earliest,
                next_offset=bounds.high_watermark,
                records=records,
                position=position,
                size_bytes=size_bytes,
            )
            self._pieces.append(piece)

    def _store_object(self) -> None:
        stats = self._container.finish()
        schemas = {str(number): self._fetch_registry_schema(number) for number in self._registry_ids - {NO_REGISTRY_ID}}
        stored = StoredObject(
            name=create_object_name(self._directory, self._point_number, ".avro"),
            size_bytes=stats.size_bytes,
            sha256=stats.sha256,
            pieces=self._pieces,
            registry_schemas={number: text for number, text in schemas.items() if text is not None},
        )
        create_once(self._store, stored.name, self._buffer.getvalue())
        self._objects.append(stored)
        self._begin_object()

    def _fetch_registry_schema(self, number: int) -> str | None:
        if number not in self.registry_schemas:
            self.registry_schemas[number] = self._lookup.by_registry_id(number)
            if self.registry_schemas[number] is None:
                hint = "unless the processor rejects these events, set schema_registry_url as for the processor"
                log.warning("a restore may lack the schema of some events", registry_id=number, hint=hint)
        return self.registry_schemas[number]

    def finish(self) -> list[StoredObject]:
        if self._pieces:
            self._store_object()
        return self._objects


def copy_table(source: LogSource, partition: int, writer: ObjectWriter) -> int | None:
    """Copy a partition of `epoch-table`, and return its seq, or None if it has no checkpoint. May raise OSError.

    Only the newest row of each key is kept, because Kafka may not have compacted away the bodies of forgotten calls.
    """
    history, topic = source.partition(partition), source.facts.table_topic
    newest_offsets: dict[bytes | None, int] = {}
    checkpoint_bytes = None
    count = 0
    with closing(ScratchDirectory()) as scratch, TemporaryFile(dir=scratch.path) as spool:
        for record in history.read(topic, *history.bounds(topic)):
            newest_offsets.pop(record.key, None)
            if record.key == CHECKPOINT_KEY:
                checkpoint_bytes = record.value
            if record.value is not None:
                newest_offsets[record.key] = record.offset
                pickle.dump(tuple(record), spool)
                count += 1
        try:
            seq = OutputDecoder(source.lookup).decode_checkpoint(checkpoint_bytes).seq
        except DecodeError:
            return None
        spool.seek(0)
        records = (LogRecord(*pickle.load(spool)) for _ in range(count))
        rows = (record for record in records if newest_offsets.get(record.key) == record.offset)
        writer.write(EPOCH_TABLE, partition, Bounds(0, max(newest_offsets.values()) + 1), rows)
    return seq
