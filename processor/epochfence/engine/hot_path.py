"""Reports whether the hot path (from fetching a record to deciding it) is compiled with mypyc."""

from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


@cache
def is_compiled() -> bool:
    """Whether the extension modules built by hatch_build.py are installed. Does not import them."""
    spec = find_spec("epochfence.engine.task")
    return spec is not None and str(spec.origin).endswith(tuple(EXTENSION_SUFFIXES))


def get_hot_path_mode() -> str:
    return "compiled" if is_compiled() else "interpreted"
