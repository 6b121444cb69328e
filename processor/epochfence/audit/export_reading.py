"""Reads exported and archived records through the same read-only interface (`Archive`) as a live log.

- `ExportSource` reads one export: a directory with a manifest and one Avro file per topic-partition.
- `SegmentedArchive` reads the consecutive exports ("segments") that `epochfence archive` writes.
- `LogWithArchive` joins these segments and the live log into one history.

Each file's SHA-256 is checked against the manifest before its first read. Files are streamed one block at a time.
"""

import hashlib
import re
import sys
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from stat import S_ISREG
from typing import Generic, TypeVar

from epochfence.audit.archive import Archive, ClusterArchive, Extent, FileArchive, archive_of
from epochfence.audit.erasure import marked
from epochfence.audit.export_files import ContainerReader, RecordDecoder
from epochfence.audit.export_manifest import NAME, ExportedFile, read_manifest
from epochfence.audit.time_ranges import offset_at
from epochfence.errors import LogError, UsageError
from epochfence.log.file.history import FileHistory
from epochfence.log.file.paths import address_of, default_path
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicFacts
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.topics import SCHEMAS
from epochfence.logger import Log
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import OutputDecoder, SchemaLookup
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint_key, is_under_its_key

log = Log()

_DIGITS = 6
WITHOUT_BODIES = "-without-bodies"
_SEGMENT = re.compile(rf"[0-9]{{{_DIGITS}}}({WITHOUT_BODIES}|-erased-before-[0-9]+)?")
_NOTHING = Bounds(0, 0)

Own = TypeVar("Own", FileHistory, KafkaHistory)


class DirectoryArchive:
    """An `Archive` that reads one export from its directory."""

    def __init__(self, directory: Path) -> None:
        """Raises UsageError if this version cannot read the export, LogError if a file is incomplete."""
        manifest = read_manifest(directory)
        self.prefix = manifest.prefix
        self.facts = manifest.facts()
        self.partitions: Mapping[int, Extent] = {
            partition.number: manifest.extent(partition)
            for partition in sorted(manifest.partitions, key=lambda partition: partition.number)
        }
        self._files = {(file.topic, file.partition): _ExportFileReader(directory, file) for file in manifest.files}
        registered = {int(number): text for number, text in manifest.registry_schemas.items()}
        self.lookup: SchemaLookup = _ExportedSchemas(self._files[SCHEMAS, 0], registered)

    def check_files(self) -> None:
        """Raises LogError if any file differs from the manifest."""
        for file in self._files.values():
            file.check()

    def partition(self, number: int) -> PartitionHistory:
        if number not in self.partitions:
            there = ", ".join(map(str, self.partitions))
            raise UsageError(f"partition {number} is not in the export, which has {there or 'none'}")
        return _PartitionFiles(self.prefix, number, self._files)


class _PartitionFiles:
    """One partition of an export. A topic that was not exported reads as empty."""

    def __init__(self, prefix: str, number: int, files: Mapping[tuple[str, int], "_ExportFileReader"]) -> None:
        self._prefix = prefix
        self._number = number
        self._files = files

    def _file(self, topic: str) -> "_ExportFileReader | None":
        return self._files.get((topic.removeprefix(self._prefix), self._number))

    def bounds(self, topic: str) -> Bounds:
        file = self._file(topic)
        if file is None:
            return _NOTHING
        return file.bounds

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        file = self._file(topic)
        if file is None:
            return iter(())
        return file.read(start, end)


class _ExportFileReader:
    def __init__(self, directory: Path, manifest: ExportedFile) -> None:
        self._path = directory / manifest.path
        self._manifest = manifest
        self.bounds = Bounds(manifest.first_offset, manifest.next_offset)
        self._container: ContainerReader | None = None
        self._blocks: list[tuple[int, int]] = []
        """(first offset, byte position) of each block seen so far, so that later reads can seek."""
        try:
            there = self._path.stat()
        except OSError as error:
            raise LogError(f"{self._path}: a file of the export is missing ({error.strerror})") from None
        if not S_ISREG(there.st_mode):
            raise LogError(f"{self._path}: a file of the export is missing: a folder or a device has its name")
        size = there.st_size
        if size != manifest.size_bytes:
            raise LogError(f"{self._path} has {size} bytes, and the manifest says {manifest.size_bytes}")

    def read(self, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records with offsets in [start, end). Raises LogError if the file contradicts the manifest."""
        container = self.check()
        try:
            decoder = RecordDecoder(container.schema)
        except ValueError as error:
            raise LogError(f"{self._path}: {error}") from None
        # Seek to the last indexed block that starts at or before `start`.
        known = bisect_right(self._blocks, (start, sys.maxsize)) - 1
        if known >= 0:
            offset, position = self._blocks[known]
        else:
            offset = -1
            position = container.first_block
        first_block = known <= 0
        previous = offset - 1
        count = 0
        try:
            for block in container.blocks(position):
                new = True
                for record in decoder.records(block):
                    if new:
                        self._remember_block(record.offset, block.position)
                        new = False
                    if not max(previous + 1, self.bounds.earliest) <= record.offset < self.bounds.high_watermark:
                        raise LogError(
                            f"{self._path}: offset {record.offset} is out of order, or not in the range that the "
                            "manifest states"
                        )
                    previous = record.offset
                    if previous >= end:
                        return
                    count += 1
                    if previous >= start:
                        yield record
        except DecodeError as error:
            raise LogError(f"{self._path}: {error}") from None
        if first_block and count != self._manifest.records:
            raise LogError(f"{self._path} has {count} records, and the manifest says {self._manifest.records}")

    def _remember_block(self, offset: int, position: int) -> None:
        if not self._blocks or position > self._blocks[-1][1]:
            self._blocks.append((offset, position))

    def check(self) -> ContainerReader:
        """Return the container, verifying its SHA-256 on first use. Raises LogError if the file is corrupt."""
        if self._container is not None:
            return self._container
        try:
            with self._path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            if digest != self._manifest.sha256:
                raise LogError(
                    f"{self._path} was changed after it was exported: its SHA-256 is {digest}, and the manifest says "
                    f"{self._manifest.sha256}"
                )
            self._container = ContainerReader(self._path)
        except OSError as error:
            raise LogError(f"cannot read {self._path}: {error.strerror}") from None
        return self._container


class _ExportedSchemas:
    """A `SchemaLookup` over the writer schemas stored in an export."""

    def __init__(self, file: _ExportFileReader, registered: Mapping[int, str]) -> None:
        self._file = file
        self._registered = registered
        self._known: dict[str, str] | None = None

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        if self._known is None:
            self._known = {}
            for record in self._file.read(*self._file.bounds):
                key, text = ((data or b"").decode("utf-8", "replace") for data in (record.key, record.value))
                if is_under_its_key(key, text):
                    self._known[key] = text
        return self._known.get(fingerprint_key(fingerprint))

    def by_registry_id(self, schema_id: int) -> str | None:
        return self._registered.get(schema_id)


# ---- archive segments ------------------------------------------------------------------------------------------------
# Segments are directories named 000001, 000002, and so on. Each starts where the previous one ends, and the live log
# starts within the last segment or at its end. Erasing a segment's payloads (erasure.py) creates a copy with a suffix.
# If several directories share a number, the one that sorts last is current.


def segment_name(number: int, erased_before_ms: int | None = None, *, is_all_erased: bool = False) -> str:
    ending = ""
    if erased_before_ms is not None:
        ending = f"-erased-before-{erased_before_ms:013}"
    return f"{number:0{_DIGITS}}{WITHOUT_BODIES if is_all_erased else ending}"


def segment_number(path: Path) -> int:
    return int(path.name[:_DIGITS])


def _named_like_segments(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("[0-9]*") if _SEGMENT.fullmatch(path.name))


def segments_in(folder: Path) -> list[Path]:
    """Return the current version of each segment, oldest first."""
    return list({segment_number(path): path for path in _named_like_segments(folder)}.values())


def outdated_segments_in(folder: Path) -> set[Path]:
    """Return the segments that an erased copy has replaced."""
    return set(_named_like_segments(folder)) - set(segments_in(folder))


class ArchiveFolder:
    """An `Archive` that concatenates the segments in a directory, without the live log.

    Raises UsageError if this version cannot read a segment, and LogError if a file is incomplete.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._opened = lru_cache(maxsize=None)(DirectoryArchive)
        paths = segments_in(folder)
        first = self._opened(paths[0])
        last = self._opened(paths[-1])
        self.prefix = last.prefix
        self.facts = last.facts
        self.lookup = last.lookup
        self.partitions: Mapping[int, Extent] = {
            number: extent._replace(begins_after=first.partitions[number].begins_after)
            for number, extent in last.partitions.items()
        }
        self.first = first

    def partition(self, number: int) -> PartitionHistory:
        return _Segments(self, number)

    def segments(self) -> Iterator[tuple[Path, DirectoryArchive]]:
        """List the directory afresh, and open each segment lazily."""
        for path in segments_in(self._folder):
            segment = self._opened(path)
            if segment.facts != self.facts:
                raise LogError(f"{path} belongs to another log than the last segment of {self._folder}")
            yield path, segment


class _Segments:
    """One partition across all segments."""

    def __init__(self, folder: ArchiveFolder, number: int) -> None:
        self._folder = folder
        self._number = number

    def earliest(self, topic: str) -> int:
        """Return the first offset after the last gap. Kafka retention can delete inputs before they are archived."""
        earliest, end = self._folder.first.partition(self._number).bounds(topic)
        if topic not in self._folder.facts.input_topics:
            return earliest
        for _, segment in self._folder.segments():
            first, after = segment.partition(self._number).bounds(topic)
            if first > end:
                earliest = first
            end = after
        return earliest

    def bounds(self, topic: str) -> Bounds:
        *_, (_, last) = self._folder.segments()
        return Bounds(self.earliest(topic), last.partition(self._number).bounds(topic).high_watermark)

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        """Return the offset of the first record at or after `timestamp_ms`."""
        for _, segment in reversed(list(self._folder.segments())):
            history = segment.partition(self._number)
            first = next(history.read(topic, *history.bounds(topic)), None)
            if first is not None and first.timestamp_ms < timestamp_ms:
                return offset_at(history, topic, timestamp_ms)
        return self.earliest(topic)

    def read(self, topic: str, start: int, end: int, *, to_the_end: bool = False) -> Iterator[LogRecord]:
        """Raises LogError if a segment is missing or, with `require_complete`, if the segments stop before `end`."""
        start = max(start, self.earliest(topic))
        if start >= end:
            return
        for path, segment in self._folder.segments():
            history = segment.partition(self._number)
            first, after = history.bounds(topic)
            if first > start:
                raise LogError(f"the segment before {path} is missing: it has {topic}[{self._number}]@{start}")
            if start < after:
                yield from history.read(topic, start, end)
                start = after
            if start >= end:
                return
        if to_the_end:
            raise LogError(f"the newest segments of the archive are missing: they have {topic}[{self._number}]@{start}")


class LogWithArchive:
    """An `Archive` that reads a log's archived records, followed by its live ones."""

    def __init__(self, log: Archive, folder: ArchiveFolder) -> None:
        self.log = log
        self._folder = folder
        self.prefix = log.prefix
        self.facts = log.facts
        self.lookup = log.lookup
        self.partitions: Mapping[int, Extent] = {
            number: Extent(extent.begins_after) for number, extent in folder.partitions.items()
        }

    def partition(self, number: int) -> PartitionHistory:
        old = _Segments(self._folder, number)
        own = self.log.partition(number)
        if isinstance(own, FileHistory):
            return _JoinedFile(old, own, self.log)
        assert isinstance(own, KafkaHistory)
        return _JoinedCluster(old, own, self.facts)


class _Joined(Generic[Own]):
    """One partition of a `LogWithArchive`."""

    def __init__(self, old: _Segments, own: Own, facts: TopicFacts) -> None:
        self._old = old
        self._facts = facts
        self._own: Own = own

    def _with_old(self, topic: str, own: Bounds) -> Bounds:
        """Extend the live bounds back to the start of the archive, unless retention left a gap between them."""
        if topic not in (self._facts.decisions_topic, *self._facts.input_topics):
            return own
        old = self._old.bounds(topic)
        is_after_retention = topic != self._facts.decisions_topic and old.high_watermark < own.earliest
        if is_after_retention:
            return own
        return own._replace(earliest=min(own.earliest, old.earliest))

    def bounds(self, topic: str) -> Bounds:
        return self._with_old(topic, self._own.bounds(topic))

    def _archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._old.read(topic, start, end, to_the_end=True)

    def _both(self, topic: str, start: int, end: int, own: Callable[[int], Iterator[LogRecord]]) -> Iterator[LogRecord]:
        """Yield the archived part of the range, then the rest from `read_live(start_offset)`."""
        bounds = self._own.bounds(topic)
        begin = bounds.earliest
        if start < begin and self._with_old(topic, bounds).earliest < begin:
            yield from self._archived(topic, start, min(begin, end))
        yield from own(max(start, begin))

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._both(topic, start, end, lambda at: self._own.read(topic, at, end))

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        own = self._own.bounds(topic)
        in_log = self._own.offset_at(topic, timestamp_ms)
        earliest = self._with_old(topic, own).earliest
        if earliest == own.earliest or in_log > own.earliest:
            return in_log
        old = self._old.offset_at(topic, timestamp_ms)
        if old < own.earliest:
            return max(earliest, old)
        return in_log


class _JoinedCluster(_Joined[KafkaHistory]):
    def stable_end(self, topic: str) -> int:
        return self._own.stable_end(topic)


class _JoinedFile(_Joined[FileHistory]):
    """A joined partition of a log file. Searches filter only the live records, and return all archived ones."""

    def __init__(self, old: _Segments, own: FileHistory, log: Archive) -> None:
        super().__init__(old, own, log.facts)
        self._decoder = OutputDecoder(log.lookup)

    def _archived(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Prefer the records that the log file retained, because the archived copies may have been erased."""
        kept = self._own.kept(topic, start, end)
        waiting = next(kept, None)
        for record in super()._archived(topic, start, end):
            while waiting is not None and waiting.offset < record.offset:
                waiting = next(kept, None)
            if waiting is None or waiting.offset != record.offset:
                yield record
            elif waiting.key == record.key:
                yield waiting
            else:
                # The keys differ only for a ledger record whose name was erased in the archive.
                yield marked(waiting, self._decoder)

    def with_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        return self._both(topic, start, end, lambda at: self._own.with_keys(topic, at, end, keys))

    def containing(self, topic: str, start: int, end: int, parts: Collection[bytes]) -> Iterator[LogRecord]:
        return self._both(topic, start, end, lambda at: self._own.containing(topic, at, end, parts))

    def unfinished(self) -> Iterator[LogRecord]:
        return self._own.unfinished()


# ---- opening ----------------------------------------------------------------------------------------------------


def with_its_archive(archive: Archive) -> Archive:
    """Join a log with its archived records, if any. If their directory is missing, warn and return the log alone."""
    path = None
    if isinstance(archive, FileArchive | ClusterArchive):
        path = archive.archive_folder
    if path is None:
        return archive
    if not segments_in(path):
        log.warning("the archive of this log is missing, so older calls are left out", path=str(path))
        return archive
    folder = ArchiveFolder(path)
    if folder.facts != archive.facts:
        raise LogError(f"{path} has the archive of another log")
    return LogWithArchive(archive, folder)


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
        path = default_path()
        if not path.exists():
            raise UsageError("no log is named: set bootstrap_servers or log, or their EPOCHFENCE_… variables")
        address = address_of(path)
    return with_its_archive(archive_of(settings, address))


def open_export(directory: Path | str) -> Archive:
    """Open an export, or a directory of archive segments. No cluster is needed.

    Raises UsageError if this version cannot read the export, LogError if a file is incomplete.
    """
    directory = Path(directory)
    is_archive = not (directory / NAME).exists() and segments_in(directory)
    if is_archive:
        return ArchiveFolder(directory)
    return DirectoryArchive(directory)
