"""Keep imports working for a released module that has since become a package."""

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec


def make_forwarding_getattr(package: str, module: str) -> Callable[[str], object]:
    """Return a `__getattr__` for `package` that forwards attribute lookups to its submodule `module`."""

    def module_getattr(name: str) -> object:
        if name.startswith("__") or find_spec(f"{package}.{name}") is not None:
            raise AttributeError(name)  # the import system goes on to load the module with this name
        return getattr(import_module(f"{package}.{module}"), name)

    return module_getattr
