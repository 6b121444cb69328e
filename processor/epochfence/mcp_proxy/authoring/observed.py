"""Observes a server's tools without a fence: how long they take, and which fields their answers have.

It keeps no values, only their paths, such as `$.result.json.id`.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.paths import json_in, step
from epochfence.mcp_proxy.transport.messages import ServerAnswer
from epochfence.mcp_proxy.transport.tool_list import NOTHING_SEEN, ObservedCalls
from epochfence.system.files import replace_file

_DEPTH = 4
_PLACES = 60


def note_answer(path: Path, tool: str, took_s: float, answer: ServerAnswer) -> None:
    """Add a call's time, and the paths of the values in its answer, to the file. Errors are left out."""
    if not answer.result or answer.result.get("isError"):
        return
    tools = seen_in(path)
    before = tools.get(tool, NOTHING_SEEN)
    places = dict.fromkeys((*before.answers, *_places(answer.result)))
    slowest_s = max(before.slowest_s, round(took_s, 3))
    tools[tool] = ObservedCalls(before.calls + 1, slowest_s, tuple(places)[:_PLACES])
    replace_file(path, json.dumps({name: seen._asdict() for name, seen in tools.items()}))


def seen_in(path: Path) -> dict[str, ObservedCalls]:
    """Read the file. Returns an empty dict if there is none."""
    with suppress(OSError, ValueError, TypeError):
        tools = json.loads(path.read_text("utf-8"))
        return {
            name: ObservedCalls(one["calls"], one["slowest_s"], tuple(one["answers"])) for name, one in tools.items()
        }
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
