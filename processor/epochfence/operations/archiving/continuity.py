"""A log has one archive: a run may use a directory only if it continues that history.

The contents decide, not the path. A moved directory still ends where the log begins, and an unmounted volume is an
empty directory at the right path.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.segmented_archive import list_segments, parse_segment_number
from epochfence.errors import UsageError
from epochfence.log.interface import TopicLayout
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

TEMP_NAME = ".unfinished"
_AFTER_A_LOSS = "If it is lost for good, run the command once with --start-over and an empty directory"


class RecordedArchive(NamedTuple):
    """What earlier runs have stored in the log."""

    directory: Path | None
    end_offsets: Mapping[int, int]  # of `decisions`: another run may still delete up to here (claims.py)
    first_seqs: Sequence[int] = ()  # by partition, if the log was restored from a pruned backup


def _get_first_seqs_key(layout: TopicLayout) -> str:
    return f"first seqs of {layout.decisions_topic_id}"


def encode_first_seqs(layout: TopicLayout, first_seqs: Sequence[int]) -> tuple[bytes, bytes]:
    """Return the record of `schemas` which says that this log never had earlier decisions."""
    return _get_first_seqs_key(layout).encode(), " ".join(map(str, first_seqs)).encode()


def parse_first_seqs(layout: TopicLayout, schemas: Mapping[str, str]) -> list[int]:
    return [int(word) for word in schemas.get(_get_first_seqs_key(layout), "").split() if word.isdecimal()]


def read_end_offsets(segment: LogSource) -> dict[int, int]:
    topic = segment.facts.decisions_topic
    return {partition: segment.partition(partition).bounds(topic).high_watermark for partition in segment.partitions}


def require_continuity(log: LogSource, directory: Path, recorded: RecordedArchive, *, start_over: bool) -> None:
    """Raise UsageError unless the directory holds the log's archive, or may start one."""
    if directory.exists() and not directory.is_dir():
        raise UsageError(f"{directory} is not a directory: specify a new or empty directory for the archive")
    if directory.exists() and not os.access(directory, os.R_OK | os.X_OK):
        raise UsageError(f"{directory} cannot be read: run the command as the owner of this directory")
    segments = list_segments(directory)
    if not segments:
        _require_new_archive(log, directory, recorded, start_over)
        return
    if start_over:  # left in a scheduled job, the option would switch the protection off
        raise UsageError(f"{directory} has an archive: omit --start-over to continue it, or specify an empty directory")
    _require_end_at_log(log, segments[-1], recorded)
    for earlier, later in pairwise(segments):
        if parse_segment_number(later) != parse_segment_number(earlier) + 1:
            raise UsageError(
                f"the segment before {later} is missing: restore it, or move the earlier segments to another directory"
            )
    oldest = _find_oldest_segment(log, recorded.directory)
    if oldest is not None and parse_segment_number(oldest) < parse_segment_number(segments[0]):
        raise UsageError(f"{directory} lacks older segments, such as {oldest}: move them there too, or delete them")


def _require_new_archive(log: LogSource, directory: Path, recorded: RecordedArchive, start_over: bool) -> None:
    if directory.exists() and any(entry.name not in (TEMP_NAME, "lost+found") for entry in directory.iterdir()):
        raise UsageError(f"{directory} is not empty and is not an archive: specify a new or empty directory")
    if _find_oldest_segment(log, recorded.directory) is not None:
        advice = "to start over, move that directory aside" if start_over else f"move it to {directory}"
        raise UsageError(f"the archive of this log is in {recorded.directory}: specify that directory, or {advice}")
    if start_over:
        return
    if recorded.directory is not None:
        evidence = f"this log was archived to {recorded.directory}"
    elif recorded.end_offsets:
        evidence = "another run has started this log's archive"
    elif any(_lacks_first_decision(log, partition, recorded) for partition in log.partitions):
        evidence = "the first decisions of this log were archived or deleted"
    else:
        return
    raise UsageError(
        f"{evidence}, but {directory} has no segment: mount the archive's volume, or specify where the archive is "
        f"now. {_AFTER_A_LOSS}"
    )


def _require_end_at_log(log: LogSource, path: Path, recorded: RecordedArchive) -> None:
    segment, topic = ExportSource(path), log.facts.decisions_topic
    if segment.facts != log.facts:
        raise UsageError(f"{path.parent} has the archive of another log: specify a new or empty directory")
    for partition, extent in log.partitions.items():
        first, end = segment.partition(partition).bounds(topic)
        log_start = log.partition(partition).bounds(topic).earliest
        if not first <= log_start <= end or end < recorded.end_offsets.get(partition, 0):
            location = f", last written at {recorded.directory}" if recorded.directory else ""
            raise UsageError(
                f"{path} does not end where the log begins: a segment is missing, or the log is an older copy. "
                f"Specify or restore the whole archive{location}. {_AFTER_A_LOSS}"
            )
        # Copies of a log file have the same topic ids, and can reach the same offsets with other decisions.
        cut, head = extent.begins_after, segment.partitions[partition].ends_at
        if cut and head and cut.seq == head.seq and cut.chain.decisions.hex() != head.decisions:
            raise UsageError(f"{path.parent} has the archive of another copy of this log: specify {recorded.directory}")


def _find_oldest_segment(log: LogSource, directory: Path | None) -> Path | None:
    """Return None unless this machine can read a segment of this log there."""
    with suppress(UsageError, OSError):
        segments = [] if directory is None else list_segments(directory)
        if segments and read_manifest(segments[0]).facts() == log.facts:
            return segments[0]
    return None


def _lacks_first_decision(log: LogSource, partition: int, recorded: RecordedArchive) -> bool:
    """The offset alone does not tell, because an imported log can begin at any."""
    history, topic = log.partition(partition), log.facts.decisions_topic
    bounds = history.bounds(topic)
    first = next(history.read(topic, *bounds), None) if bounds.earliest else None
    first_seq = dict(enumerate(recorded.first_seqs)).get(partition, 1)
    try:
        return first is not None and OutputDecoder(log.lookup).peek(first.value).seq > first_seq
    except DecodeError:
        return True
