"""Predicts which partitions a worker gets if one member leaves the group or joins it.

The `range` assignor sorts static members by slot, and gives each a run of consecutive partitions. One change of the
group moves a partition at most to a neighbour of its owner, so a partition has one or two standbys in any group.
"""

from collections.abc import Set


def predict_share(slot: str, members: Set[str], partition_count: int) -> set[int]:
    """Return what `slot` owns in a group with these members and itself."""
    index, size = _find_place(slot, members)
    return _compute_range(index, size, partition_count)


def predict_after_departure(slot: str, members: Set[str], partition_count: int) -> set[int]:
    """Return all that `slot` may own after one other member has left."""
    index, size = _find_place(slot, members)
    return _compute_range(index - 1, size - 1, partition_count) | _compute_range(index, size - 1, partition_count)


def select_partitions(slot: str, members: Set[str], partition_count: int) -> set[int]:
    """Return all that `slot` owns now, or may own after one departure or one join."""
    index, size = _find_place(slot, members)
    after_join = _compute_range(index, size + 1, partition_count) | _compute_range(index + 1, size + 1, partition_count)
    after_departure = predict_after_departure(slot, members, partition_count)
    return _compute_range(index, size, partition_count) | after_departure | after_join


def _find_place(slot: str, members: Set[str]) -> tuple[int, int]:
    slots = sorted({slot, *members})
    return slots.index(slot), len(slots)


def _compute_range(index: int, group_size: int, partition_count: int) -> set[int]:
    if not 0 <= index < group_size:
        return set()
    share, remainder = divmod(partition_count, group_size)
    first = index * share + min(index, remainder)
    return set(range(first, first + share + (index < remainder)))
