"""Says whether the hot path, the code between the fetch of a record and its decision, runs as compiled code."""

from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


@cache
def is_compiled() -> bool:
    """Whether this installation has the compiled code that hatch_build.py makes. It does not load that code."""
    spec = find_spec("epochfence.engine.task")
    return spec is not None and str(spec.origin).endswith(tuple(EXTENSION_SUFFIXES))


def hot_path() -> str:
    """`compiled` or `interpreted`."""
    return "compiled" if is_compiled() else "interpreted"
