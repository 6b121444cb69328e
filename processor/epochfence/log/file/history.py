"""Reads a log in a file, for a start, an audit and the clients."""

from collections.abc import Collection, Iterator
from pathlib import Path

from epochfence.log.file.database import SCHEMAS, LogFile
from epochfence.log.interface import Bounds, LogRecord
from epochfence.wire.fingerprint import fingerprint_key, is_under_its_key

REGISTRY_KEY = b"registry id "
"""With an id after it, the key in `schemas` of a registry's schema."""


class FileHistory:
    """The records of partition `number` in a file, with searches by time, key and content. For the thread of its
    LogFile."""

    def __init__(self, number: int, log: LogFile) -> None:
        self._number = number
        self._log = log

    def _name(self, topic: str) -> str:
        return topic.removeprefix(self._log.prefix)

    def bounds(self, topic: str) -> Bounds:
        """The first offset that is not archived, and the end. A record that is missing between them is damage."""
        name = self._name(topic)
        return Bounds(self._log.begin(name, self._number), self._log.end(name, self._number))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """The records from `start` to before `end`. Of `epoch-table` it gives all from `start` on, because a record can
        move."""
        name = self._name(topic)
        if name == "epoch-table":
            return map(LogRecord._make, self._log.table_rows(self._number, start))
        return map(LogRecord._make, self._log.rows(name, self._number, start, end, whole=True))

    def kept(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """The records in a range before the beginning that an archive has left, because the table needs them."""
        return map(LogRecord._make, self._log.rows(self._name(topic), self._number, start, end))

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        """The offset of the first record at this time or later; otherwise the end."""
        return self._log.since(self._name(topic), self._number, timestamp_ms)

    def with_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        """The records from `start` to before `end` that have one of these keys."""
        return map(LogRecord._make, self._log.of_keys(self._name(topic), self._number, start, end, keys))

    def containing(self, topic: str, start: int, end: int, parts: Collection[bytes]) -> Iterator[LogRecord]:
        """The records from `start` to before `end` whose value contains one of these parts."""
        return map(LogRecord._make, self._log.containing(self._name(topic), self._number, start, end, parts))

    def unfinished(self) -> Iterator[LogRecord]:
        """The records of `epoch-table`, without the closed calls that have no late effect."""
        return map(LogRecord._make, self._log.unfinished_rows(self._number))


class FileSchemaLookup:
    """Finds the schemas of other versions that have written to the log at `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: dict[str, str] = {}
        self._registered: dict[int, str] = {}

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        """The JSON text of the schema, or None."""
        key = fingerprint_key(fingerprint)
        if key not in self._known:
            with LogFile(self._path) as log:
                for _, _, _, value in log.of_key(SCHEMAS, 0, key.encode()):
                    text = value.decode("utf-8", "replace")
                    if is_under_its_key(key, text):
                        self._known[key] = text
        return self._known.get(key)

    def by_registry_id(self, schema_id: int) -> str | None:
        """The schema that an import has brought from the registry of a cluster, or None."""
        if schema_id not in self._registered:
            with LogFile(self._path) as log:
                for _, _, _, value in log.of_key(SCHEMAS, 0, REGISTRY_KEY + str(schema_id).encode()):
                    self._registered[schema_id] = value.decode("utf-8", "replace")
        return self._registered.get(schema_id)
