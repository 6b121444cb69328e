"""Paths such as `$.result.structuredContent.reference`. They name values for an undo, a key or a reading before the
call.

`$.arguments`: the arguments of the call. `$.meta`: its `_meta`. `$.result`: the tool's answer. `$.before`: the answer
of the reading before the call.

A step is `.name`, `['any name']`, `[0]`, or `[*]` for each item. `.json` is the first text of a result that is JSON,
and `.text` is all texts of a result as one, unless the result has such a name.

`{ "$each" = PATH, "$make" = TEMPLATE }` makes a list. The template is filled for each item under the path, which is
`$.item` in it. `{ "$in" = PATH, "$match" = PATTERN }` is the part of a text that the pattern's first group matches.

A path that ends with `?` is optional: if it has no value, its key is left out.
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
"""The value is missing, or not known yet."""

_STEP = re.compile(r"\.([^\W\d][\w-]*)|\[(\d+|\*)\]|\['([^']+)'\]")


class PathError(ValueError):
    """The reason why a path is not valid."""


def is_path(value: object) -> bool:
    """Whether a value of the config is a path."""
    return isinstance(value, str) and value.startswith("$.")


def is_optional(value: object) -> bool:
    """Whether a value of the config is a path that may have no value."""
    return is_path(value) and str(value).endswith("?")


@lru_cache(maxsize=10_000)
def steps_of(path: str) -> tuple[str, ...]:
    """The steps of a path. Raises PathError."""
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
    """The template and every value in it."""
    yield template
    if isinstance(template, dict | list):
        for value in template.values() if isinstance(template, dict) else template:
            yield from parts_of(value)


def paths_in(template: Any) -> Iterator[str]:
    """Every path in a template."""
    return filter(is_path, parts_of(template))


def uses(template: Any, root: str) -> bool:
    """Whether a template has a path that begins with `$.root`."""
    return any(steps_of(path)[0] == root for path in paths_in(template))


def fill(template: Any, roots: dict[str, Any]) -> Any:
    """Replace the paths in a template by their values. Returns MISSING if a value is missing.

    `roots` has a value for each first step of a path, such as "arguments" or "result".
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
    """The part of a text that the pattern's first group matches. MISSING if it does not match, or is too slow."""
    try:
        match = find(pattern, text) if isinstance(text, str) else None
    except TooSlowError:
        return MISSING
    return MISSING if match is None or match[1] is None else match[1]


def _walk(value: Any, steps: Sequence[str]) -> Any:
    """The value that these steps lead to, or MISSING. In a tool's result, `json` and `text` read its texts."""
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
    if step not in value and isinstance(value.get("content"), list):
        if step == "json":
            return _walk(json_in(value), rest)
        if step == "text":
            return _walk(text_of(value), rest)
    return _walk(value.get(step, MISSING), rest)


def text_of(result: dict[str, Any]) -> str:
    """All texts of a tool's result, as one."""
    return "\n".join(_texts(result))


def _texts(result: dict[str, Any]) -> Iterator[str]:
    """The texts of the parts in a tool's result."""
    content = result.get("content")
    for part in content if isinstance(content, list) else []:
        if isinstance(part, dict) and isinstance(part.get("text"), str):
            yield part["text"]


def step(path: str, name: str) -> str:
    """The path of the value `name` in the object at `path`."""
    return f"{path}.{name}" if re.fullmatch(r"[^\W\d][\w-]*", name) else f"{path}['{name}']"


def json_in(result: dict[str, Any]) -> Any:
    """The first text of a result that is JSON, parsed. MISSING if there is none."""
    for text in _texts(result):
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            continue
    return MISSING
