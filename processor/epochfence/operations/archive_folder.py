"""Write the segments of an archive directory, for both Kafka and SQLite logs.

A segment is a numbered export of the log's oldest records, which `audit.export_reading` can read. The `Archive` type is
any readable log: the live one or a segment.

A segment is written under a temporary name, verified, and then renamed. Erasing its bodies (call arguments and results)
writes a replacement with the same number, which readers prefer, before deleting the original. A crash therefore never
leaves a gap in the archive.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from epochfence.audit.archive import Archive, Extent, read_sealed
from epochfence.audit.erasure import ErasedLogView
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.export_reading import (
    WITHOUT_BODIES_SUFFIX,
    ExportSource,
    format_segment_name,
    list_segments,
    list_superseded_segments,
    parse_segment_number,
)
from epochfence.audit.verify import prove
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.protocol.admission import ARCHIVED_AFTER_MS
from epochfence.protocol.decisions import Checkpoint
from epochfence.system.files import sync_to_disk
from epochfence.system.locks import try_lock
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

Progress = Callable[[str], None]

SEGMENT_DECISIONS = 25_000
"""Soft limit on a segment's decisions per partition, because verification holds their calls in memory."""
_UNFINISHED = ".unfinished"


@dataclass(slots=True)
class Archived:
    """What an archive run did, or would do."""

    before_ms: int
    """The records before this time are archived."""
    decisions: int = 0
    segments: list[Path] = field(default_factory=list)
    held_by: list[str] = field(default_factory=list)
    """The calls and ledgers that keep old records in the log, oldest first."""
    kept: list[str] = field(default_factory=list)
    """SQLite only: old calls that stay because they are still open, but block no other records."""
    delayed: int = 0
    """SQLite only: the number of old, closed calls that have not expired yet."""
    clock_step_ms: int = 0
    """SQLite only: how far the system clock has jumped ahead of the processor's time."""
    size_bytes: tuple[int, int] | None = None
    """SQLite only: the file size before and after."""


def require_age(older_than_ms: int) -> None:
    if older_than_ms < ARCHIVED_AFTER_MS:
        raise UsageError("--older-than is at least 1d, because clients rely on a memory of one day")


def checkpoints_in(archive: Archive, number: int, start: int, end: int) -> Iterator[tuple[int, Checkpoint]]:
    """Yield (next offset, checkpoint) for each valid checkpoint in a range of `decisions`."""
    decoder = OutputDecoder(archive.lookup)
    for record in read_sealed(archive, number, Bounds(start, end)):
        try:
            checkpoint = decoder.glance(record.value).checkpoint
        except DecodeError:
            where = f"{archive.facts.decisions_topic}[{number}]@{record.offset}"
            raise LogError(f"{where} is no decision, so it stays: `epochfence audit verify` shows more") from None
        if checkpoint is not None:
            yield record.offset + 1, checkpoint


class SegmentWriter:
    """Writes segments of `log`. Raises UsageError for an unusable directory, and LogError for corrupt data."""

    def __init__(self, log: Archive, folder: Path) -> None:
        self._log, self.folder = log, folder.absolute()
        self._topic = log.facts.decisions_topic

    @property
    def last(self) -> Path | None:
        return next(reversed(list_segments(self.folder)), None)

    def begin(self, number: int) -> int:
        return self._log.partition(number).bounds(self._topic).earliest

    def refuse_other_folder(self, noted: Path | None) -> None:
        """Raise UsageError unless the directory holds this log's archive or can start one.

        `recorded_directory` is the archive location that an earlier run stored in the log.
        """
        folder, path = self.folder, self.last
        if folder.exists() and not folder.is_dir():
            raise UsageError(f"{folder} is no folder")
        if folder.exists() and not os.access(folder, os.R_OK | os.X_OK):
            raise UsageError(f"{folder} cannot be read: run the command as the owner of this folder")
        if path is None:
            if folder.exists() and any(one.name not in (_UNFINISHED, "lost+found") for one in folder.iterdir()):
                raise UsageError(f"{folder} is not empty, and is no archive: name a new folder")
            if noted is not None and list_segments(noted):
                raise UsageError(f"the archive of this log is in {noted}: name that folder, or move it")
            return
        last = ExportSource(path)
        if last.facts != self._log.facts:
            raise UsageError(f"{folder} has the archive of another log: name a new folder")
        for number in self._log.partitions:
            first, end = last.partition(number).bounds(self._topic)
            if not first <= self.begin(number) <= end:
                raise UsageError(
                    f"{path} does not end where the log begins: a segment is missing, or the log is an older "
                    "copy. Move the folder away to begin a new archive"
                )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory and lock it against other runs. Required by all methods that write."""
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_to_disk(self.folder.parent)
            descriptor = os.open(self.folder, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if not try_lock(descriptor):
                    raise UsageError(f"another `epochfence archive` writes to {self.folder}")
                self._tidy()
                try:
                    yield
                finally:
                    # If the disk filled up, a partial segment would keep it full.
                    shutil.rmtree(self.folder / _UNFINISHED, ignore_errors=True)
            finally:
                os.close(descriptor)
        except OSError as error:
            raise UsageError(f"cannot write {error.filename or self.folder}: {error.strerror}") from None

    def _tidy(self) -> None:
        """Delete the partial and superseded segments. Their records are in the log or in a replacement."""
        for path in (self.folder / _UNFINISHED, *list_superseded_segments(self.folder)):
            if path.exists():
                shutil.rmtree(path)

    def write_next(self, limits: Mapping[int, int], extents: Mapping[int, Extent], progress: Progress) -> Path | None:
        """Write the log's oldest records as the next segment. Return None if no complete transaction is left.

        For each partition, `extents` says where the log starts, and `max_offsets` bounds the archived `decisions`.
        """
        ends, has_any = {}, False
        for number, limit in limits.items():
            ends[number] = begin = self.begin(number)
            for end, _ in checkpoints_in(self._log, number, begin, limit):
                ends[number], has_any = end, True
                if end - begin >= SEGMENT_DECISIONS:
                    break
        if not has_any:
            return None
        name = format_segment_name(1 if (last := self.last) is None else parse_segment_number(last) + 1)
        return self._write(_Until(self._log, extents, ends), name, progress)

    def _write(self, records: Archive, name: str, progress: Progress) -> Path:
        unfinished, path = self.folder / _UNFINISHED, self.folder / name
        ends = (records.partition(number).bounds(self._topic).high_watermark for number in records.partitions)
        export(
            records,
            unfinished,
            RequestedRange(to_offset=max(ends)),
            lambda number, topic, count: progress(f"segment {name}, partition {number}: {count:,} of {topic}"),
        )
        progress(f"segment {name}: verifying")
        contradiction = prove(ExportSource(unfinished)).contradiction
        if contradiction is not None:
            raise LogError(f"the old records do not verify, so they stay where they are: {contradiction}")
        unfinished.rename(path)
        sync_to_disk(self.folder)
        return path

    def compare(self, path: Path, segment: Archive, number: int) -> dict[str, int]:
        """Return the segment's end offset for each topic of a partition, `decisions` first.

        Raises LogError unless the segment matches every record that the log has before these offsets.
        """
        own, exported = self._log.partition(number), segment.partition(number)
        topics = self._topic, *self._log.facts.input_topics
        ends = {topic: exported.bounds(topic).high_watermark for topic in topics}
        for topic, end in ends.items():
            begin = own.bounds(topic).earliest
            pairs = zip_longest(exported.read(topic, begin, end), own.read(topic, begin, end)) if begin < end else ()
            if any(one != other for one, other in pairs):
                raise LogError(f"{path} differs from the log in {topic}[{number}], so these records stay in the log")
        return ends

    def erase_bodies(self, before_ms: int, progress: Progress) -> None:
        """Rewrite the segments without the bodies older than `cutoff_ms`.

        Call this only after their records are deleted from the log, which they will no longer match.
        """
        for path in list_segments(self.folder):
            if path.name.endswith(WITHOUT_BODIES_SUFFIX):
                continue
            progress(f"segment {path.name}: erasing bodies")
            erased = ErasedLogView(ExportSource(path), before_ms)
            if not erased.erases_any:
                return
            name = format_segment_name(parse_segment_number(path), before_ms, is_all_erased=erased.erases_all)
            # Names sort by how much is erased, so this skips segments already erased at least as far.
            if name > path.name:
                self._write(erased, name, progress)
                self._tidy()


class _Until:
    """An `Archive` view that hides each partition's decisions from its offset in `ends` onwards."""

    def __init__(self, whole: Archive, extents: Mapping[int, Extent], ends: Mapping[int, int]) -> None:
        self._whole, self._ends = whole, ends
        self.prefix, self.facts, self.lookup = whole.prefix, whole.facts, whole.lookup
        self.partitions = extents

    def partition(self, number: int) -> PartitionHistory:
        return _HistoryUntil(self._whole.partition(number), self.facts.decisions_topic, self._ends[number])


class _HistoryUntil:
    def __init__(self, whole: PartitionHistory, topic: str, end: int) -> None:
        self._whole, self._topic, self._end = whole, topic, end

    def bounds(self, topic: str) -> Bounds:
        bounds = self._whole.bounds(topic)
        return bounds._replace(high_watermark=self._end) if topic == self._topic else bounds

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._whole.read(topic, start, min(end, self._end) if topic == self._topic else end)
