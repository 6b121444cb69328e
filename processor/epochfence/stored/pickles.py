"""Load the pickle of a dataclass that has gained fields since it was written.

`pickle` skips `__init__`, so a new field would be missing, and even `repr` would raise. Add new fields at the end of
the class, because a frozen dataclass with slots is pickled as a list of values.
"""

from collections.abc import Callable
from dataclasses import MISSING, fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)


def unpickle_with_defaults(*former_layouts: str) -> Callable[[Class], Class]:
    """Return a decorator, to stand above `@dataclass`, by which each field that a pickle lacks gets its default.

    A former layout names, in order, the fields of a release whose fields were not the first ones of today.
    """
    names_by_count = {len(names): names for names in map(str.split, former_layouts)}

    def set_state(self: Any, state: dict[str, Any] | list[Any] | tuple[dict[str, Any] | None, dict[str, Any]]) -> None:
        if isinstance(state, tuple):  # a class with slots that is not frozen
            subclass_attributes, slots = state
            state = (subclass_attributes or {}) | slots
        if isinstance(state, list):
            names = names_by_count.get(len(state)) or [field.name for field in fields(self)]
            state = dict(zip(names, state, strict=False))
        for name, value in (_list_defaults(self) | state).items():
            object.__setattr__(self, name, value)  # the class may be frozen

    def decorate(cls: Class) -> Class:
        # A method in the class's body would not do: on Python 3.11.2, `@dataclass` replaces it.
        cls.__setstate__ = set_state  # type: ignore[attr-defined]
        return cls

    return decorate


def _list_defaults(instance: Any) -> dict[str, Any]:
    defaults = {}
    for field in fields(instance):
        if field.default_factory is not MISSING:
            defaults[field.name] = field.default_factory()
        elif field.default is not MISSING:
            defaults[field.name] = field.default
    return defaults
