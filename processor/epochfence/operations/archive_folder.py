"""Writes the segments of an archive folder (audit/export_reading.py), for a file and for a cluster.

A segment is written under a temporary name, verified, and then renamed. A segment without bodies is a new segment with
the same number, which readers prefer. The old one is deleted afterwards. So a kill at any moment leaves a whole chain.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from epochfence.audit.archive import Archive, Extent, read_sealed
from epochfence.audit.erasure import WithoutBodies
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.export_reading import (
    WITHOUT_BODIES,
    DirectoryArchive,
    outdated_segments_in,
    segment_name,
    segment_number,
    segments_in,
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
"""Gets the present step in words."""

SEGMENT_DECISIONS = 25_000
"""About the most decisions of one partition in a segment. Its verification holds their calls in memory."""
_UNFINISHED = ".unfinished"


@dataclass(slots=True)
class Archived:
    """The result of an archive, or its plan."""

    before_ms: int
    """The records before this time are archived."""
    decisions: int = 0
    segments: list[Path] = field(default_factory=list)
    held_by: list[str] = field(default_factory=list)
    """Calls and ledgers because of which old records stay in the log, oldest first."""
    kept: list[str] = field(default_factory=list)
    """Old calls that stay in a file because they are not over, and hold no others back."""
    delayed: int = 0
    """The number of old, closed calls that a file still remembers."""
    clock_step_ms: int = 0
    """How far the clock has jumped ahead of the time that a file's processor believes."""
    size_bytes: tuple[int, int] | None = None
    """The size of a file before and after."""


def require_age(older_than_ms: int) -> None:
    """Raise UsageError if no archive may have this age."""
    if older_than_ms < ARCHIVED_AFTER_MS:
        raise UsageError("--older-than is at least 1d, because clients rely on a memory of one day")


def checkpoints_in(archive: Archive, number: int, start: int, end: int) -> Iterator[tuple[int, Checkpoint]]:
    """The checkpoints that count in a range of decisions, each with the offset after its decision."""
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
    """The archive of `log` in a folder. Raises UsageError if the folder is not fit, and LogError for damage."""

    def __init__(self, log: Archive, folder: Path) -> None:
        self._log, self.folder = log, folder.absolute()
        self._topic = log.facts.decisions_topic

    @property
    def last(self) -> Path | None:
        """The newest segment."""
        return next(reversed(segments_in(self.folder)), None)

    def begin(self, number: int) -> int:
        """The first offset of the log's decisions."""
        return self._log.partition(number).bounds(self._topic).earliest

    def refuse_other_folder(self, noted: Path | None) -> None:
        """Refuse a folder that is not the log's archive. `noted` is the folder that the log names."""
        folder, path = self.folder, self.last
        if folder.exists() and not folder.is_dir():
            raise UsageError(f"{folder} is no folder")
        if folder.exists() and not os.access(folder, os.R_OK | os.X_OK):
            raise UsageError(f"{folder} cannot be read: run the command as the owner of this folder")
        if path is None:
            if folder.exists() and any(one.name not in (_UNFINISHED, "lost+found") for one in folder.iterdir()):
                raise UsageError(f"{folder} is not empty, and is no archive: name a new folder")
            if noted is not None and segments_in(noted):
                raise UsageError(f"the archive of this log is in {noted}: name that folder, or move it")
            return
        last = DirectoryArchive(path)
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
        """Create the folder, only for its owner, and let no other run write to it. Methods that write need this."""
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
                finally:  # half a segment must not keep a disk full
                    shutil.rmtree(self.folder / _UNFINISHED, ignore_errors=True)
            finally:
                os.close(descriptor)
        except OSError as error:
            raise UsageError(f"cannot write {error.filename or self.folder}: {error.strerror}") from None

    def _tidy(self) -> None:
        """Delete copies whose records are in the log or in a newer segment."""
        for path in (self.folder / _UNFINISHED, *outdated_segments_in(self.folder)):
            if path.exists():
                shutil.rmtree(path)

    def write_next(self, limits: Mapping[int, int], extents: Mapping[int, Extent], progress: Progress) -> Path | None:
        """Write a segment from the beginning of the log, which `extents` describe. It ends at the offsets `limits` of
        the decisions, or earlier. Returns None if no transaction is before them."""
        ends, has_any = {}, False
        for number, limit in limits.items():
            ends[number] = begin = self.begin(number)
            for end, _ in checkpoints_in(self._log, number, begin, limit):
                ends[number], has_any = end, True
                if end - begin >= SEGMENT_DECISIONS:
                    break
        if not has_any:
            return None
        name = segment_name(1 if (last := self.last) is None else segment_number(last) + 1)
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
        contradiction = prove(DirectoryArchive(unfinished)).contradiction
        if contradiction is not None:
            raise LogError(f"the old records do not verify, so they stay where they are: {contradiction}")
        unfinished.rename(path)
        sync_to_disk(self.folder)
        return path

    def compare(self, path: Path, segment: Archive, number: int) -> dict[str, int]:
        """The offset of each topic at which a partition of the segment ends, `decisions` first.

        Raises LogError unless the segment has every record that the log has before these offsets.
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
        """Write the segments again without the bodies before a time. The log must have lost their records."""
        for path in segments_in(self.folder):
            if path.name.endswith(WITHOUT_BODIES):
                continue
            progress(f"segment {path.name}: erasing bodies")
            erased = WithoutBodies(DirectoryArchive(path), before_ms)
            if not erased.erases_any:
                return
            name = segment_name(segment_number(path), before_ms, is_all_erased=erased.erases_all)
            if name > path.name:
                self._write(erased, name, progress)
                self._tidy()


class _Until:
    """A log whose decisions end at given offsets. See audit.archive.Archive."""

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
