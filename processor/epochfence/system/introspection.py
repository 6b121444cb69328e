"""Inspect user code: its signatures, annotations and classes, consistently across Python versions.

Since Python 3.14, an unquoted annotation may name a type that is defined later or imported only for type checking, and
reading it raises NameError by default. These helpers return a forward reference instead.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, ForwardRef, TypeVar

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

Wrapper = TypeVar("Wrapper", bound=Callable[..., Any])


def get_signature(function: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def get_raw_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function or class, without evaluating string annotations."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return dict(getattr(owner, "__annotations__", {}))


def wraps(function: Callable[..., Any]) -> Callable[[Wrapper], Wrapper]:
    """Like `functools.wraps`, but preserve a manually assigned `__annotations__`, which it loses on Python 3.14+."""

    def update(wrapper: Wrapper) -> Wrapper:
        functools.update_wrapper(wrapper, function)
        if sys.version_info >= (3, 14):
            wrapper.__annotate__ = lambda annotation_format: get_annotations(function, format=annotation_format)
        return wrapper

    return update


def lazy_type(module: str, name: str) -> Any:
    """Return a forward reference that imports `module.name` when the annotation is evaluated.

    Importing a slow or optional module under `TYPE_CHECKING` is not enough: frameworks call `typing.get_type_hints`.
    """
    # The expression must be self-contained: Python 3.14 evaluates it in the annotated function's globals.
    this_module = f"__import__('importlib').import_module({__name__!r})"
    return ForwardRef(f"{this_module}._imported({module!r}, {name!r})")


def _imported(module: str, name: str) -> Any:  # called by name from the expression above
    try:
        return getattr(import_module(module), name)
    except ImportError:  # the extra is not installed, so no value has this type
        return Any


def is_mock(value: object) -> bool:
    return type(value).__module__ == "unittest.mock"


def accepts_arguments(function: object, count: int) -> bool:
    """False if a plain function cannot take `count` arguments. `inspect.signature` would be too slow for every call."""
    if not inspect.isfunction(function):
        return True
    code = function.__code__
    takes_fewer = code.co_argcount < count and not code.co_flags & inspect.CO_VARARGS
    return not takes_fewer and code.co_argcount - len(function.__defaults__ or ()) <= count


def get_top_package(error_class: type) -> str:
    return str(error_class.__module__).partition(".")[0]


def get_mro_names(error: object) -> list[str]:
    """Return the table keys for the error's class and its bases, most specific first."""
    return [f"{get_top_package(base)}.{base.__name__}" for base in type(error).__mro__]
