"""Pickle support for the hot-path dataclasses that mypyc compiles.

Classes that are instantiated for every log record follow one pattern:

- `@dataclass(slots=True, init=False)` with a hand-written `__init__`, because a generated one would stay interpreted. A
  test checks that it matches the fields.
- `__reduce__` returns `reduce_dataclass(self)`, because `copy` and `pickle` cannot see a compiled class's state.

No class may use mypyc's `acyclic` option, which omits the garbage collector's header. CPython writes to that header
when it defers a deeply nested deallocation, and mypyc 2.5 lets it do so for every class. That corrupts the heap.
"""

from dataclasses import fields
from typing import Any, Final

_FIELD_NAMES_BY_CLASS: Final[dict[type, tuple[str, ...]]] = {}


def reduce_dataclass(value: Any) -> tuple[object, ...]:
    """Return `(class, field values)` for use in `__reduce__`."""
    cls = type(value)
    if cls not in _FIELD_NAMES_BY_CLASS:
        _FIELD_NAMES_BY_CLASS[cls] = tuple(field.name for field in fields(value))
    return cls, tuple(getattr(value, name) for name in _FIELD_NAMES_BY_CLASS[cls])
