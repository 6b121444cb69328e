"""Refuse a tool that would store a text named like a secret in the log, until its author says what it is.

    add_user(name: str, password: str)         refused
    add_user(user: User)                       refused if `User` has a field `password: str`
    unlogged="password", or a SecretStr        accepted: the log stores a digest
    logged="token"                             accepted: the author declares it harmless

A function's signature is checked when a fence opens, and so is a ready-made tool's JSON Schema. The keys of a dict
show only in a call: `secret_values.py` checks those.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Literal, get_args, get_origin

from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.exclusions import iter_alternatives, list_included_fields
from epochfence.errors import UsageError
from epochfence.text.names import split_words
from epochfence.text.secret_masking import is_secret_name

Path = tuple[str, ...]
"""A parameter's name, followed by those of the fields that lead to a value."""

_TEXT_HOLDERS = (str, bytes, bytearray, list, tuple, set, dict, object)
_ORDINARY_NAME = re.compile(
    r"(is|has|use|with) .*|tokens"
    r"|(.* )?(next|continuation|pagination|cursor|sync|resume|idempotency|client request|fencing|stop) tokens?"
    r"|(.* )?(num|min|input|output|prompt|completion|total) tokens"
)


@lru_cache(maxsize=1024)
def is_named_like_secret(name: str) -> bool:
    return is_secret_name(name) and _ORDINARY_NAME.fullmatch(" ".join(split_words(name))) is None


def reject_secrets_in_signature(tool: FencedTool) -> None:
    parameters = tool.parameters
    found: list[Path] = []
    for name in parameters.logged:
        annotation = parameters.get_annotation(name)
        if annotation is Any and parameters.defaults.get(name) is not None:
            annotation = type(parameters.defaults[name])
        found += _search_annotation(annotation, (name,), frozenset())
    for name, parameter in tool.signature.parameters.items():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            found += _search_annotation(parameters.get_annotation(name), (name,), frozenset())
    reject(tool, found, can_annotate=True)


def reject_secrets_in_schema(tool: FencedTool, schema: Mapping[str, Any]) -> None:
    reject(tool, list(_search_schema(schema, (), schema, frozenset())), can_annotate=False)


def reject(tool: FencedTool, found: list[Path], *, can_annotate: bool) -> None:
    paths = sorted({path for path in found if path[0] not in tool.unlogged and tool.logged.isdisjoint(path)})
    if not paths:
        return
    to_hide = _format_names(tool.unlogged | {path[0] for path in paths})
    alternative = ", or annotate it as pydantic.SecretStr" if can_annotate else ""
    raise UsageError(
        f"{tool.name} would store {', '.join('.'.join(path) for path in paths)} in the log as plain text. If it is a "
        f"secret, write unlogged={to_hide}{alternative}. {suggest_logged(tool, {path[-1] for path in paths})}"
    )


def suggest_logged(tool: FencedTool, names: set[str]) -> str:
    return f"If it is harmless, write logged={_format_names(tool.logged | names)}"


def _format_names(names: frozenset[str]) -> str:
    quoted = [f'"{name}"' for name in sorted(names)]
    return quoted[0] if len(quoted) == 1 else f"[{', '.join(quoted)}]"


def _search_annotation(annotation: Any, path: Path, enclosing: frozenset[type]) -> Iterator[Path]:
    """`enclosing` has the records on the path, because a record may contain itself."""
    if annotation is Any and is_named_like_secret(path[-1]):
        yield path
    for member in iter_alternatives(annotation):
        cls = get_origin(member) or member
        if cls is Literal or not isinstance(cls, type) or cls in enclosing or hasattr(cls, "get_secret_value"):
            continue
        if fields := list_included_fields(member):
            for name, field in fields.items():
                yield from _search_annotation(field, (*path, name), enclosing | {cls})
        elif items := get_args(member):
            for item in items[-1:] if issubclass(cls, Mapping) else items:
                yield from _search_annotation(item, path, enclosing)
        elif cls in _TEXT_HOLDERS and is_named_like_secret(path[-1]):
            yield path


def _search_schema(schema: Any, path: Path, root: Mapping[str, Any], references: frozenset[str]) -> Iterator[Path]:
    """`references` has the `$ref` targets on the path, because a definition may contain itself."""
    if not isinstance(schema, Mapping):
        return
    is_text = schema.get("type") == "string" and "enum" not in schema and "const" not in schema
    if path and is_text and (schema.get("format") == "password" or is_named_like_secret(path[-1])):
        yield path
    for name, field in (schema.get("properties") or {}).items():
        yield from _search_schema(field, (*path, name), root, references)
    for part in (schema.get("items"), *schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        yield from _search_schema(part, path, root, references)
    if (reference := schema.get("$ref")) and reference not in references:
        target = root.get("$defs", {}).get(reference.rpartition("/")[2])
        yield from _search_schema(target, path, root, references | {reference})
