"""The examples in the docstrings of the public API. An example is the indented program below a line `Example:`."""

import inspect
import re
import textwrap
from importlib import import_module

from epochfence.public import PUBLIC_API

_EXAMPLE = re.compile(r"^Example:\n+((?:(?:    .*)?\n)+)", re.MULTILINE)


def example_of(name):
    """The example of a public name or module, or None."""
    module, _, last = name.rpartition(".")
    found = import_module(name) if name in PUBLIC_API else getattr(import_module(module), last)
    return example_in(found.__doc__ or "")


def example_in(docstring):
    example = _EXAMPLE.search(inspect.cleandoc(docstring) + "\n")
    return example and textwrap.dedent(example[1])


def run_example(name):
    """Run the example in this process, and return the names that it has defined."""
    example = example_of(name)
    assert example, f"{name} has no example in its docstring"
    names = {"__name__": "__main__"}
    exec(compile(example, f"the example of {name}", "exec"), names)
    return names
