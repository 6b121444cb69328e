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

_NUMBER = re.compile(r"-?\d{1,15}(\.\d+)?")
_DEEPEST = 12
_Path = tuple[object, ...]


class Change(NamedTuple):
    """The difference between two backend states, each flattened to a multiset of strings."""

    added: Counter[str]
    growth: int
    """The change in the number of values. Detects a duplicate record."""
    amount: Decimal
    """The change in the sum of all numbers. Detects a duplicate increment."""
    steps: frozenset[tuple[_Path, Decimal]]
    """(path, delta) for each number changed in place. In `sum_delta`, a new record's numbers can mask these."""

    @classmethod
    def between(cls, before: Any, after: Any) -> "Change":
        """Compute the change between two results of the user's `observe` function."""
        old = Counter(_values_in(before))
        new = Counter(_values_in(after))
        amount = round(_sum_of(new) - _sum_of(old), 6)
        return cls(new - old, new.total() - old.total(), amount, frozenset(_list_steps(before, after)))

    def is_like(self, healthy: "Sequence[Change]") -> bool:
        """Return whether this change has every property that the baselines agree on."""
        growths = {change.growth for change in healthy}
        amounts = {change.amount for change in healthy}
        has_growth = len(growths) > 1 or self.growth in growths
        has_amount = len(amounts) > 1 or self.amount in amounts or amounts == {0}
        has_values = reduce(and_, (change.added for change in healthy)) <= self.added
        has_steps = reduce(and_, (change.steps for change in healthy)) <= self.steps
        return has_growth and has_amount and has_values and has_steps


def can_compare_amounts(healthy: Sequence[Change]) -> bool:
    """Return False if numbers such as serial ids vary between baselines, which can mask a duplicate increment."""
    return len({change.amount for change in healthy}) <= 1


def _list_steps(before: Any, after: Any, path: _Path = ()) -> Iterator[tuple[_Path, Decimal]]:
    """Yield (path, delta) for changed numbers. Match mappings by key, and other equal-sized containers by index."""
    if len(path) >= _DEEPEST or isinstance(before, Set | bytes | bytearray):
        return
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        for key in before.keys() & after.keys():
            yield from _list_steps(before[key], after[key], (*path, key))
        return
    old_parts, new_parts = _parts_of(before), _parts_of(after)
    if old_parts is None or new_parts is None:
        old, new = str(before), str(after)
        if old != new and _NUMBER.fullmatch(old) and _NUMBER.fullmatch(new):
            yield path, round(Decimal(new) - Decimal(old), 6)
    elif len(old_parts) == len(new_parts):
        for position, (old_part, new_part) in enumerate(zip(old_parts, new_parts, strict=True)):
            yield from _list_steps(old_part, new_part, (*path, position))


def _sum_of(values: Counter[str]) -> Decimal:
    return sum(map(Decimal, filter(_NUMBER.fullmatch, values.elements())), Decimal(0))


def _values_in(state: Any, depth: int = 0) -> Iterator[str]:
    if isinstance(state, bytes | bytearray):
        state = state.decode("latin-1")
    parts = _parts_of(state) if depth < _DEEPEST else None
    if parts is None:
        yield from str(state).splitlines()
        return
    yield type(state).__name__  # an empty record counts too
    for part in parts:
        yield from _values_in(part, depth + 1)


def _parts_of(state: Any) -> list[Any] | None:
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
