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

from epochfence.mcp_proxy.patterns import TooSlowError, find_match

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

_SEGMENT = re.compile(r"\.([^\W\d][\w-]*)|\[(\d+|\*)\]|\['([^']+)'\]")


class PathError(ValueError):
    """A path has invalid syntax or an unknown root."""


def is_path(value: object) -> bool:
    return isinstance(value, str) and value.startswith("$.")


def is_optional(value: object) -> bool:
    return is_path(value) and str(value).endswith("?")


@lru_cache(maxsize=10_000)
def parse_path(path: str) -> tuple[str, ...]:
    """Split a path into segments: `$.result.ids[0]` -> `("result", "ids", "0")`. Raises PathError."""
    segments = []
    position = 1
    while position < len(path.removesuffix("?")):
        match = _SEGMENT.match(path, position)
        if match is None:
            rest = path[position:]
            raise PathError(f"{path!r} has invalid syntax at {rest!r}: write .name, [0], [*] or ['any name']")
        segments.append(match[1] or match[2] or match[3])
        position = match.end()
    if not segments or segments[0] not in ROOTS:
        raise PathError(f"{path!r} must begin with one of " + ", ".join(f"$.{root}" for root in ROOTS))
    return tuple(segments)


def iter_nodes(template: Any) -> Iterator[Any]:
    yield template
    if isinstance(template, dict | list):
        for value in template.values() if isinstance(template, dict) else template:
            yield from iter_nodes(value)


def iter_paths(template: Any) -> Iterator[str]:
    return filter(is_path, iter_nodes(template))


def uses_root(template: Any, root: str) -> bool:
    return any(parse_path(path)[0] == root for path in iter_paths(template))


def fill_template(template: Any, roots: dict[str, Any]) -> Any:
    """Replace each path with its value from `roots` (by root name). Return MISSING if a required value is missing."""
    if is_path(template):
        return _resolve(roots, parse_path(template))
    if isinstance(template, dict) and EACH in template:
        items = fill_template(template[EACH], roots)
        return fill_each(template.get(MAKE, "$.item"), items, roots) if isinstance(items, list) else MISSING
    if isinstance(template, dict) and IN in template:
        return _extract_first_group(fill_template(template[IN], roots), template[MATCH])
    if isinstance(template, dict):
        filled = {key: fill_template(value, roots) for key, value in template.items()}
        filled = {key: value for key, value in filled.items() if value is not MISSING or not is_optional(template[key])}
        return MISSING if MISSING in filled.values() else filled
    if isinstance(template, list):
        items = [fill_template(value, roots) for value in template]
        return MISSING if MISSING in items else items
    return template


def fill_each(template: Any, items: list[Any], roots: dict[str, Any]) -> Any:
    filled = [fill_template(template, {**roots, "item": item}) for item in items]
    return MISSING if MISSING in filled else filled


def _extract_first_group(text: Any, pattern: str) -> Any:
    """Return the first capture group, or MISSING if there is no match or matching hits the CPU limit."""
    try:
        match = find_match(pattern, text) if isinstance(text, str) else None
    except TooSlowError:
        return MISSING
    return MISSING if match is None or match[1] is None else match[1]


def _resolve(value: Any, segments: Sequence[str]) -> Any:
    if not segments or value is MISSING:
        return value
    segment, *rest = segments
    if isinstance(value, list):
        if segment == "*":
            items = [_resolve(item, rest) for item in value]
            return MISSING if MISSING in items else items
        if segment.isdigit() and int(segment) < len(value):
            return _resolve(value[int(segment)], rest)
        return MISSING
    if not isinstance(value, dict):
        return MISSING
    # A dict with a `content` list is an MCP tool result, which has the virtual fields `json` and `text`.
    if segment not in value and isinstance(value.get("content"), list):
        if segment == "json":
            return _resolve(parse_result_json(value), rest)
        if segment == "text":
            return _resolve(get_result_text(value), rest)
    return _resolve(value.get(segment, MISSING), rest)


def get_result_text(result: dict[str, Any]) -> str:
    return "\n".join(_iter_text_blocks(result))


def _iter_text_blocks(result: dict[str, Any]) -> Iterator[str]:
    content = result.get("content")
    for block in content if isinstance(content, list) else []:
        if isinstance(block, dict) and isinstance(block.get("text"), str):
            yield block["text"]


def join_path(path: str, name: str) -> str:
    return f"{path}.{name}" if re.fullmatch(r"[^\W\d][\w-]*", name) else f"{path}['{name}']"


def parse_result_json(result: dict[str, Any]) -> Any:
    """Parse the first text block of a tool result that is valid JSON. Return MISSING if there is none."""
    for text in _iter_text_blocks(result):
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            continue
    return MISSING
