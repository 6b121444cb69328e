"""Adapt a SQLite log to the read protocols in `log/interface.py`, for recovery, audits and clients."""

from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from epochfence.log.file.database import SCHEMAS, LogFile
from epochfence.log.interface import Bounds, LogRecord
from epochfence.wire.fingerprint import fingerprint_key, matches_schema_key

REGISTRY_KEY_PREFIX = b"registry id "
"""Schemas copied from a schema registry are stored in `schemas` under this prefix plus their id."""
_to_record = partial(tuple.__new__, LogRecord)  # like `LogRecord._make`, without a Python frame for each record


class FileHistory:
    """Reads and searches one partition. Offset ranges are [start, end). Use it only on the LogFile's thread."""

    def __init__(self, partition: int, log: LogFile) -> None:
        self._partition = partition
        self._log = log

    def _strip_prefix(self, topic: str) -> str:
        return topic.removeprefix(self._log.prefix)

    def bounds(self, topic: str) -> Bounds:
        """Return the unarchived offset range. A gap within it means corruption."""
        name = self._strip_prefix(topic)
        return Bounds(self._log.start_offset(name, self._partition), self._log.end_offset(name, self._partition))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records in the range. `epoch-table` ignores `end`, because updates move rows to new offsets."""
        name = self._strip_prefix(topic)
        if name == "epoch-table":
            return map(_to_record, self._log.read_table(self._partition, start))
        return map(_to_record, self._log.read_rows(name, self._partition, start, end, fail_if_archived=True))

    def read_retained(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records in an archived range that were left in the file because `epoch-table` needs them."""
        return map(_to_record, self._log.read_rows(self._strip_prefix(topic), self._partition, start, end))

    def find_offset_by_time(self, topic: str, timestamp_ms: int) -> int:
        return self._log.find_offset_by_time(self._strip_prefix(topic), self._partition, timestamp_ms)

    def read_by_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        rows = self._log.read_by_keys(self._strip_prefix(topic), self._partition, start, end, keys)
        return map(_to_record, rows)

    def read_containing(self, topic: str, start: int, end: int, substrings: Collection[bytes]) -> Iterator[LogRecord]:
        rows = self._log.read_containing(self._strip_prefix(topic), self._partition, start, end, substrings)
        return map(_to_record, rows)

    def read_unfinished(self) -> Iterator[LogRecord]:
        return map(_to_record, self._log.read_unfinished(self._partition))


class FileSchemaLookup:
    """Resolves and caches the Avro writer schemas stored in the log's `schemas` topic."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._schemas_by_fingerprint: dict[str, str] = {}
        self._schemas_by_id: dict[int, str] = {}

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        key = fingerprint_key(fingerprint)
        if key not in self._schemas_by_fingerprint:
            with LogFile(self._path) as log:
                for _, _, _, value in log.read_newest_first(SCHEMAS, 0, key.encode()):
                    text = value.decode("utf-8", "replace")
                    if matches_schema_key(key, text):
                        self._schemas_by_fingerprint[key] = text
        return self._schemas_by_fingerprint.get(key)

    def by_registry_id(self, schema_id: int) -> str | None:
        """Return the JSON text of a schema that `epochfence import` copied from a schema registry, or None."""
        if schema_id not in self._schemas_by_id:
            with LogFile(self._path) as log:
                for _, _, _, value in log.read_newest_first(SCHEMAS, 0, REGISTRY_KEY_PREFIX + str(schema_id).encode()):
                    self._schemas_by_id[schema_id] = value.decode("utf-8", "replace")
        return self._schemas_by_id.get(schema_id)
