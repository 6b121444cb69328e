"""Removes from a backup what `epochfence archive` has moved out of a Kafka log.

1. `find_archive_cuts` finds where the log now begins. The archive has promised that no remembered call is older.
2. `fold_points` describes the backup from there on, in a new base. An object with an archived record is left out, and
   its other records are copied into a new one. So a partition that cannot be archived holds no other back.
3. The run creates its point, which names that base.
4. Only then does `delete_unused` delete. It takes the old bases last, so a later run sees if it was killed.

A reader that loses an object in step 4 starts again from the new point.
"""

from contextlib import closing
from functools import partial
from itertools import chain, takewhile

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.downloads import Download, LocalPiece, map_in_parallel
from epochfence.audit.backups.points import (
    BASES,
    DATA,
    SNAPSHOTS,
    Base,
    CopiedPartition,
    Point,
    StoredObject,
    format_point_name,
    iter_point_numbers,
    parse_point_number,
    read_base,
    read_point,
)
from epochfence.audit.backups.scratch import ScratchDirectory
from epochfence.audit.backups.stores import Store
from epochfence.audit.export_manifest import to_manifest_head
from epochfence.audit.export_records import ExportFileReader
from epochfence.log.archive_marks import TIMEOUTS_INDEX, read_cut_checkpoints
from epochfence.log.interface import Bounds
from epochfence.log.topics import DECISIONS, INPUT_TOPICS
from epochfence.logger import Logger
from epochfence.operations.backing_up.live_logs import Offsets
from epochfence.operations.backing_up.objects import ObjectWriter
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.codec import OutputDecoder, build_event_decoders
from epochfence.wire.errors import DecodeError

log = Logger()


def find_archive_cuts(log: LogSource, log_starts: Offsets, backup_starts: Offsets) -> dict[int, Checkpoint]:
    """Return the cuts that are newer than the backup's start, where the log begins exactly at one.

    Otherwise an archive is still deleting, or something else has deleted decisions, and the backup may be their only
    copy.
    """
    decoder, decode_timeout = OutputDecoder(log.lookup), build_event_decoders(log.lookup)[TIMEOUTS_INDEX]
    cuts = {}
    for partition in log.partitions:
        start = log_starts[DECISIONS, partition]
        if start <= backup_starts[DECISIONS, partition]:
            continue
        history, topic = log.partition(partition), log.facts.decisions_topic
        first = next(history.read(topic, start, history.bounds(topic).high_watermark), None)
        try:
            first_seq = decoder.peek(None if first is None else first.value).seq
        except DecodeError:
            continue
        for cut in read_cut_checkpoints(history, log.facts, decode_timeout, decoder):
            if cut.seq == first_seq - 1:
                cuts[partition] = cut
    return cuts


def begin_at_cuts(
    partitions: list[CopiedPartition], cuts: dict[int, Checkpoint], log_starts: Offsets
) -> list[CopiedPartition]:
    """Return what the backup has of each partition without the records before its cut."""
    moved = list(partitions)
    for number, cut in cuts.items():
        ranges, head = dict(partitions[number].ranges), partitions[number].head
        starts = {topic: position.next_offset for topic, position in zip(INPUT_TOPICS, cut.inputs, strict=True)}
        starts[DECISIONS] = log_starts[DECISIONS, number]
        if starts[DECISIONS] > ranges[DECISIONS].next_offset:
            head = to_manifest_head(cut)
            log.warning("calls before the archive's cut were never backed up", partition=number, seq=cut.seq)
        for topic, start in starts.items():
            update = {"first_offset": start, "next_offset": max(start, ranges[topic].next_offset)}
            ranges[topic] = ranges[topic].model_copy(update=update)
        moved[number] = CopiedPartition(ranges=ranges, head=head)
    return moved


def fold_points(store: Store, base: Base, end: int, starts: Offsets, writer: ObjectWriter) -> Base:
    """Return `base` with the records from `starts` on, and without a need for the points that reach further back.

    `end` is the number of the next point.
    """
    objects, first_point = list(base.objects), base.first_point
    for point in map_in_parallel(partial(read_point, store), chain(*base.get_needed_points(end))):
        objects += point.objects
        first_point = point.number + 1
        if all(copied.next_offset >= starts[key] for key, copied in point.ranges.items()):
            break
    kept, mixed = [], []
    for stored in objects:
        if all(piece.first_offset >= starts[piece.topic, piece.partition] for piece in stored.pieces):
            kept.append(stored)
        elif any(piece.next_offset > starts[piece.topic, piece.partition] for piece in stored.pieces):
            mixed.append(stored)
    _copy_unarchived(store, mixed, starts, writer)
    return base.model_copy(update={"first_point": first_point, "objects": kept + writer.finish()})


def _copy_unarchived(store: Store, objects: list[StoredObject], starts: Offsets, writer: ObjectWriter) -> None:
    for stored in objects:
        writer.registry_schemas.update((int(number), text) for number, text in stored.registry_schemas.items())
    with closing(ScratchDirectory()) as scratch:
        download = Download(store, objects, scratch.path)
        for key, pieces in download.pieces.items():
            for run in _group_adjacent([local for local in pieces if local.piece.next_offset > starts[key]]):
                bounds = Bounds(run[0].piece.first_offset, run[-1].piece.next_offset)
                reader = ExportFileReader(scratch.path, download.join(*key, bounds, run))
                unarchived = bounds._replace(earliest=max(bounds.earliest, starts[key]))
                writer.write(*key, unarchived, reader.read(*unarchived))


def _group_adjacent(pieces: list[LocalPiece]) -> list[list[LocalPiece]]:
    runs: list[list[LocalPiece]] = []
    for local in pieces:
        if not runs or runs[-1][-1].piece.next_offset != local.piece.first_offset:
            runs.append([])
        runs[-1].append(local)
    return runs


def delete_unused(store: Store, point: Point, *, has_new_base: bool) -> int:
    """Delete what neither this point nor a later one can need, and return the number of objects.

    A name has the number of the point that its run was writing. So the objects of a run that can still win are safe.
    """
    base_number = parse_point_number(point.base) or 0
    old_bases = [name for name in _list_objects(store, BASES, base_number) if name != point.base]
    if not old_bases and not has_new_base:  # the old base may have been lost
        return 0
    base = read_base(store, point)
    used = {stored.name for stored in (*base.objects, *base.tables, point.schemas)}
    needed = base.get_needed_points(point.number + 1)
    data = _list_objects(store, DATA, base_number)
    candidates = [name for name in data if not any((parse_point_number(name) or 0) in numbers for numbers in needed)]
    candidates += _list_objects(store, SNAPSHOTS, base_number)
    old_points = takewhile(lambda number: number < base.first_point, iter_point_numbers(store, newest_first=False))
    unused = [*map(format_point_name, old_points), *(name for name in candidates if name not in used)]
    store.delete(unused)
    store.delete(old_bases)
    return len(unused) + len(old_bases)


def _list_objects(store: Store, directory: str, last_point: int) -> list[str]:
    names = (f"{directory}/{name}" for name in store.list_names(directory))
    return [name for name in names if (parse_point_number(name) or last_point + 1) <= last_point]
