"""Opens the newest whole point of a backup, as an export in a temporary directory.

The audit and the importer then read one file for each topic-partition, however many points there were.
"""

from collections.abc import Mapping
from functools import partial
from itertools import chain
from pathlib import Path

from epochfence.audit.archive import Extent
from epochfence.audit.backups.downloads import Download, map_in_parallel
from epochfence.audit.backups.points import (
    BASES,
    DATA,
    DIRECTORIES,
    SNAPSHOTS,
    Base,
    DamagedObjectError,
    NewerFormatError,
    Point,
    StoredObject,
    format_point_name,
    iter_point_numbers,
    parse_point_number,
    read_base,
    read_point,
)
from epochfence.audit.backups.scratch import ScratchDirectory, translate_scratch_errors
from epochfence.audit.backups.stores import Store
from epochfence.audit.export_manifest import (
    ExportedPartition,
    Manifest,
    RequestedRange,
    is_valid_checkpoint,
    to_manifest_head,
    write_manifest,
)
from epochfence.audit.export_source import ExportSource
from epochfence.audit.time_ranges import format_timestamp
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds
from epochfence.log.topics import DECISIONS, EPOCH_TABLE
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.text.input import expand_home
from epochfence.text.local_paths import is_url
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

BACK_UP_AGAIN = "If the log still exists, back it up to a new location now"
_MAX_SHOWN_DAMAGE = 3


def is_backup(location: str | Path) -> bool:
    """Whether to read `location` as a backup, and not as an export or an archive. Sends no request."""
    return is_url(location) or any(_is_directory(expand_home(Path(location)) / name) for name in DIRECTORIES[:2])


def _is_directory(path: Path) -> bool:
    try:
        return path.is_dir()
    except OSError:
        return False  # the reader of exports explains it


class JoinedPoint(ExportSource):
    """The export that was joined from a point. Its table is old or absent, because the importer builds the current."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.directory = directory
        self.partitions: Mapping[int, Extent] = {
            partition: extent._replace(has_table=True, is_table_optional=True)
            for partition, extent in self.partitions.items()
        }

    def drop_tables(self) -> bool:
        """Read on as if the backup had no copy of `epoch-table`. Return False if it had none."""
        tables = [key for key in self._files if key[0] == EPOCH_TABLE]
        for key in tables:
            del self._files[key]
        return bool(tables)


class BackupSource(JoinedPoint):
    """A `LogSource` that owns its temporary directory.

    `damage` is why the newer points were left out, if any were. `warning` says that a newer one may be lost.
    """

    def __init__(
        self, location: str, scratch: ScratchDirectory, point: Point, damage: list[str], warning: str | None
    ) -> None:
        super().__init__(scratch.path)
        for file in self._files.values():
            file.directory_owner = scratch  # a caller may keep only a partition, or an iterator
        self.location = location
        self.point = point
        self.damage = damage
        self.warning = warning
        self.cuts = {number: extent.begins_after for number, extent in self.partitions.items() if extent.begins_after}
        """The checkpoint after which each pruned partition begins."""

    def describe_point(self) -> str:
        return f"point {self.point.number:,} of {format_timestamp(self.point.time_ms)}"

    def describe_damage(self) -> str:
        shown = self.damage if len(self.damage) <= _MAX_SHOWN_DAMAGE else [self.damage[0], "…", self.damage[-1]]
        return f"{'; '.join(shown)}. The newest whole point is {self.describe_point()}"


def open_backup(store: Store, last_point: int | None = None) -> BackupSource:
    """Open the newest whole point, or the newest up to `last_point`.

    Raises UsageError if the location has no such point, LogError if none is whole, and the store's errors.
    """
    with translate_scratch_errors():
        scratch = ScratchDirectory()
        point, damage = _join_newest_whole_point(store, scratch.path, last_point)
    lost, warning = _find_lost_points(store) if last_point is None else ([], None)
    return BackupSource(store.location, scratch, point, lost + damage, warning)


def _find_lost_points(store: Store) -> tuple[list[str], str | None]:
    """Return the damage and the warning that follow from objects beyond the newest point.

    A run names its objects after the newest point plus one. So an object of point N proves that N - 1 has existed. The
    points are listed after the objects, because a backup may be running.
    """
    names = (f"{directory}/{name}" for directory in (DATA, BASES, SNAPSHOTS) for name in store.list_names(directory))
    highest = max((parse_point_number(name) or 0 for name in names), default=0)
    newest = next(iter_point_numbers(store), 0)
    if highest > newest + 1:
        name = f"{store.location}/{format_point_name(highest - 1)}"
        return [f"{name} is missing, although a run for point {highest:,} has read it"], None
    if highest > newest:
        return [], (
            f"{store.location} has objects of point {highest:,}, but not that point: its run is under way, or was "
            "stopped, or the point is lost"
        )
    return [], None


def _join_newest_whole_point(store: Store, directory: Path, last_point: int | None) -> tuple[Point, list[str]]:
    newest = next(iter_point_numbers(store), None)
    if newest is None:
        raise UsageError(f"{store.location} has no recovery point: check the location, or run `epochfence backup`")
    if last_point is not None and last_point > newest:
        raise UsageError(f"{store.location} has no point {last_point:,}: the newest is point {newest:,}")
    damage: list[str] = []
    number: int | None = last_point or newest
    while number is not None:
        point = None
        try:
            point = read_point(store, number)
            _join_point(store, point, directory)
        except DamagedObjectError as error:
            # Pruning deletes objects only after it has written a point with another base.
            latest = next(iter_point_numbers(store), newest)
            is_overtaken = last_point is None and latest > newest
            if is_overtaken and (point is None or read_point(store, latest).base != point.base):
                number, newest, damage = latest, latest, []
                continue
            # An object may be whole, and only this point's description of it wrong. The point before it will tell.
            own_names = () if point is None else (point.base, point.schemas.name)
            is_unconfirmed = error.name in own_names and str(error) not in damage
            first_lost = number if is_unconfirmed else min(number, error.point_number)
            if str(error) not in damage:
                damage.append(str(error))
            number = next((older for older in iter_point_numbers(store) if older < first_lost), None)
        else:
            return point, damage
    raise LogError(
        f"{damage[0]}, and no earlier point is whole: restore that object, such as from an older version. "
        f"{BACK_UP_AGAIN}"
    )


def _join_point(store: Store, point: Point, directory: Path) -> None:
    if point.rules_version > RULES_VERSION:
        raise NewerFormatError(store, format_point_name(point.number), point.number)
    base = read_base(store, point)
    objects = [point.schemas, *base.objects, *base.tables, *_list_earlier_objects(store, point, base), *point.objects]
    bounds = _find_bounds(store, point, objects)
    download = Download(store, objects, directory)
    manifest = Manifest(
        program_version=point.program_version,
        rules_version=point.rules_version,
        prefix=point.prefix,
        partition_count=len(point.partitions),
        topic_ids=point.topic_ids,
        asked=RequestedRange(),
        registry_schemas={key: text for stored in objects for key, text in stored.registry_schemas.items()},
        partitions=[_describe_partition(point, base, partition) for partition in range(len(point.partitions))],
        files=[download.join(*key, bounds[key], download.pieces[key]) for key in bounds],
    )
    download.discard()
    write_manifest(directory, manifest)
    if not _ends_as_described(point, directory):
        raise _build_point_error(store, point)


def _build_point_error(store: Store, point: Point) -> DamagedObjectError:
    return DamagedObjectError(store, format_point_name(point.number), point.number)


def _list_earlier_objects(store: Store, point: Point, base: Base) -> list[StoredObject]:
    objects, agreements = [], set()
    for earlier in map_in_parallel(partial(read_point, store), chain(*base.get_needed_points(point.number))):
        objects += earlier.objects
        agreements.add((earlier.prefix, earlier.topic_ids) == (point.prefix, point.topic_ids))
    if agreements == {False}:  # it is of another log than all the others
        raise _build_point_error(store, point)
    return objects


def _find_bounds(store: Store, point: Point, objects: list[StoredObject]) -> dict[tuple[str, int], Bounds]:
    """Return the offsets of each file. Raises DamagedObjectError unless the objects have each of them once."""
    starts = {key: copied.first_offset for key, copied in point.ranges.items()}
    ends = dict(starts)
    pieces = [(piece, stored) for stored in objects for piece in stored.pieces]
    for piece, stored in sorted(pieces, key=lambda pair: pair[0].first_offset):
        key = piece.topic, piece.partition
        starts.setdefault(key, piece.first_offset)  # `schemas` and `epoch-table` have no range
        is_first = ends.get(key) == starts[key]
        if piece.partition >= len(point.partitions) or (is_first and piece.first_offset != starts[key]):
            raise _build_point_error(store, point)
        if piece.first_offset != ends.get(key, piece.first_offset):
            number = parse_point_number(stored.name) or 0
            raise DamagedObjectError(store, stored.name, number, "does not continue the earlier objects")
        ends[key] = piece.next_offset
    if any(ends[key] != copied.next_offset for key, copied in point.ranges.items()):
        raise _build_point_error(store, point)
    return {key: Bounds(starts[key], ends[key]) for key in starts}


def _ends_as_described(point: Point, directory: Path) -> bool:
    """Whether each partition's last decision confirms the point. The verification would say so only much later."""
    try:
        export = JoinedPoint(directory)
        decoder, facts = OutputDecoder(export.lookup), export.facts
        for number, partition in enumerate(point.partitions):
            copied = partition.ranges[DECISIONS]
            if copied.first_offset == copied.next_offset:
                continue
            [last] = export.partition(number).read(facts.decisions_topic, copied.next_offset - 1, copied.next_offset)
            checkpoint = decoder.peek(last.value).checkpoint
            if checkpoint is None or not is_valid_checkpoint(checkpoint, facts):
                return False
            if to_manifest_head(checkpoint) != partition.head:
                return False
    except (LogError, DecodeError, ValueError):
        return False
    return True


def _describe_partition(point: Point, base: Base, partition: int) -> ExportedPartition:
    return ExportedPartition(
        number=partition,
        begins_after=base.cuts.get(partition),
        ends_at=point.partitions[partition].head,
        table_seq=base.table_seqs.get(partition),
    )
