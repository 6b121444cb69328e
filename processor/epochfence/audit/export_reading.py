"""Reads exported and archived records through the same read-only interface (`Archive`) as a live log.

- `ExportSource` reads one export: a directory with a manifest and one Avro file per topic-partition.
- `SegmentedArchive` reads the consecutive exports ("segments") that `epochfence archive` writes.
- `LogWithArchive` joins these segments and the live log into one history.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Generic, TypeVar

from epochfence.audit.archive import Archive, ClusterSource, Extent, FileSource, open_source_log
from epochfence.audit.erasure import mark_erased
from epochfence.audit.export_manifest import MANIFEST_FILE_NAME, read_manifest
from epochfence.audit.export_records import ExportedSchemas, ExportFileReader, ExportHistory
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import LogError, UsageError
from epochfence.log.file.history import FileHistory
from epochfence.log.file.paths import default_log_path, to_file_address
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicFacts
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.topics import SCHEMAS
from epochfence.logger import Logger
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import OutputDecoder, SchemaLookup

log = Logger()

_SEGMENT_DIGITS = 6
WITHOUT_BODIES_SUFFIX = "-without-bodies"
_SEGMENT_PATTERN = re.compile(rf"[0-9]{{{_SEGMENT_DIGITS}}}({WITHOUT_BODIES_SUFFIX}|-erased-before-[0-9]+)?")


LiveHistoryT = TypeVar("LiveHistoryT", FileHistory, KafkaHistory)


class ExportSource:
    def __init__(self, directory: Path) -> None:
        """Raises UsageError if this version cannot read the export, LogError if a file is incomplete."""
        manifest = read_manifest(directory)
        self.prefix = manifest.prefix
        self.facts = manifest.facts()  # the topic metadata, which identifies the log
        self.partitions: Mapping[int, Extent] = {  # the part of each partition's history that is covered
            partition.number: manifest.extent(partition)
            for partition in sorted(manifest.partitions, key=lambda partition: partition.number)
        }
        self._files = {(file.topic, file.partition): ExportFileReader(directory, file) for file in manifest.files}
        registry_schemas = {int(schema_id): text for schema_id, text in manifest.registry_schemas.items()}
        self.lookup: SchemaLookup = ExportedSchemas(self._files[SCHEMAS, 0], registry_schemas)

    def check_files(self) -> None:
        """Raises LogError if any file differs from the manifest."""
        for file in self._files.values():
            file.open_verified()

    def partition(self, number: int) -> PartitionHistory:
        if number not in self.partitions:
            available = ", ".join(map(str, self.partitions))
            raise UsageError(f"partition {number} is not in the export, which has {available or 'none'}")
        return ExportHistory(self.prefix, number, self._files)


# ---- archive segments ------------------------------------------------------------------------------------------------
# Segments are directories named 000001, 000002, and so on. Each starts where the previous one ends, and the live log
# starts within the last segment or at its end. Erasing a segment's payloads (erasure.py) creates a copy with a suffix.
# If several directories share a number, the one that sorts last is current.


def format_segment_name(number: int, erased_before_ms: int | None = None, *, is_all_erased: bool = False) -> str:
    suffix = "" if erased_before_ms is None else f"-erased-before-{erased_before_ms:013}"
    return f"{number:0{_SEGMENT_DIGITS}}{WITHOUT_BODIES_SUFFIX if is_all_erased else suffix}"


def parse_segment_number(path: Path) -> int:
    return int(path.name[:_SEGMENT_DIGITS])


def _list_all_segment_versions(directory: Path) -> list[Path]:
    return sorted(path for path in directory.glob("[0-9]*") if _SEGMENT_PATTERN.fullmatch(path.name))


def list_segments(directory: Path) -> list[Path]:
    """Return the current version of each segment, oldest first."""
    return list({parse_segment_number(path): path for path in _list_all_segment_versions(directory)}.values())


def list_superseded_segments(directory: Path) -> set[Path]:
    """Return the segments that an erased copy has replaced."""
    return set(_list_all_segment_versions(directory)) - set(list_segments(directory))


class SegmentedArchive:
    """Raises UsageError if this version cannot read a segment, and LogError if a file is incomplete."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._open_segment = lru_cache(maxsize=None)(ExportSource)
        paths = list_segments(directory)
        first = self._open_segment(paths[0])
        last = self._open_segment(paths[-1])
        self.prefix = last.prefix
        self.facts = last.facts
        self.lookup = last.lookup
        self.partitions: Mapping[int, Extent] = {
            partition: extent._replace(begins_after=first.partitions[partition].begins_after)
            for partition, extent in last.partitions.items()
        }
        self.first_segment = first

    def partition(self, number: int) -> PartitionHistory:
        return _ArchivedHistory(self, number)

    def iter_segments(self) -> Iterator[tuple[Path, ExportSource]]:
        """List the directory afresh, and open each segment lazily."""
        for path in list_segments(self._directory):
            segment = self._open_segment(path)
            if segment.facts != self.facts:
                raise LogError(f"{path} belongs to a different log than the last segment of {self._directory}")
            yield path, segment


class _ArchivedHistory:
    def __init__(self, archive: SegmentedArchive, partition: int) -> None:
        self._archive = archive
        self._partition = partition

    def find_earliest_offset(self, topic: str) -> int:
        """Return the first offset after the last gap. Kafka retention can delete inputs before they are archived."""
        earliest, end = self._archive.first_segment.partition(self._partition).bounds(topic)
        if topic not in self._archive.facts.input_topics:
            return earliest
        for _, segment in self._archive.iter_segments():
            segment_start, segment_end = segment.partition(self._partition).bounds(topic)
            if segment_start > end:
                earliest = segment_start
            end = segment_end
        return earliest

    def bounds(self, topic: str) -> Bounds:
        *_, (_, last) = self._archive.iter_segments()
        return Bounds(self.find_earliest_offset(topic), last.partition(self._partition).bounds(topic).high_watermark)

    def find_offset_by_time(self, topic: str, timestamp_ms: int) -> int:
        """Return the offset of the first record at or after `timestamp_ms`."""
        for _, segment in reversed(list(self._archive.iter_segments())):
            history = segment.partition(self._partition)
            first = next(history.read(topic, *history.bounds(topic)), None)
            if first is not None and first.timestamp_ms < timestamp_ms:
                return fetch_offset_for_time(history, topic, timestamp_ms)
        return self.find_earliest_offset(topic)

    def read(self, topic: str, start: int, end: int, *, require_complete: bool = False) -> Iterator[LogRecord]:
        """Raises LogError if a segment is missing or, with `require_complete`, if the segments stop before `end`."""
        start = max(start, self.find_earliest_offset(topic))
        if start >= end:
            return
        for path, segment in self._archive.iter_segments():
            history = segment.partition(self._partition)
            segment_start, segment_end = history.bounds(topic)
            if segment_start > start:
                raise LogError(f"the segment before {path} is missing: it has {topic}[{self._partition}]@{start}")
            if start < segment_end:
                yield from history.read(topic, start, end)
                start = segment_end
            if start >= end:
                return
        if require_complete:
            raise LogError(
                f"the newest segments of the archive are missing: they have {topic}[{self._partition}]@{start}"
            )


class LogWithArchive:
    def __init__(self, log: Archive, archive: SegmentedArchive) -> None:
        self.log = log
        self._archive = archive
        self.prefix = log.prefix
        self.facts = log.facts
        self.lookup = log.lookup
        self.partitions: Mapping[int, Extent] = {
            partition: Extent(extent.begins_after) for partition, extent in archive.partitions.items()
        }

    def partition(self, number: int) -> PartitionHistory:
        archived = _ArchivedHistory(self._archive, number)
        live = self.log.partition(number)
        if isinstance(live, FileHistory):
            return _JoinedFileHistory(archived, live, self.log)
        assert isinstance(live, KafkaHistory)
        return _JoinedKafkaHistory(archived, live, self.facts)


class _JoinedHistory(Generic[LiveHistoryT]):
    def __init__(self, archived: _ArchivedHistory, live: LiveHistoryT, topic_metadata: TopicFacts) -> None:
        self._archive = archived
        self._topic_metadata = topic_metadata
        self._live: LiveHistoryT = live

    def _extend_bounds(self, topic: str, live_bounds: Bounds) -> Bounds:
        """Extend the live bounds back to the start of the archive, unless retention left a gap between them."""
        if topic not in (self._topic_metadata.decisions_topic, *self._topic_metadata.input_topics):
            return live_bounds
        archived_bounds = self._archive.bounds(topic)
        has_gap = archived_bounds.high_watermark < live_bounds.earliest
        if has_gap and topic != self._topic_metadata.decisions_topic:  # missing decisions fail the read instead
            return live_bounds
        return live_bounds._replace(earliest=min(live_bounds.earliest, archived_bounds.earliest))

    def bounds(self, topic: str) -> Bounds:
        return self._extend_bounds(topic, self._live.bounds(topic))

    def _read_archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._archive.read(topic, start, end, require_complete=True)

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
        archived_offset = self._archive.find_offset_by_time(topic, timestamp_ms)
        return max(earliest, archived_offset) if archived_offset < live_bounds.earliest else live_offset


class _JoinedKafkaHistory(_JoinedHistory[KafkaHistory]):
    def fetch_stable_offset(self, topic: str) -> int:
        return self._live.fetch_stable_offset(topic)


class _JoinedFileHistory(_JoinedHistory[FileHistory]):
    """A joined partition of a log file. Searches filter only the live records, and return all archived ones."""

    def __init__(self, archived: _ArchivedHistory, live: FileHistory, log: Archive) -> None:
        super().__init__(archived, live, log.facts)
        self._decoder = OutputDecoder(log.lookup)

    def _read_archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the archived records, but prefer an original that is still in the log file.

        The file retains the records that the processor's state needs, while their archived copies may have been erased.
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
                # The keys differ only for a ledger record whose name was erased in the archive.
                yield mark_erased(retained, self._decoder)

    def read_by_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        return self._read_joined(topic, start, end, lambda offset: self._live.read_by_keys(topic, offset, end, keys))

    def read_containing(self, topic: str, start: int, end: int, substrings: Collection[bytes]) -> Iterator[LogRecord]:
        return self._read_joined(
            topic, start, end, lambda offset: self._live.read_containing(topic, offset, end, substrings)
        )

    def read_unfinished(self) -> Iterator[LogRecord]:
        return self._live.read_unfinished()


# ---- opening ----------------------------------------------------------------------------------------------------


def attach_archive(source_log: Archive) -> Archive:
    """Join a log with its archived records, if any. If their directory is missing, warn and return the log alone."""
    path = source_log.archive_directory if isinstance(source_log, FileSource | ClusterSource) else None
    if path is None:
        return source_log
    if not list_segments(path):
        log.warning("the archive of this log is missing, so older calls are left out", path=str(path))
        return source_log
    segments = SegmentedArchive(path)
    if segments.facts != source_log.facts:
        raise LogError(f"{path} has the archive of another log")
    return LogWithArchive(source_log, segments)


def get_live_log(source_log: Archive) -> Archive:
    """Return the log without the archived records that `attach_archive` has joined to it."""
    return source_log.log if isinstance(source_log, LogWithArchive) else source_log


def open_cluster(settings: Settings | None = None) -> Archive:
    """Open the configured Kafka cluster or log file for reading, including its archived records.

    `settings` default to epochfence.toml and the EPOCHFENCE_… variables. If they specify no log, the file in the user's
    data directory is used. A local broker is not detected automatically.

    Raises UsageError if there is no log or a topic is missing, and ClusterError if the cluster is unreachable.
    """
    if settings is None:
        settings = load_settings()
    address = settings.log or settings.bootstrap_servers
    if address is None:
        path = default_log_path()
        if not path.exists():
            raise UsageError(
                "no log is configured: set EPOCHFENCE_LOG=file:PATH, or EPOCHFENCE_BOOTSTRAP_SERVERS=HOST:PORT for "
                "Kafka"
            )
        address = to_file_address(path)
    return attach_archive(open_source_log(settings, address))


def open_export(directory: Path | str) -> Archive:
    """Open an export, or a directory of archive segments. No cluster is needed.

    Raises UsageError if this version cannot read the export, LogError if a file is incomplete.
    """
    directory = Path(directory)
    is_archive = not (directory / MANIFEST_FILE_NAME).exists() and list_segments(directory)
    return SegmentedArchive(directory) if is_archive else ExportSource(directory)
