"""Presents a live log and its archived records as one continuous log.

Archived records keep their offsets. If the archive has offsets 0 to 120 and the live log starts at 100, a read takes
0 to 99 from the archive and the rest from the log.

There can also be a gap between the two. In an input topic that is normal, since Kafka retention can delete records
before they are archived, and the topic then starts after the gap. In the `decisions` topic, the read fails.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Generic, TypeVar, cast

from epochfence.audit.archive import Extent, LogSource
from epochfence.audit.erasure import mark_erased
from epochfence.audit.segmented_archive import ArchivedHistory, SegmentedArchive
from epochfence.log.file.history import FileHistory
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicLayout
from epochfence.wire.codec import OutputDecoder

if TYPE_CHECKING:
    from epochfence.log.kafka.reader import KafkaHistory

LiveHistoryT = TypeVar("LiveHistoryT", FileHistory, "KafkaHistory")


class LogWithArchive:
    """A `LogSource` whose partitions start where the archive does, and end where the live log does."""

    def __init__(self, live_log: LogSource, archive: SegmentedArchive) -> None:
        self.log = live_log
        self._archive = archive
        self.prefix = live_log.prefix
        self.facts = live_log.facts
        self.lookup = live_log.lookup
        self.partitions: Mapping[int, Extent] = {
            partition: Extent(extent.begins_after) for partition, extent in archive.partitions.items()
        }

    def partition(self, number: int) -> PartitionHistory:
        archived = ArchivedHistory(self._archive, number)
        live = self.log.partition(number)
        if isinstance(live, FileHistory):
            return _JoinedFileHistory(archived, live, self.log)
        return _JoinedKafkaHistory(archived, cast("KafkaHistory", live), self.facts)


class _JoinedHistory(Generic[LiveHistoryT]):
    def __init__(self, archived: ArchivedHistory, live: LiveHistoryT, layout: TopicLayout) -> None:
        self._archived = archived
        self._layout = layout
        self._live: LiveHistoryT = live

    def _extend_bounds(self, topic: str, live_bounds: Bounds) -> Bounds:
        """Extend the live bounds back to the start of the archive, unless retention left a gap between them."""
        if topic not in (self._layout.decisions_topic, *self._layout.input_topics):
            return live_bounds
        archived_bounds = self._archived.bounds(topic)
        has_gap = archived_bounds.high_watermark < live_bounds.earliest
        if has_gap and topic != self._layout.decisions_topic:  # missing decisions fail the read instead
            return live_bounds
        return live_bounds._replace(earliest=min(live_bounds.earliest, archived_bounds.earliest))

    def bounds(self, topic: str) -> Bounds:
        return self._extend_bounds(topic, self._live.bounds(topic))

    def _read_archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._archived.read(topic, start, end, require_complete=True)

    def _read_joined(
        self, topic: str, start: int, end: int, read_live: Callable[[int], Iterator[LogRecord]]
    ) -> Iterator[LogRecord]:
        """Yield the archived part of the range, then the rest from `read_live(start_offset)`."""
        bounds = self._live.bounds(topic)
        live_start = bounds.earliest
        if start < live_start and self._extend_bounds(topic, bounds).earliest < live_start:
            yield from self._read_archived(topic, start, min(live_start, end))
        yield from read_live(max(start, live_start))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._read_joined(topic, start, end, lambda offset: self._live.read(topic, offset, end))

    def find_offset_by_time(self, topic: str, timestamp_ms: int) -> int:
        live_bounds = self._live.bounds(topic)
        live_offset = self._live.find_offset_by_time(topic, timestamp_ms)
        earliest = self._extend_bounds(topic, live_bounds).earliest
        if earliest == live_bounds.earliest:
            return live_offset  # the archive adds nothing to this topic
        if live_offset > live_bounds.earliest:
            return live_offset  # the live log starts before that time, so the archive is older still
        archived_offset = self._archived.find_offset_by_time(topic, timestamp_ms)
        return max(earliest, archived_offset) if archived_offset < live_bounds.earliest else live_offset


class _JoinedKafkaHistory(_JoinedHistory["KafkaHistory"]):
    def fetch_stable_offset(self, topic: str) -> int:
        return self._live.fetch_stable_offset(topic)


class _JoinedFileHistory(_JoinedHistory[FileHistory]):
    """A joined partition of a log file. Searches filter only the live records, and return all archived ones."""

    def __init__(self, archived: ArchivedHistory, live: FileHistory, live_log: LogSource) -> None:
        super().__init__(archived, live, live_log.facts)
        self._decoder = OutputDecoder(live_log.lookup)

    def _read_archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the archived records, but prefer an original that is still in the log file.

        The file retains old records that the processor still needs. Their archived copies may have had their user data
        erased.
        """
        retained_records = self._live.read_retained(topic, start, end)
        retained = next(retained_records, None)
        for record in super()._read_archived(topic, start, end):
            while retained is not None and retained.offset < record.offset:
                retained = next(retained_records, None)
            if retained is None or retained.offset != record.offset:
                yield record
            elif retained.key == record.key:
                yield retained
            else:
                # The key was a ledger's name, which erasure replaces too. Mark the original, so that verification does
                # not compare it with its erased input.
                yield mark_erased(retained, self._decoder)

    def read_by_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        return self._read_joined(topic, start, end, lambda offset: self._live.read_by_keys(topic, offset, end, keys))

    def read_containing(self, topic: str, start: int, end: int, substrings: Collection[bytes]) -> Iterator[LogRecord]:
        return self._read_joined(
            topic, start, end, lambda offset: self._live.read_containing(topic, offset, end, substrings)
        )

    def read_unfinished(self) -> Iterator[LogRecord]:
        return self._live.read_unfinished()
