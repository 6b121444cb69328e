"""How a value that is made for each record is written, so that it is fast as compiled code too.

    @mypyc_attr(acyclic=True)
    @dataclass(slots=True, init=False)
    class Input: ...

- A dataclass makes its constructor during the import, and that constructor stays interpreted. So such a class has its
  `__init__` written out. A test compares it with the fields.
- `acyclic` tells the compiler that the value is never part of a cycle, so the garbage collector skips it.
- A compiled class has no state that `copy` and `pickle` would find. So its `__reduce__` returns `reduced(self)`.
"""

from dataclasses import fields
from typing import Any, Final

_FIELD_NAMES: Final[dict[type, tuple[str, ...]]] = {}


def reduced(value: Any) -> tuple[object, ...]:
    """The class of a dataclass and the arguments that make an equal value, as `__reduce__` returns them."""
    kind = type(value)
    if kind not in _FIELD_NAMES:
        _FIELD_NAMES[kind] = tuple(field.name for field in fields(value))
    return kind, tuple(getattr(value, name) for name in _FIELD_NAMES[kind])
