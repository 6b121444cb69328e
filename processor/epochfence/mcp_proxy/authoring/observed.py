"""Observes a server's tools without a fence: how long they take, and which fields their answers have.

It keeps no values, only their paths, such as `$.result.json.id`.
"""

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.paths import json_in, step
from epochfence.mcp_proxy.transport.tool_list import NOTHING_SEEN, Seen
from epochfence.system.files import replace_file

_DEPTH = 4
_PLACES = 60


class Observed:
    """Observes the calls of a session, and adds them to a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._running: dict[str, tuple[str, float]] = {}

    @property
    def waits(self) -> bool:
        """Whether a call has no answer yet."""
        return bool(self._running)

    def begin(self, number: object, tool: str) -> None:
        """A call begins."""
        self._running[str(number)] = tool, time.monotonic()

    def end(self, number: object, result: Any) -> None:
        """An answer has come. It may belong to another request."""
        tool, since_s = self._running.pop(str(number), ("", 0.0))
        if not tool or not isinstance(result, dict) or result.get("isError"):
            return
        tools = seen_in(self._path)
        before = tools.get(tool, NOTHING_SEEN)
        places = dict.fromkeys((*before.answers, *_places(result)))
        slowest_s = max(before.slowest_s, round(time.monotonic() - since_s, 3))
        tools[tool] = Seen(before.calls + 1, slowest_s, tuple(places)[:_PLACES])
        replace_file(self._path, json.dumps({name: one._asdict() for name, one in tools.items()}))


def seen_in(path: Path) -> dict[str, Seen]:
    """Read the file. Returns an empty dict if there is none."""
    with suppress(OSError, ValueError, TypeError):
        tools = json.loads(path.read_text("utf-8"))
        return {name: Seen(one["calls"], one["slowest_s"], tuple(one["answers"])) for name, one in tools.items()}
    return {}


def _places(result: dict[str, Any]) -> Iterator[str]:
    structured = result.get("structuredContent")
    if isinstance(structured, dict):
        yield from _within(structured, "$.result.structuredContent", _DEPTH)
        return
    yield from _within(json_in(result), "$.result.json", _DEPTH)


def _within(value: Any, path: str, depth: int) -> Iterator[str]:
    if depth and isinstance(value, dict):
        for name, one in value.items():
            yield from _within(one, step(path, name), depth - 1)
    elif depth and isinstance(value, list):
        yield from _within(value[0] if value else None, f"{path}[*]", depth - 1)
    elif isinstance(value, str | int | float):
        yield path
