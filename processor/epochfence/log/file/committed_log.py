"""Read or tail the `decisions` or `epoch-table` topic of a SQLite log."""

import heapq
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from epochfence.log.file.database import LogFile, errors_named
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.interface import CommittedRecord, Span

_LOOK_EVERY_S = 0.05


class FileCommittedLog:
    """The SQLite implementation of CommittedTopic. Every visible record is final, so reads never wait."""

    def __init__(self, path: Path, prefix: str, name: str, stop: Callable[[], bool]) -> None:
        """Raises UsageError if there is no log at `path`, or it has another prefix."""
        self._log = LogFile(path, prefix=prefix)
        self._name = name
        self._stop = stop
        self.topic = self._log.prefix + name
        self.partition_count = self._log.facts.partition_count
        self.present_count = self.partition_count
        self.lookup = FileSchemaLookup(path)

    def __enter__(self) -> "FileCommittedLog":
        return self

    def __exit__(self, *_: object) -> None:
        self._log.close()

    def all_of(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return each partition's current offset range."""
        return {
            number: Span(self._log.begin(self._name, number), self._log.end(self._name, number))
            for number in partitions
        }

    def from_now(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return an empty span at the end of each partition, for following only new records."""
        ends = {number: self._log.end(self._name, number) for number in partitions}
        return {number: Span(end, end) for number, end in ends.items()}

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        """Yield the records in `spans` in timestamp order. With `follow`, keep tailing until `stop` returns True."""
        with errors_named(self._log.path):
            yield from self._read(spans)
            positions = {number: span.end for number, span in spans.items()}
            while follow and not self._stop():
                ends = {number: self._log.end(self._name, number) for number in positions}
                yield from self._read({number: Span(start, ends[number]) for number, start in positions.items()})
                if positions == ends:
                    time.sleep(_LOOK_EVERY_S)
                positions = ends

    def _read(self, spans: Mapping[int, Span]) -> Iterator[CommittedRecord]:
        records = [self._records(number, span) for number, span in spans.items() if span.start < span.end]
        for record in heapq.merge(*records, key=lambda record: record.timestamp_ms):
            if self._stop():
                return
            yield record

    def _records(self, number: int, span: Span) -> Iterator[CommittedRecord]:
        # Ignore the span for the table: an update moves a row to a new offset, possibly past the span's end.
        if self._name == "epoch-table":
            rows = self._log.table_rows(number)
        else:
            rows = self._log.rows(self._name, number, *span, whole=True)
        for row in rows:
            yield CommittedRecord(number, *row)
