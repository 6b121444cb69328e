"""Names for annotations whose modules are slow to import, or belong to an extra.

A name that is only imported under `TYPE_CHECKING` makes `typing.get_type_hints` fail. Frameworks call that function.
"""

from importlib import import_module
from typing import Any, ForwardRef


def lazy_type(module: str, name: str) -> Any:
    """A stand-in for a type in annotations. Its module is imported when an annotation is evaluated."""
    # The expression needs no globals, because Python 3.14 evaluates it in those of the annotated function.
    this_module = f"__import__('importlib').import_module({__name__!r})"
    return ForwardRef(f"{this_module}._imported({module!r}, {name!r})")


def _imported(module: str, name: str) -> Any:
    try:
        return getattr(import_module(module), name)
    except ImportError:  # the extra is not installed, so no value has this type
        return Any
