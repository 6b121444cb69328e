"""Records tool durations and result fields during `mcp serve --observe`, so that `mcp check` can draft a config.

Only JSON paths such as `$.result.json.id` are stored, never their values.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.json_paths import json_in, step
from epochfence.mcp_proxy.transport.messages import ServerAnswer
from epochfence.mcp_proxy.transport.tool_hints import NOTHING_SEEN, ObservedCalls
from epochfence.system.files import replace_file

_DEPTH = 4
_MOST_PATHS = 60


def note_answer(path: Path, tool: str, took_s: float, answer: ServerAnswer) -> None:
    """Merge a successful call's duration and result paths into the file."""
    if not answer.result or answer.result.get("isError"):
        return
    tools = seen_in(path)
    earlier = tools.get(tool, NOTHING_SEEN)
    value_paths = dict.fromkeys((*earlier.answers, *_value_paths(answer.result)))
    slowest_s = max(earlier.slowest_s, round(took_s, 3))
    tools[tool] = ObservedCalls(earlier.calls + 1, slowest_s, tuple(value_paths)[:_MOST_PATHS])
    replace_file(path, json.dumps({name: seen._asdict() for name, seen in tools.items()}))


def seen_in(path: Path) -> dict[str, ObservedCalls]:
    """Return the observations by tool name, or `{}` if the file is missing or corrupt."""
    with suppress(OSError, ValueError, TypeError):
        tools = json.loads(path.read_text("utf-8"))
        return {
            name: ObservedCalls(stored["calls"], stored["slowest_s"], tuple(stored["answers"]))
            for name, stored in tools.items()
        }
    return {}


def _value_paths(result: dict[str, Any]) -> Iterator[str]:
    """Yield the paths in `structuredContent`, or else in the first text part that is JSON."""
    structured = result.get("structuredContent")
    if isinstance(structured, dict):
        yield from _paths_below(structured, "$.result.structuredContent", _DEPTH)
        return
    yield from _paths_below(json_in(result), "$.result.json", _DEPTH)


def _paths_below(value: Any, path: str, depth: int) -> Iterator[str]:
    """Yield the paths of strings and numbers, down to `depth`. Only the first item of a list is inspected."""
    if depth and isinstance(value, dict):
        for name, part in value.items():
            yield from _paths_below(part, step(path, name), depth - 1)
    elif depth and isinstance(value, list):
        yield from _paths_below(value[0] if value else None, f"{path}[*]", depth - 1)
    elif isinstance(value, str | int | float):
        yield path
