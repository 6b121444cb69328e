"""Choose the class for an exception that is rebuilt from the log.

A tool declares `no_effect=CardError`, and has raised the subclass `shop.Declined`. The process that replays the call
may run newer code, so the candidates are, from best to worst:

1. `shop.Declined` itself.
2. The only subclass of `CardError` that is named `Declined`, because a deploy may have moved it.
3. `CardError`, which the caller's `except` clause handles too.

A name from the log is never imported. Only declared classes and their loaded subclasses qualify, unless `no_effect` has
a predicate. That could match any class, so any loaded class with the name of the exception or of a base qualifies.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

from epochfence.clients.tool_errors.declaration import ErrorMatcher
from epochfence.stored.classes import get_current_name

ErrorClass = type[BaseException]


def iter_candidate_classes(stored: dict[str, Any], declared: tuple[ErrorMatcher, ...]) -> Iterator[ErrorClass]:
    """Yield the classes for a stored exception, best first. `declared` is the `no_effect` option."""
    declared_classes = [matcher for matcher in declared if isinstance(matcher, type)]
    has_predicate = len(declared_classes) < len(declared)
    bases = [cls for cls in declared_classes if cls.__name__ == stored.get("error")]
    subclasses = dict.fromkeys(cls for base in bases for cls in _iter_subclasses(base))

    yield from _select_by_name(subclasses, stored.get("module"), stored.get("class"))
    if has_predicate:
        yield from _select_by_name(_iter_subclasses(Exception), stored.get("module"), stored.get("class"))
    yield from _select_moved(subclasses, stored)
    yield from bases
    if has_predicate:
        yield from iter_loaded_classes(stored)


def iter_loaded_classes(stored: dict[str, Any]) -> Iterator[ErrorClass]:
    """Yield the exception's own class and then its bases, as far as this process has loaded them."""
    for module, name in ([stored.get("module"), stored.get("class")], *stored.get("bases", ())):
        yield from _select_by_name(_iter_subclasses(Exception), module, name)


def _select_by_name(classes: Iterable[ErrorClass], module: str | None, name: str | None) -> list[ErrorClass]:
    current_name = get_current_name(f"{module}:{name}")
    return _merge_botocore_classes([cls for cls in classes if f"{cls.__module__}:{cls.__qualname__}" == current_name])


def _select_moved(classes: Iterable[ErrorClass], stored: dict[str, Any]) -> list[ErrorClass]:
    """Match by the name alone, if only one module has it, or if an old record names no module."""
    same_name = [cls for cls in classes if cls.__qualname__ == stored.get("class")]
    is_ambiguous = "module" in stored and len({cls.__module__ for cls in same_name}) > 1
    return [] if is_ambiguous else _merge_botocore_classes(same_name)


def _merge_botocore_classes(same_name: list[ErrorClass]) -> list[ErrorClass]:
    """botocore makes a class for each session and service. One subclass of them all matches any `except` clause."""
    if len(same_name) > 1 and all(cls.__module__ == "botocore.errorfactory" for cls in same_name):
        return [get_printable_subclass(*same_name)]
    return same_name


def _iter_subclasses(cls: ErrorClass) -> Iterator[ErrorClass]:
    """Yield the class and all below it, except those that this module has made."""
    if _PrintableMixin not in cls.__bases__:
        yield cls
        for subclass in cls.__subclasses__():
            yield from _iter_subclasses(subclass)


class _PrintableMixin:
    """Overrides a library's `__str__` and `__repr__`, which may need attributes that were not logged."""

    __str__ = BaseException.__str__
    __repr__ = BaseException.__repr__


def _create_printable_subclass(*classes: ErrorClass) -> ErrorClass:
    first = classes[0]
    return type(first.__name__, (_PrintableMixin, *classes), {"__module__": first.__module__})


get_printable_subclass: Callable[..., ErrorClass] = cache(_create_printable_subclass)
