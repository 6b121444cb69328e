"""Adapt a SQLite log to the read protocols in `log/interface.py`, for recovery, audits and clients."""

from collections.abc import Collection, Iterator
from pathlib import Path

from epochfence.log.file.database import SCHEMAS, LogFile
from epochfence.log.interface import Bounds, LogRecord
from epochfence.wire.fingerprint import fingerprint_key, is_under_its_key

REGISTRY_KEY = b"registry id "
"""Schemas copied from a schema registry are stored in `schemas` under this prefix plus their id."""


class FileHistory:
    """Reads and searches one partition. Offset ranges are [start, end). Use it only on the LogFile's thread."""

    def __init__(self, number: int, log: LogFile) -> None:
        self._number = number
        self._log = log

    def _name(self, topic: str) -> str:
        return topic.removeprefix(self._log.prefix)

    def bounds(self, topic: str) -> Bounds:
        """Return the unarchived offset range. A gap within it means corruption."""
        name = self._name(topic)
        return Bounds(self._log.begin(name, self._number), self._log.end(name, self._number))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records in the range. `epoch-table` ignores `end`, because updates move rows to new offsets."""
        name = self._name(topic)
        if name == "epoch-table":
            return map(LogRecord._make, self._log.table_rows(self._number, start))
        return map(LogRecord._make, self._log.rows(name, self._number, start, end, whole=True))

    def kept(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records in an archived range that were left in the file because `epoch-table` needs them."""
        return map(LogRecord._make, self._log.rows(self._name(topic), self._number, start, end))

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        return self._log.since(self._name(topic), self._number, timestamp_ms)

    def with_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        return map(LogRecord._make, self._log.of_keys(self._name(topic), self._number, start, end, keys))

    def containing(self, topic: str, start: int, end: int, parts: Collection[bytes]) -> Iterator[LogRecord]:
        return map(LogRecord._make, self._log.containing(self._name(topic), self._number, start, end, parts))

    def unfinished(self) -> Iterator[LogRecord]:
        """Yield the `epoch-table` records, skipping closed calls unless they have a late effect."""
        return map(LogRecord._make, self._log.unfinished_rows(self._number))


class FileSchemaLookup:
    """Resolves and caches the Avro writer schemas stored in the log's `schemas` topic."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: dict[str, str] = {}
        self._registered: dict[int, str] = {}

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        """Return the schema's JSON text, or None."""
        key = fingerprint_key(fingerprint)
        if key not in self._known:
            with LogFile(self._path) as log:
                for _, _, _, value in log.of_key(SCHEMAS, 0, key.encode()):
                    text = value.decode("utf-8", "replace")
                    if is_under_its_key(key, text):
                        self._known[key] = text
        return self._known.get(key)

    def by_registry_id(self, schema_id: int) -> str | None:
        """Return the JSON text of a schema that `epochfence import` copied from a schema registry, or None."""
        if schema_id not in self._registered:
            with LogFile(self._path) as log:
                for _, _, _, value in log.of_key(SCHEMAS, 0, REGISTRY_KEY + str(schema_id).encode()):
                    self._registered[schema_id] = value.decode("utf-8", "replace")
        return self._registered.get(schema_id)
