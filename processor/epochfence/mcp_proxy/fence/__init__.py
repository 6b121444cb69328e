"""Gives the calls of fenced tools to the core, finishes or undoes them, and words their ends for the model."""

from importlib import import_module
from importlib.util import find_spec


def __getattr__(name: str) -> object:
    """Up to release 0.3.0, this package was the module that is now `proxy_fence`. Its names still work here."""
    if name.startswith("__") or find_spec(f"{__name__}.{name}") is not None:
        raise AttributeError(name)  # the import system goes on to load the module with this name
    return getattr(import_module(f"{__name__}.proxy_fence"), name)
