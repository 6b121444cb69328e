"""Annotate with types from slow or optional modules without importing them up front.

Importing under `TYPE_CHECKING` is not enough, because frameworks call `typing.get_type_hints`, which would then fail.
"""

from importlib import import_module
from typing import Any, ForwardRef


def lazy_type(module: str, name: str) -> Any:
    """Return a forward reference that imports `module.name` when the annotation is evaluated."""
    # The expression must be self-contained: Python 3.14 evaluates it in the annotated function's globals.
    this_module = f"__import__('importlib').import_module({__name__!r})"
    return ForwardRef(f"{this_module}._imported({module!r}, {name!r})")


def _imported(module: str, name: str) -> Any:  # called by name from the expression above
    try:
        return getattr(import_module(module), name)
    except ImportError:  # the extra is not installed, so no value has this type
        return Any
