"""Vary a tool's arguments for an undo trial (`mcp probe`), and describe which arguments the trial has covered."""

import secrets
from collections.abc import Iterator
from typing import Any

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.json_paths import iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool

_MODE_PARAMETERS = ("action", "method", "mode", "op", "operation")
"""Parameters that select a tool's behavior, even if their schema has no `enum`."""

Arguments = dict[str, Any]


def vary_content(arguments: Arguments) -> Arguments:
    """Extend non-JSON content arguments with characters that some servers escape in their responses."""
    varied = dict(arguments)
    for name, value in arguments.items():
        if name in CONTENT_PARAMETERS and isinstance(value, str) and value[:1] not in "{[":
            varied[name] = f'{value}\n"é" \\ 2'
    return varied


def iter_string_variants(value: Any) -> Iterator[Any]:
    """Yield copies of a JSON value, each with a random suffix on one string. Lists keep only their first item."""
    if isinstance(value, str):
        yield f"{value}probe{secrets.token_hex(3)}"
    elif isinstance(value, list) and value:
        for variant in iter_string_variants(value[0]):
            yield [variant]
    elif isinstance(value, dict):
        for name, child in value.items():
            for variant in iter_string_variants(child):
                yield value | {name: variant}


def build_undo_only_if(tool: ListedTool, arguments: Arguments, config: ToolConfig) -> dict[str, Any]:
    """Pin each boolean or enum parameter not forwarded to the undo: the proof holds only for the tested value."""
    forwarded = {parse_path(path)[1:2] for path in iter_paths(config.templates) if uses_root(path, "arguments")}
    conditions = {}
    for name, schema in tool.parameters.items():
        choices = [choice for choice in (schema, *schema.get("anyOf", [])) if isinstance(choice, dict)]
        is_boolean = any(choice.get("type") == "boolean" for choice in choices)
        is_choice = name in _MODE_PARAMETERS or any("enum" in choice or "$ref" in choice for choice in choices)
        if (name,) in forwarded or not (is_boolean or is_choice):
            continue
        default = schema.get("default")
        if default is None and is_boolean:
            default = False
        tested_value = arguments.get(name, default)
        if isinstance(tested_value, str | int):
            can_be_omitted = tested_value == default and name not in tool.input_schema.get("required", [])
            key = f"{name}?" if can_be_omitted else name  # with "?", the condition also holds if it is omitted
            conditions[key] = tested_value
    return conditions
