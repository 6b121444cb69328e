"""Hints from comparing a tool's config with the schemas that the server lists. None fails `mcp check`.

For example, `before_arguments = { path = "path" }` is valid, but its author probably meant "$.arguments.path".
A *helper* is a tool that the config names in one of the *roles* `before`, `undo`, `undo_new` and `lookup`.
"""

import json
from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any

from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.authoring.config_mistakes import find_placeholders
from epochfence.mcp_proxy.config import Template, ToolConfig
from epochfence.mcp_proxy.json_paths import EACH, IN, is_path, parse_path
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool, Schema
from epochfence.system.usage_hints import suggest_name

_JSON_TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "array", dict: "object"}
_SYNTAX_BY_JSON_TYPE = {
    "boolean": "true or false without quotes",
    "number": "one number without quotes",
    "string": "one value, as a string",
    "array": "a list, in [ ]",
    "object": "a table, in { }",
}


def find_suspect_names(config: ToolConfig, tool: ListedTool) -> Iterator[str]:
    """Yield a warning where names and paths of arguments seem confused."""
    yield from find_placeholders(config, tool)
    for key in ("undo_covers", "undo_only_if"):
        for name in getattr(config, key) or ():
            if tool.parameters and name.removesuffix("?") not in tool.parameters:
                yield f"`{key}`: the tool has no argument {name!r}. {suggest_name(name, tool.parameters)}"
    yield from _find_impossible_conditions(config, tool)
    yield from _find_ignored_arguments(config, tool)
    literals = [("resource", value) for value in json_paths.iter_nodes(config.resource) if isinstance(value, str)]
    for role, (_, arguments) in config.helper_calls.items():
        literals += [(f"{role}_arguments", name) for name, value in arguments.items() if name == value]
        for name, value in arguments.items():
            if value in ("$.before", "$.result"):
                yield f'`{role}_arguments.{name}` gets the whole MCP result object. For its text, write "{value}.text"'
    for key, name in literals:
        if name in tool.parameters:
            yield f'`{key}`: {name!r} is the same text for every call. For the argument, write "$.arguments.{name}"'
    forwards_all_arguments = config.before_arguments.keys() >= tool.parameters.keys()
    if config.before == tool.name and forwards_all_arguments and not tool.is_read_only:
        yield "`before` calls this tool a second time. Name a tool that reads the old value"


def _find_impossible_conditions(config: ToolConfig, tool: ListedTool) -> Iterator[str]:
    for name, value in config.undo_only_if.items():
        if is_path(value):
            yield f"`undo_only_if.{name}` is compared as text. Write the value itself, not a path"
        elif expected := check_value(value, tool.parameters.get(name.removesuffix("?"), {})):
            yield f"`undo_only_if.{name}` is compared for equality, so it never matches. Write {expected}"


def _get_json_type(schema: Schema) -> str:
    return "number" if schema.get("type") == "integer" else str(schema.get("type"))


def check_value(value: Any, schema: Schema) -> str | None:
    """Return what to write instead, if a parameter's schema rules out this literal value."""
    choices = schema.get("enum")
    if isinstance(value, str) and isinstance(choices, list) and value not in choices:
        return f"one of {', '.join(map(json.dumps, choices))}"
    json_type = _get_json_type(schema)
    return None if _JSON_TYPES.get(type(value)) == json_type else _SYNTAX_BY_JSON_TYPE.get(json_type)


def _check_template(template: Any, schema: Schema, fenced_tool: ListedTool) -> str | None:
    """Like `check_value`, for a value that may be computed. Servers often convert scalars, but not lists."""
    if isinstance(template, dict) and (EACH in template or IN in template):
        syntax = check_value([], schema) if EACH in template else None
        return syntax and f"{syntax}: `{EACH}` gives a list"
    if not is_path(template):
        return check_value(template, schema)
    root, *segments = parse_path(template)
    if root != "arguments" or len(segments) > 1:
        return None
    actual = _get_json_type(fenced_tool.parameters.get(segments[0], {})) if segments else "object"
    expected = _get_json_type(schema)
    is_mismatch = actual in _SYNTAX_BY_JSON_TYPE and actual != expected and {actual, expected} & {"array", "object"}
    return _SYNTAX_BY_JSON_TYPE.get(expected) if is_mismatch else None


def _find_ignored_arguments(config: ToolConfig, tool: ListedTool) -> Iterator[str]:
    # If the schema requires nothing, `tool.required` falls back to all parameters.
    required = tool.required if tool.input_schema.get("required") else []
    # `undo_covers` need not list an argument that is false or null, so skip the types that allow those.
    kinds = ("array", "integer", "number", "object", "string")
    always_set = [name for name in required if tool.parameters[name].get("type") in kinds]
    if config.undo_covers is not None and (missing := [name for name in always_set if name not in config.undo_covers]):
        names = ", ".join(map(repr, missing))
        yield f"`undo_covers` omits a required argument, so `undo` never runs. Add {names}, if the undo handles it"
    shared = [name for name in required if name in config.lookup_arguments]
    if shared and not any(json_paths.iter_paths(config.lookup_arguments)):
        yield f'`lookup_arguments` is the same for every call. Identify the call, as with "$.arguments.{shared[0]}"'


def find_suspect_helper_tools(name: str, config: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    """Yield a warning for each tool that seems unfit for its role in the config, such as a `before` that deletes."""
    helpers = {role: tools[called] for role, (called, _) in config.helper_calls.items() if called in tools}
    arguments_by_role = {role: arguments for role, (_, arguments) in config.helper_calls.items()}
    # Neither a name (`set_members`) nor `readOnlyHint: false` (`execute_sql`) shows that a particular call writes.
    undo_calls = [config.helper_calls.get("undo"), config.helper_calls.get("undo_new")]
    for role, helper in helpers.items():
        if role in ("before", "lookup") and config.helper_calls[role] in undo_calls and not helper.is_read_only:
            fix = "Name one tool that reads the object, and another that reverses the effect"
            yield f"`{role}` must only read, but the same call of {helper.name!r} is also the undo. {fix}"
        if role in ("undo", "undo_new") and helper.is_read_only:
            yield f"`{role}`: the server says that {helper.name!r} only reads. Name a tool that reverses the effect"
        for argument, template in arguments_by_role[role].items() if name in tools else ():
            if expected := _check_template(template, helper.parameters.get(argument, {}), tools[name]):
                yield f"`{role}_arguments.{argument}` does not match the schema of {helper.name!r}. Pass {expected}"
    yield from _find_swapped_helpers(helpers, arguments_by_role)
    repeats_call = config.undo == name and all(v == f"$.arguments.{k}" for k, v in config.undo_arguments.items())
    if repeats_call and config.before and CONTENT_PARAMETERS.intersection(config.undo_arguments):
        yield '`undo_arguments` writes the new value again. For the old value, use a path such as "$.before.text"'


def _find_swapped_helpers(
    helpers: Mapping[str, ListedTool], arguments_by_role: Mapping[str, Template]
) -> Iterator[str]:
    def accepts(tool: ListedTool, role: str) -> bool:
        return set(tool.required) <= arguments_by_role[role].keys() <= tool.parameters.keys()

    for (role, tool), (other_role, other) in combinations(helpers.items(), 2):
        fits_own_role = accepts(tool, role) or accepts(other, other_role)
        if accepts(tool, other_role) and accepts(other, role) and not fits_own_role:
            yield f'two tools seem swapped. The arguments fit {role} = "{other.name}" and {other_role} = "{tool.name}"'
