"""Finds the objects that a backup has lost, and the offsets that must be copied again.

Each run checks a share of the older points, which its *turn* selects. The turn advances only with a run that succeeds,
so damage that cannot be mended is found again. Once a run has found any, `salvage` looks at the whole backup.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, takewhile
from typing import NamedTuple

from epochfence.audit.backups.downloads import map_in_parallel
from epochfence.audit.backups.points import (
    Base,
    DamagedObjectError,
    NewerFormatError,
    Point,
    StoredObject,
    format_point_name,
    iter_point_numbers,
    read_point,
)
from epochfence.audit.backups.stores import Store
from epochfence.log.interface import Bounds
from epochfence.operations.backing_up.live_logs import Offsets

_POINTS_PER_RUN = _OBJECTS_PER_RUN = 128
_BYTES_PER_RUN = 2 << 20
"""On average. Of the other objects only the size is checked, because a cloud charges for downloads."""

Gaps = dict[tuple[str, int], list[Bounds]]
"""Ascending ranges of offsets, by topic and partition."""


class NewestPoint(NamedTuple):
    number: int  # 0 without a point
    point: Point | None
    """The newest that can be read."""
    damage: list[DamagedObjectError]
    """Of the points after it."""


def read_newest_point(store: Store, known_number: int = 0) -> NewestPoint:
    """`known_number` is a point that is known to have existed."""
    point, damage = None, []
    for number in iter_point_numbers(store):
        found = _try_point(store, number)
        if isinstance(found, Point):
            point = found
            break
        damage.append(found)
    newest = damage[0].point_number if damage else 0 if point is None else point.number
    if damage and next(iter_point_numbers(store), 0) > newest:  # another run has added a point, and may have pruned
        return read_newest_point(store, known_number)
    if newest < known_number:
        damage.insert(0, DamagedObjectError(store, format_point_name(known_number), known_number, "is missing"))
    return NewestPoint(max(newest, known_number), point, damage)


def _try_point(store: Store, number: int) -> Point | DamagedObjectError:
    try:
        return read_point(store, number)
    except NewerFormatError:
        raise
    except DamagedObjectError as error:
        return error


def _check_size(store: Store, stored: StoredObject) -> DamagedObjectError | None:
    size_bytes = store.fetch_size(stored.name)
    return None if size_bytes == stored.size_bytes else stored.build_error(store, is_missing=size_bytes is None)


def _check_content(store: Store, stored: StoredObject) -> DamagedObjectError | None:
    data = store.read(stored.name)
    return None if stored.matches(data) else stored.build_error(store, is_missing=data is None)


def _get_stride(total: int, limit: int) -> int:
    """Return a power of two, which stays the same for long as `total` grows, so that no item is passed over."""
    return 1 << (max(0, total - 1) // limit).bit_length()


def check_share(store: Store, base: Base, newest: Point, turn: int) -> list[DamagedObjectError]:
    """Check every nth point, the sizes of every nth of their objects, and the content of every nth of those."""
    needed = base.get_needed_points(newest.number + 1)
    stride = _get_stride(sum(map(len, needed)), _POINTS_PER_RUN)
    numbers = chain(*(numbers[(turn - numbers.start) % stride :: stride] for numbers in needed))
    points = list(map_in_parallel(partial(_try_point, store), numbers))
    objects = [*base.objects, *base.tables][turn % stride :: stride]
    objects += [stored for point in points if isinstance(point, Point) for stored in point.objects]

    turn //= stride
    stride = _get_stride(len(objects), _OBJECTS_PER_RUN)
    objects = objects[turn % stride :: stride]

    turn //= stride
    stride = _get_stride(sum(stored.size_bytes for stored in objects), _BYTES_PER_RUN)
    names_to_read = {stored.name for stored in objects[turn % stride :: stride]}

    def check(stored: StoredObject) -> DamagedObjectError | None:
        return _check_content(store, stored) if stored.name in names_to_read else _check_size(store, stored)

    return [found for found in chain(points, map_in_parallel(check, objects)) if isinstance(found, DamagedObjectError)]


def salvage(
    store: Store,
    base: Base,
    newest: Point,
    end: int,
    damaged_names: Collection[str],
    starts: Offsets,
    progress: Callable[[str], None],
) -> tuple[Base, Gaps]:
    """Return a base that needs nothing damaged below point `end`, and what it then lacks from `starts` on.

    A point with a damaged object is skipped, and its other objects move into the base.
    """

    def select_whole(objects: list[StoredObject]) -> list[StoredObject]:
        return [stored for stored in objects if stored.name not in damaged_names and not _check_size(store, stored)]

    def inspect(number: int) -> tuple[Point | None, list[StoredObject]]:
        found = _try_point(store, number)
        return (found, select_whole(found.objects)) if isinstance(found, Point) else (None, [])

    kept = select_whole(base.objects)
    covered: Gaps = {key: [] for key in newest.ranges}
    _add_pieces(covered, kept)
    ends = {key: copied.first_offset for key, copied in newest.ranges.items()}
    whole_points: list[Bounds] = []
    for point, objects in map_in_parallel(inspect, _iter_stored_points(store, base, newest.number + 1)):
        if point is None:
            continue
        progress(f"checking point {point.number:,} of {newest.number:,}")
        # If the base is lost, so is its list of the points that were pruned or skipped. These overlap with others.
        objects = [stored for stored in objects if _lies_after(stored, ends)]
        ends |= {(piece.topic, piece.partition): piece.next_offset for stored in objects for piece in stored.pieces}
        _add_pieces(covered, objects)
        if objects == point.objects:
            _add_range(whole_points, Bounds(point.number, point.number + 1))
        else:
            kept += objects
    skipped = [tuple(numbers) for numbers in _subtract(Bounds(base.first_point, end), whole_points)]
    gaps = {
        key: _subtract(Bounds(starts[key], copied.next_offset), covered[key]) for key, copied in newest.ranges.items()
    }
    base = base.model_copy(update={"objects": kept, "skipped_points": skipped})
    return base, {key: missing for key, missing in gaps.items() if missing}


def _iter_stored_points(store: Store, base: Base, end: int) -> Iterator[int]:
    """List them, because a stray point with a huge number would leave millions to try."""
    needed = base.get_needed_points(end)
    stored = takewhile(lambda number: number < end, iter_point_numbers(store, newest_first=False))
    return (number for number in stored if any(number in numbers for numbers in needed))


def _lies_after(stored: StoredObject, ends: Mapping[tuple[str, int], int]) -> bool:
    pieces = (((piece.topic, piece.partition), piece.first_offset) for piece in stored.pieces)
    return all(key in ends and first_offset >= ends[key] for key, first_offset in pieces)


def _add_pieces(covered: Gaps, objects: Iterable[StoredObject]) -> None:
    for stored in objects:
        for piece in stored.pieces:
            _add_range(covered[piece.topic, piece.partition], Bounds(piece.first_offset, piece.next_offset))


def _add_range(ranges: list[Bounds], bounds: Bounds) -> None:
    if ranges and ranges[-1].high_watermark == bounds.earliest:
        bounds = Bounds(ranges.pop().earliest, bounds.high_watermark)
    ranges.append(bounds)


def _subtract(whole: Bounds, parts: Iterable[Bounds]) -> list[Bounds]:
    rest, start = [], whole.earliest
    for part in sorted(parts):
        rest.append(Bounds(start, part.earliest))
        start = max(start, part.high_watermark)
    rest.append(Bounds(start, whole.high_watermark))
    return [bounds for bounds in rest if bounds.earliest < bounds.high_watermark]
