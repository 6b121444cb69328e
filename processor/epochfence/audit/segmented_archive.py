"""Reads the directory to which `epochfence archive` moves a log's old records.

It contains *segments*: exports of the log named 000001, 000002, and so on. Each starts where the previous one ends.
Erasing the user data ("bodies") in a segment creates a copy with a suffix, such as `000001-without-bodies`. If several
directories share a number, the one that sorts last is current.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path

from epochfence.audit.archive import Extent
from epochfence.audit.export_source import ExportSource
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import LogError
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory

_SEGMENT_DIGITS = 6
WITHOUT_BODIES_SUFFIX = "-without-bodies"
_SEGMENT_PATTERN = re.compile(rf"[0-9]{{{_SEGMENT_DIGITS}}}({WITHOUT_BODIES_SUFFIX}|-erased-before-[0-9]+)?")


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
    """A `LogSource` over all segments. Raises UsageError for an unreadable one, LogError for an incomplete file."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._open_segment = lru_cache(maxsize=None)(ExportSource)
        paths = list_segments(directory)
        first = self.first_segment = self._open_segment(paths[0])
        last = self._open_segment(paths[-1])
        self.prefix = last.prefix
        self.facts = last.facts
        self.lookup = last.lookup
        self.partitions: Mapping[int, Extent] = {
            partition: extent._replace(begins_after=first.partitions[partition].begins_after)
            for partition, extent in last.partitions.items()
        }

    def partition(self, number: int) -> PartitionHistory:
        return ArchivedHistory(self, number)

    def iter_segments(self) -> Iterator[tuple[Path, ExportSource]]:
        """List the directory afresh, and open each segment lazily."""
        for path in list_segments(self._directory):
            segment = self._open_segment(path)
            if segment.facts != self.facts:
                raise LogError(f"{path} belongs to a different log than the last segment of {self._directory}")
            yield path, segment


class ArchivedHistory:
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
