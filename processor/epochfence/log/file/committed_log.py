"""Read or tail the `decisions` or `epoch-table` topic of a SQLite log."""

import heapq
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from epochfence.log.file.database import LogFile, translate_file_errors
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.interface import CommittedRecord, Span

_POLL_INTERVAL_S = 0.05


class FileCommittedLog:
    """The SQLite implementation of CommittedTopic. Every visible record is final, so reads never wait."""

    def __init__(self, path: Path, prefix: str, name: str, stop: Callable[[], bool]) -> None:
        """Raises UsageError if there is no log at `path`, or it has another prefix."""
        self._log = LogFile(path, prefix=prefix)
        self._name = name
        self._stop = stop
        self.topic = self._log.prefix + name
        self.partition_count = self._log.topic_metadata.partition_count
        self.actual_partition_count = self.partition_count
        self.schema_lookup = FileSchemaLookup(path)

    def __enter__(self) -> "FileCommittedLog":
        return self

    def __exit__(self, *_: object) -> None:
        self._log.close()

    def fetch_full_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        return {
            partition: Span(self._log.start_offset(self._name, partition), self._log.end_offset(self._name, partition))
            for partition in partitions
        }

    def fetch_tail_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        ends = {partition: self._log.end_offset(self._name, partition) for partition in partitions}
        return {partition: Span(end, end) for partition, end in ends.items()}

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        with translate_file_errors(self._log.path):
            yield from self._read_merged(spans)
            positions = {partition: span.end for partition, span in spans.items()}
            while follow and not self._stop():
                ends = {partition: self._log.end_offset(self._name, partition) for partition in positions}
                new_spans = {partition: Span(start, ends[partition]) for partition, start in positions.items()}
                yield from self._read_merged(new_spans)
                if positions == ends:
                    time.sleep(_POLL_INTERVAL_S)
                positions = ends

    def _read_merged(self, spans: Mapping[int, Span]) -> Iterator[CommittedRecord]:
        streams = [self._read_partition(partition, span) for partition, span in spans.items() if span.start < span.end]
        for record in heapq.merge(*streams, key=lambda record: record.timestamp_ms):
            if self._stop():
                return
            yield record

    def _read_partition(self, partition: int, span: Span) -> Iterator[CommittedRecord]:
        # Ignore the span for the table: an update moves a row to a new offset, possibly past the span's end.
        if self._name == "epoch-table":
            rows = self._log.read_table(partition)
        else:
            rows = self._log.read_rows(self._name, partition, *span, fail_if_archived=True)
        for row in rows:
            yield CommittedRecord(partition, *row)
