"""Decides whether a call changed the backend exactly once, despite generated ids and timestamps.

The probe compares the state change of a call under a network fault with baselines: the changes made by fault-free
calls. Only what all baselines have in common is required. For example, if each baseline adds one booking and lowers
`free_seats` by 1, a call that adds two bookings or lowers it by 2 does not match.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import fields, is_dataclass
from decimal import Decimal
from functools import reduce
from operator import and_
from typing import Any, NamedTuple

_NUMBER_PATTERN = re.compile(r"-?\d{1,15}(\.\d+)?")
_MAX_DEPTH = 12
_Path = tuple[object, ...]


class StateChange(NamedTuple):
    """The difference between two backend states, each flattened to a multiset of strings."""

    added_values: Counter[str]
    count_delta: int  # the change in the number of values, which detects a duplicate record
    sum_delta: Decimal  # the change in the sum of all numbers, which detects a duplicate increment
    number_deltas: frozenset[tuple[_Path, Decimal]]
    """(path, delta) for each number changed in place. In `sum_delta`, a new record's numbers can mask these."""

    @classmethod
    def between(cls, before: Any, after: Any) -> "StateChange":
        """Compute the change between two results of the user's `observe` function."""
        old = Counter(_flatten(before))
        new = Counter(_flatten(after))
        sum_delta = round(_sum_numbers(new) - _sum_numbers(old), 6)
        return cls(new - old, new.total() - old.total(), sum_delta, frozenset(_iter_number_deltas(before, after)))

    def matches(self, baselines: "Sequence[StateChange]") -> bool:
        """Return whether this change has every property that the baselines agree on."""
        count_deltas = {change.count_delta for change in baselines}
        sum_deltas = {change.sum_delta for change in baselines}
        count_matches = len(count_deltas) > 1 or self.count_delta in count_deltas
        sum_matches = len(sum_deltas) > 1 or self.sum_delta in sum_deltas or sum_deltas == {0}
        has_common_values = reduce(and_, (change.added_values for change in baselines)) <= self.added_values
        has_common_deltas = reduce(and_, (change.number_deltas for change in baselines)) <= self.number_deltas
        return count_matches and sum_matches and has_common_values and has_common_deltas


def has_stable_sum_delta(baselines: Sequence[StateChange]) -> bool:
    """Return False if numbers such as serial ids vary between baselines, which can mask a duplicate increment."""
    return len({change.sum_delta for change in baselines}) <= 1


def _iter_number_deltas(before: Any, after: Any, path: _Path = ()) -> Iterator[tuple[_Path, Decimal]]:
    """Yield (path, delta) for changed numbers. Match mappings by key, and other equal-sized containers by index."""
    if len(path) >= _MAX_DEPTH or isinstance(before, Set | bytes | bytearray):
        return
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        for key in before.keys() & after.keys():
            yield from _iter_number_deltas(before[key], after[key], (*path, key))
        return
    old_children, new_children = _get_children(before), _get_children(after)
    if old_children is None or new_children is None:
        old, new = str(before), str(after)
        if old != new and _NUMBER_PATTERN.fullmatch(old) and _NUMBER_PATTERN.fullmatch(new):
            yield path, round(Decimal(new) - Decimal(old), 6)
    elif len(old_children) == len(new_children):
        for position, (old_child, new_child) in enumerate(zip(old_children, new_children, strict=True)):
            yield from _iter_number_deltas(old_child, new_child, (*path, position))


def _sum_numbers(values: Counter[str]) -> Decimal:
    return sum(map(Decimal, filter(_NUMBER_PATTERN.fullmatch, values.elements())), Decimal(0))


def _flatten(state: Any, depth: int = 0) -> Iterator[str]:
    if isinstance(state, bytes | bytearray):
        state = state.decode("latin-1")
    children = _get_children(state) if depth < _MAX_DEPTH else None
    if children is None:
        yield from str(state).splitlines()
        return
    yield type(state).__name__  # an empty record counts too
    for child in children:
        yield from _flatten(child, depth + 1)


def _get_children(state: Any) -> list[Any] | None:
    """Return the items or fields of a container, or None for a scalar."""
    if isinstance(state, str):
        return None
    if isinstance(state, Mapping):
        return [*state, *state.values()]
    if isinstance(state, Collection):
        return list(state)
    if is_dataclass(state):
        return [getattr(state, field.name) for field in fields(state) if field.compare]
    return [value for name, value in getattr(state, "__dict__", {}).items() if not name.startswith("_")] or None
