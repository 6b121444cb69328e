"""The JSONPath-like template language of the proxy config, e.g. `$.result.structuredContent.reference`.

Templates build undo arguments, keys and resource names from a tool call. A path starts with one of these roots:

- `$.arguments`, `$.meta`: the call's arguments and `_meta`.
- `$.result`: the tool's result.
- `$.before`: the result of the `before` tool, which reads the data that the call will overwrite.

Each further segment is `.name`, `['any name']`, `[0]` or `[*]` (every item). On a tool result, `.json` parses the first
JSON text block and `.text` joins all text blocks, unless the result has a field of that name. A trailing `?` makes a
path optional: its key is omitted if there is no value. There are two operators:

- `{ "$each" = PATH, "$make" = TEMPLATE }` maps the template over a list, binding each element to `$.item`.
- `{ "$in" = PATH, "$match" = PATTERN }` extracts the pattern's first capture group from a string.
"""

import json
import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, Final

from epochfence.mcp_proxy.patterns import TooSlowError, find

ROOTS = ("arguments", "meta", "before", "result", "item")
EACH = "$each"
MAKE = "$make"
IN = "$in"
MATCH = "$match"


class _Missing:
    def __repr__(self) -> str:
        return "MISSING"


MISSING: Final = _Missing()
"""Sentinel for a value that is absent or not yet known. Distinct from None, which is JSON null."""

_STEP = re.compile(r"\.([^\W\d][\w-]*)|\[(\d+|\*)\]|\['([^']+)'\]")


class PathError(ValueError):
    """A path has invalid syntax or an unknown root."""


def is_path(value: object) -> bool:
    return isinstance(value, str) and value.startswith("$.")


def is_optional(value: object) -> bool:
    return is_path(value) and str(value).endswith("?")


@lru_cache(maxsize=10_000)
def steps_of(path: str) -> tuple[str, ...]:
    """Split a path into segments: `$.result.ids[0]` -> `("result", "ids", "0")`. Raises PathError."""
    steps = []
    position = 1
    while position < len(path.removesuffix("?")):
        match = _STEP.match(path, position)
        if match is None:
            raise PathError(
                f"{path!r} is not understood from {path[position:]!r} on: write .name, [0], [*] or ['any name']"
            )
        steps.append(match[1] or match[2] or match[3])
        position = match.end()
    if not steps or steps[0] not in ROOTS:
        raise PathError(f"{path!r} must begin with one of " + ", ".join(f"$.{root}" for root in ROOTS))
    return tuple(steps)


def parts_of(template: Any) -> Iterator[Any]:
    """Yield the template and all values nested in it, depth first."""
    yield template
    if isinstance(template, dict | list):
        for value in template.values() if isinstance(template, dict) else template:
            yield from parts_of(value)


def paths_in(template: Any) -> Iterator[str]:
    return filter(is_path, parts_of(template))


def uses(template: Any, root: str) -> bool:
    """Return whether any path in the template starts with `$.<root>`."""
    return any(steps_of(path)[0] == root for path in paths_in(template))


def fill(template: Any, roots: dict[str, Any]) -> Any:
    """Replace each path in the template with its value. Return MISSING if any required value is missing.

    `roots` maps root names, such as "arguments" or "result", to their values.
    """
    if is_path(template):
        return _walk(roots, steps_of(template))
    if isinstance(template, dict) and EACH in template:
        items = fill(template[EACH], roots)
        return fill_each(template.get(MAKE, "$.item"), items, roots) if isinstance(items, list) else MISSING
    if isinstance(template, dict) and IN in template:
        return _first_group(fill(template[IN], roots), template[MATCH])
    if isinstance(template, dict):
        filled = {name: fill(value, roots) for name, value in template.items()}
        filled = {
            name: value for name, value in filled.items() if value is not MISSING or not is_optional(template[name])
        }
        return MISSING if MISSING in filled.values() else filled
    if isinstance(template, list):
        items = [fill(value, roots) for value in template]
        return MISSING if MISSING in items else items
    return template


def fill_each(template: Any, items: list[Any], roots: dict[str, Any]) -> Any:
    """Fill the template once for each item."""
    made = [fill(template, {**roots, "item": item}) for item in items]
    return MISSING if MISSING in made else made


def _first_group(text: Any, pattern: str) -> Any:
    """Return the first capture group, or MISSING if there is no match or matching hits the CPU limit."""
    try:
        match = find(pattern, text) if isinstance(text, str) else None
    except TooSlowError:
        return MISSING
    return MISSING if match is None or match[1] is None else match[1]


def _walk(value: Any, steps: Sequence[str]) -> Any:
    """Follow the path segments from `value`. Return MISSING if the path does not exist."""
    if not steps or value is MISSING:
        return value
    step = steps[0]
    rest = steps[1:]
    if isinstance(value, list):
        if step == "*":
            items = [_walk(item, rest) for item in value]
            return MISSING if MISSING in items else items
        if step.isdigit() and int(step) < len(value):
            return _walk(value[int(step)], rest)
        return MISSING
    if not isinstance(value, dict):
        return MISSING
    # A dict with a `content` list is an MCP tool result, which has the virtual fields `json` and `text`.
    if step not in value and isinstance(value.get("content"), list):
        if step == "json":
            return _walk(json_in(value), rest)
        if step == "text":
            return _walk(text_of(value), rest)
    return _walk(value.get(step, MISSING), rest)


def text_of(result: dict[str, Any]) -> str:
    """Join the text blocks of a tool result."""
    return "\n".join(_texts(result))


def _texts(result: dict[str, Any]) -> Iterator[str]:
    content = result.get("content")
    for part in content if isinstance(content, list) else []:
        if isinstance(part, dict) and isinstance(part.get("text"), str):
            yield part["text"]


def step(path: str, name: str) -> str:
    """Append a field name to a path, using bracket syntax if necessary."""
    return f"{path}.{name}" if re.fullmatch(r"[^\W\d][\w-]*", name) else f"{path}['{name}']"


def json_in(result: dict[str, Any]) -> Any:
    """Parse the first text block of a tool result that is valid JSON. Return MISSING if there is none."""
    for text in _texts(result):
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            continue
    return MISSING
