"""Build and execute the Python source of generated codecs, keeping it available for tracebacks."""

import __future__

import builtins
import linecache
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from epochfence.wire.shapes import Record


def codec_function_name(operation: str, record: Record, version: str) -> str:
    """Return a name such as `decode_Decision`, or `decode_Decision_1` for a legacy schema version."""
    return f"{operation}_{record.name}_{version}" if version else f"{operation}_{record.name}"


class SourceBuilder:
    """Accumulates the source of the function `name` and the globals it needs.

    Annotations in the source are for readers and mypyc, and are not evaluated.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.lines: list[str] = []
        self.globals: dict[str, Any] = {}
        self.emitted_functions: set[str] = set()
        self._depth = 0

    def line(self, text: str = "") -> None:
        self.lines.append("    " * self._depth + text if text else "")

    def comma_lines(self, texts: Iterable[str]) -> None:
        for text in texts:
            self.line(f"{text},")

    @contextmanager
    def block(self, header: str) -> Iterator[None]:
        """Emit `header` and indent the lines emitted inside the `with` body."""
        self.line(header)
        self._depth += 1
        yield
        self._depth -= 1

    def bind(self, name: str, value: object) -> str:
        """Add `value` to the globals and return its name, suffixed if `name` clashes with a global or builtin."""
        candidate, suffix = name, 1
        while self.globals.get(candidate, getattr(builtins, candidate, value)) is not value:
            suffix += 1
            candidate = f"{name}_{suffix}"
        self.globals[candidate] = value
        return candidate

    def render(self) -> str:
        return "\n".join(self.lines) + "\n"

    def build_function(self) -> Callable[..., Any]:
        """Execute the source and return the function, with the code attached as `.source`."""
        source = self.render()
        filename = f"<{self.name}>"
        linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
        flags = __future__.annotations.compiler_flag
        # Every identifier taken from the schema was validated by shapes.py.
        exec(compile(source, filename, "exec", flags), self.globals)
        function = self.globals[self.name]
        function.source = source
        return cast(Callable[..., Any], function)
