"""Finds values in a config's template that were meant as paths, and are none or can never have a value. No I/O.

`{ key = "$arguments.key" }` would be sent as literal text. A delete of that key succeeds, and the call would read as
undone. So the config is refused.
"""

import re
from collections.abc import Iterator
from typing import Any

from epochfence.mcp_proxy.json_paths import EACH, MAKE, MATCH, is_path, iter_paths, parse_path, uses_root

PATH_EXAMPLES = 'such as "$.arguments.id", "$.result.json.id" or "$.before.text"'
_PATH_LIKE_TEXT = re.compile(
    r"""
      ^\W*(arguments?|args|result|before)[.\[]['"\w*]\S*[\s}]*$  # arguments.id, $result.id, {{ args.id }}
    | ^\s*\$(meta|item|response|output|input|params)[.\[]        # $item.id, $response.id
    | ^\$(arguments|result|before|item)$
    | (\$\.?|\{\ ?)(arguments|args|result|before)[.\[]['"\w*]    # notes/$.arguments.id, notes/{arguments.id}
    | ^(\$?\{\{[^{}]+\}\}|\$\{[^{}]+\}|\$\[.+\])$                # {{id}}, ${id}, $['id']
    """,
    re.VERBOSE,
)
_RESULT_FIELDS = ("content", "structuredContent", "json", "text", "isError", "_meta", "resultType")


def find_mistyped_paths(template: Any) -> Iterator[str]:
    """Yield each mistake with its fix. The template's paths must have valid syntax."""
    for text in iter_literal_texts(template):
        if _PATH_LIKE_TEXT.search(text):
            intended = re.search(r"\b(?:arguments?|args)\.(\w+(\.\w+)*)", text)
            example = f'such as "$.arguments.{intended[1]}"' if intended else PATH_EXAMPLES
            yield f"{text!r} would be sent as literal text. A path is the whole value and starts with `$.`, {example}"
    yield from filter(None, map(_check_result_path, iter_paths(template)))
    if _has_unbound_item(template):
        yield f"$.item has a value only in `{MAKE}`, beside `{EACH}`. For the answer, write $.result.json.NAME"


def iter_literal_texts(template: Any) -> Iterator[str]:
    """Yield the texts that reach the server as they are written."""
    if isinstance(template, dict):
        template = [value for name, value in template.items() if name != MATCH]
    if isinstance(template, list):
        for value in template:
            yield from iter_literal_texts(value)
    elif isinstance(template, str) and not is_path(template):
        yield template


def _check_result_path(path: str) -> str | None:
    """Return a mistake if a `$.result` or `$.before` path fits no MCP result. `['name']` names a server's own field."""
    root, *segments = parse_path(path)
    if not path.startswith(("$.result.", "$.before.")):
        return None
    if segments[0] not in _RESULT_FIELDS:
        return f"{path}: an MCP result has no {segments[0]!r}. Begin with $.{root}.structuredContent or $.{root}.json"
    if segments[0] == "content":
        if len(segments) > 1 and segments[1] != "*" and not segments[1].isdigit():
            return f"{path}: the content of an MCP result is a list. Write $.{root}.text or $.{root}.json"
        segments = segments[2:]  # skip `content[i]`
    if len(segments) > 1 and segments[0] == "text":
        return f"{path}: text has no fields. Use $.{root}.json to parse it"
    return None


def _has_unbound_item(template: Any) -> bool:
    """Whether a template uses `$.item` outside of the `$make` of an `$each`, where it has no value."""
    if isinstance(template, dict):
        return _has_unbound_item(template[EACH] if EACH in template else list(template.values()))
    if isinstance(template, list):
        return any(map(_has_unbound_item, template))
    return uses_root(template, "item")
