"""Builds Python source line by line and keeps it, so that tracebacks can show it."""

import __future__

import builtins
import linecache
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from epochfence.wire.shapes import Record


def function_name(does: str, record: Record, version: str) -> str:
    """The name of a codec's function and module: `decode_Decision`, or `decode_Decision_1` for an earlier form."""
    return f"{does}_{record.name}{version and f'_{version}'}"


class SourceBuilder:
    """The text of a function, and the objects that it refers to by name.

    The type annotations in it are for readers and mypyc. They are not evaluated here.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        """The name of the function."""
        self.lines: list[str] = []
        self.globals: dict[str, Any] = {}
        self._depth = 0

    def line(self, text: str = "") -> None:
        self.lines.append("    " * self._depth + text if text else "")

    def listed(self, texts: Iterable[str]) -> None:
        for text in texts:
            self.line(f"{text},")

    @contextmanager
    def block(self, opening: str) -> Iterator[None]:
        """The lines inside this block are indented under `opening`."""
        self.line(opening)
        self._depth += 1
        yield
        self._depth -= 1

    def bind(self, name: str, value: object) -> str:
        """Give `value` a name in the source: `name`, with a number if the name is taken."""
        candidate, number = name, 1
        while self.globals.get(candidate, getattr(builtins, candidate, value)) is not value:
            number += 1
            candidate = f"{name}_{number}"
        self.globals[candidate] = value
        return candidate

    def text(self) -> str:
        """The whole text."""
        return "\n".join(self.lines) + "\n"

    def function(self) -> Callable[..., Any]:
        """Run the text and return its function. Its attribute `source` has the text.

        Tracebacks show the function's name in place of a file, and the lines of the text.
        """
        source = self.text()
        filename = f"<{self.name}>"
        linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
        flags = __future__.annotations.compiler_flag
        exec(compile(source, filename, "exec", flags), self.globals)  # shapes.py has checked every name in it
        built = self.globals[self.name]
        built.source = source
        return cast(Callable[..., Any], built)
