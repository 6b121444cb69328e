"""Names for annotations whose modules are slow to import, or belong to an extra.

A name that is only imported under `TYPE_CHECKING` makes `typing.get_type_hints` fail. Frameworks call that function.
"""

from importlib import import_module
from typing import Any, ForwardRef


def lazy_type(module: str, name: str) -> Any:
    """A stand-in for a type in annotations. Its module is imported when an annotation is evaluated."""
    return ForwardRef(f"_imported({module!r}, {name!r})", module=__name__)


def _imported(module: str, name: str) -> Any:
    try:
        return getattr(import_module(module), name)
    except ImportError:  # the extra is not installed, so no value has this type
        return Any
