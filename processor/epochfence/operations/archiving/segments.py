"""Write the segments of an archive directory, for both Kafka and SQLite logs.

A segment is a numbered export of the log's oldest records. It is written under a temporary name, verified, and then
renamed. Erasing its bodies (call arguments and results) writes a replacement with the same number, which readers
prefer, before deleting the original. A crash therefore never leaves a gap in the archive.
"""

import os
import shutil
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from epochfence.audit.archive import Extent, LogSource, read_checkpointed_records
from epochfence.audit.erasure import ErasedLogView
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.export_source import ExportSource
from epochfence.audit.segmented_archive import (
    WITHOUT_BODIES_SUFFIX,
    format_segment_name,
    list_segments,
    list_superseded_segments,
    parse_segment_number,
)
from epochfence.audit.time_ranges import format_duration
from epochfence.audit.verification.verifier import prove
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.operations.archiving.continuity import TEMP_NAME, RecordedArchive, read_end_offsets, require_continuity
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.vocabulary import MIN_ARCHIVE_AGE_MS
from epochfence.system.files import sync_to_disk
from epochfence.system.locks import try_lock
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

ProgressCallback = Callable[[str], None]

SEGMENT_DECISIONS = 25_000
"""Soft limit on a segment's decisions per partition, because verification holds their calls in memory."""


@dataclass(slots=True)
class ArchiveResult:
    """What an archive run did, or would do."""

    cutoff_ms: int  # the records before this time are archived
    decision_count: int = 0
    segments: list[Path] = field(default_factory=list)
    blocked_by: list[str] = field(default_factory=list)  # the calls and ledgers that keep other old records in the log
    # Only for SQLite:
    open_call_ids: list[str] = field(default_factory=list)  # old calls that are still open, but block no others
    unexpired_count: int = 0  # old, closed calls that have not expired yet
    clock_jump_ms: int = 0  # how far the system clock has jumped ahead of the processor's time
    size_bytes: tuple[int, int] | None = None  # of the file, before and after


def validate_age(older_than_ms: int) -> None:
    if older_than_ms < MIN_ARCHIVE_AGE_MS:
        raise UsageError(
            "--older-than must be at least 1d, because clients rely on one day of deduplication. "
            f"It was read as {format_duration(older_than_ms)}: write days or weeks, such as 90d or 12w"
        )


def concurrent_run_error(directory: Path) -> UsageError:
    return UsageError(
        f"another run has archived this log meanwhile, so this one deleted no more for {directory}: run one "
        "`epochfence archive` at a time, always with the same directory"
    )


def read_checkpoints(log: LogSource, partition: int, start: int, end: int) -> Iterator[tuple[int, Checkpoint]]:
    """Yield (next offset, checkpoint) for the end of each processor transaction in a range of `decisions`."""
    decoder = OutputDecoder(log.lookup)
    for record in read_checkpointed_records(log, partition, Bounds(start, end)).read_or_raise(partition):
        try:
            checkpoint = decoder.peek(record.value).checkpoint
        except DecodeError:
            location = f"{log.facts.decisions_topic}[{partition}]@{record.offset}"
            raise LogError(
                f"{location} is not a valid decision, so it was not archived: run `epochfence audit verify` for details"
            ) from None
        if checkpoint is not None:
            yield record.offset + 1, checkpoint


class SegmentWriter:
    """Writes segments of `log`. Raises UsageError for an unusable directory, and LogError for corrupt data."""

    def __init__(self, log: LogSource, directory: Path, *, start_over: bool = False) -> None:
        self._log, self.directory = log, directory.absolute()
        self._decisions_topic = log.facts.decisions_topic
        self._start_over = start_over
        # Unique, because a network file system may not share the directory's lock between hosts.
        self._temp_path = self.directory / TEMP_NAME / uuid.uuid4().hex
        self.last_segment: Path | None = None  # as validated or written. The volume may be unmounted at any time
        self._next_offsets: dict[int, int] = {}  # where the next segment must begin in `decisions`

    def _read_start_offsets(self) -> dict[int, int]:
        log, topic = self._log, self._decisions_topic
        return {partition: log.partition(partition).bounds(topic).earliest for partition in log.partitions}

    def validate_directory(self, recorded: RecordedArchive) -> None:
        """Find where the archive ends. Raises UsageError unless the directory continues it, or may start one."""
        self._continue_after(next(reversed(list_segments(self.directory)), None))
        require_continuity(self._log, self.directory, recorded, start_over=self._start_over)

    def _continue_after(self, path: Path | None) -> None:
        self.last_segment = path
        self._next_offsets = self._read_start_offsets() if path is None else read_end_offsets(ExportSource(path))

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory and lock it against other runs. Required by all methods that write."""
        if not os.path.lexists(self.directory.parent):  # it may be on a volume that is not mounted
            raise UsageError(f"there is no directory {self.directory.parent} for the archive: mount or create it")
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            sync_to_disk(self.directory.parent)
            descriptor = os.open(self.directory, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if not try_lock(descriptor):
                    raise UsageError(
                        f"another `epochfence archive` is writing to {self.directory}: wait for it to finish"
                    )
                self._remove_leftovers()
                try:
                    yield
                finally:
                    # If the disk filled up, a partial segment would keep it full.
                    self._remove_temp_path()
            finally:
                os.close(descriptor)
        except OSError as error:
            raise UsageError(f"cannot write {error.filename or self.directory}: {error.strerror}") from None

    def _remove_temp_path(self) -> None:
        with suppress(OSError):
            if self._temp_path.exists():
                shutil.rmtree(self._temp_path, ignore_errors=True)
            self._temp_path.parent.rmdir()

    def _remove_leftovers(self) -> None:
        """Delete the partial and superseded segments. Their records are in the log or in a replacement."""
        for path in list(self._temp_path.parent.glob("*")):
            # Move it first: if its writer still runs, it must not turn a half-deleted export into a segment.
            self._temp_path.mkdir()
            path.rename(self._temp_path / path.name)
            shutil.rmtree(self._temp_path)
        for path in list_superseded_segments(self.directory):
            shutil.rmtree(path)

    def write_next(
        self, max_offsets: Mapping[int, int], extents: Mapping[int, Extent], progress: ProgressCallback
    ) -> Path | None:
        """Write the log's oldest records as the next segment. Return None if no complete transaction is left.

        For each partition, `extents` says where the log starts, and `max_offsets` bounds the archived `decisions`.
        """
        ends: dict[int, int] = {}
        has_transactions = False
        for partition, limit in max_offsets.items():
            ends[partition] = begin = self._next_offsets[partition]
            for end, _ in read_checkpoints(self._log, partition, begin, limit):
                ends[partition] = end
                has_transactions = True
                if end - begin >= SEGMENT_DECISIONS:
                    break
        previous = self.last_segment
        # Starting over needs a segment, even an empty one, or the next run would refuse the directory.
        if not has_transactions and not (self._start_over and previous is None):
            return None
        number = 1 if previous is None else parse_segment_number(previous) + 1
        name = format_segment_name(number, is_all_erased=not has_transactions)  # or erasure would stop at this one
        self._export_and_verify(_TruncatedLog(self._log, extents, ends), name, progress)
        if self._read_start_offsets() != self._next_offsets:  # the export may lack what was deleted meanwhile
            raise concurrent_run_error(self.directory)
        if previous is not None and not previous.exists():
            raise UsageError(f"{previous} has disappeared: mount the archive's volume, and run the command again")
        self._continue_after(self._rename_export(name))
        return self.last_segment

    def _export_and_verify(self, log: LogSource, name: str, progress: ProgressCallback) -> None:
        def on_progress(partition: int, topic: str, count: int) -> None:
            progress(f"segment {name}, partition {partition}: {count:,} of {topic}")

        export(log, self._temp_path, RequestedRange(to_offset=max(read_end_offsets(log).values())), on_progress)
        progress(f"segment {name}: verifying")
        contradiction = prove(ExportSource(self._temp_path)).contradiction
        if contradiction is not None:
            raise LogError(f"the old records failed verification and were not archived: {contradiction}")

    def _rename_export(self, name: str) -> Path:
        path = self._temp_path.rename(self.directory / name)
        self._remove_temp_path()
        sync_to_disk(self.directory)
        return path

    def compare_with_log(self, path: Path, segment: LogSource, partition: int) -> dict[str, int]:
        """Return the segment's end offset for each topic of a partition, `decisions` first.

        Raises LogError unless the segment matches every record that the log has before these offsets.
        """
        live, exported = self._log.partition(partition), segment.partition(partition)
        topics = self._decisions_topic, *self._log.facts.input_topics
        ends = {topic: exported.bounds(topic).high_watermark for topic in topics}
        for topic, end in ends.items():
            begin = live.bounds(topic).earliest
            pairs = zip_longest(exported.read(topic, begin, end), live.read(topic, begin, end)) if begin < end else ()
            if any(archived != original for archived, original in pairs):
                raise LogError(f"{path} differs from the log in {topic}[{partition}], so these records stay in the log")
        return ends

    def erase_bodies(self, cutoff_ms: int, progress: ProgressCallback) -> None:
        """Rewrite the segments without the bodies older than `cutoff_ms`.

        Call this only after their records are deleted from the log, which they will no longer match.
        """
        for path in list_segments(self.directory):
            if path.name.endswith(WITHOUT_BODIES_SUFFIX):
                continue
            progress(f"segment {path.name}: erasing bodies")
            erased = ErasedLogView(ExportSource(path), cutoff_ms)
            if not erased.erases_any:  # nothing here is old enough, and the remaining segments are newer
                return
            name = format_segment_name(parse_segment_number(path), cutoff_ms, is_all_erased=erased.erases_all)
            # Names sort by how much is erased, so this skips segments already erased at least as far.
            if name > path.name:
                self._export_and_verify(erased, name, progress)
                self._rename_export(name)
                self._remove_leftovers()


class _TruncatedLog:
    """A `LogSource` view that hides each partition's decisions from its offset in `ends` onwards."""

    def __init__(self, log: LogSource, extents: Mapping[int, Extent], ends: Mapping[int, int]) -> None:
        self._log, self._ends = log, ends
        self.prefix, self.facts, self.lookup = log.prefix, log.facts, log.lookup
        self.partitions = extents

    def partition(self, number: int) -> PartitionHistory:
        return _TruncatedHistory(self._log.partition(number), self.facts.decisions_topic, self._ends[number])


class _TruncatedHistory:
    def __init__(self, history: PartitionHistory, topic: str, end: int) -> None:
        self._history, self._topic, self._end = history, topic, end

    def bounds(self, topic: str) -> Bounds:
        bounds = self._history.bounds(topic)
        return bounds._replace(high_watermark=self._end) if topic == self._topic else bounds

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self._history.read(topic, start, min(end, self._end) if topic == self._topic else end)
