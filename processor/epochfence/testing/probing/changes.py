"""Compares the effects of different calls, although each has its own generated ids and times.

Only what all healthy calls have in common is expected of another call.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from decimal import Decimal
from functools import reduce
from operator import and_
from typing import Any, NamedTuple

_NUMBER = re.compile(r"-?\d{1,15}(\.\d+)?")
_DEEPEST = 12


class Change(NamedTuple):
    """The difference between two states, each taken as a bag of plain values."""

    added: Counter[str]
    growth: int
    """Of the number of values: a second record shows here."""
    amount: Decimal
    """The growth of the sum of all numbers: a second increment shows here."""

    @classmethod
    def between(cls, before: Any, after: Any) -> "Change":
        """The change from one result of `observe` to another."""
        old = Counter(_values_in(before))
        new = Counter(_values_in(after))
        return cls(new - old, new.total() - old.total(), round(_sum_of(new) - _sum_of(old), 6))

    def is_like(self, healthy: "Sequence[Change]") -> bool:
        """Whether this change has all that the changes of the healthy calls share."""
        growths = {change.growth for change in healthy}
        amounts = {change.amount for change in healthy}
        has_growth = len(growths) > 1 or self.growth in growths
        has_amount = len(amounts) > 1 or self.amount in amounts or growths != {0} or amounts == {0}
        return has_growth and has_amount and reduce(and_, (change.added for change in healthy)) <= self.added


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
    """None for a plain value."""
    if isinstance(state, str):
        return None
    if isinstance(state, Mapping):
        return [*state, *state.values()]
    if isinstance(state, Collection):
        return list(state)
    if is_dataclass(state):
        return [getattr(state, field.name) for field in fields(state) if field.compare]
    return [value for name, value in getattr(state, "__dict__", {}).items() if not name.startswith("_")] or None
