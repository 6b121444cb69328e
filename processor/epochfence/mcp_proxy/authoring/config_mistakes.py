"""Compares a `[tools.NAME]` table with the schemas that the server lists, for `mcp check` and `mcp probe`.

A mistake that would go unnoticed at run time is in `fence.table_mismatches`, because the proxy refuses calls for it.
"""

import re
from collections.abc import Iterator, Mapping

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.table_mismatches import find_table_mismatches
from epochfence.mcp_proxy.json_paths import is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.mistyped_paths import PATH_EXAMPLES
from epochfence.mcp_proxy.patterns import is_slow
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.text.names import suggest_name

_NON_OBJECT_TYPES = ("array", "string", "integer", "number", "boolean")
_PATTERN_KEYS = (
    "absent",
    "before_absent",
    "doubtful",
    "failed",
    "harmless",
    "lookup_absent",
    "needs_answer",
    "refused",
    "undo_failed",
)


def find_mistakes(name: str, table: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    tool = tools.get(name)
    if tool is None:
        fix = "Write one table for each tool" if re.search(r"[*,|]", name) else suggest_name(name, tools)
        yield f"the server has no such tool, so this table has no effect. {fix}"
        return
    if tool.is_read_only:
        yield "it is said to only read, but its table fences it. If it only reads, remove the table"
    yield from find_unusable_helpers(name, table, tools)
    for key, option in find_dropped_options(tool, table, tools):
        yield f'`{key}_arguments`: {option!r} of the call is not passed on. Add {option} = "$.arguments.{option}?"'
    for path in dict.fromkeys(iter_paths(table.templates)):
        if warning := _check_path_in_schema(path, tool, tools.get(table.before or "")):
            yield warning
    for path in dict.fromkeys(table.helper_paths):
        if _requires_optional_argument(path, tool) and table.undo_covers is None:  # no explicit argument list
            yield f"{path}: a call may leave it out, and its undo is then escalated. Append `?` to make it optional"
    for key in _PATTERN_KEYS:
        if (pattern := getattr(table, key)) is not None and is_slow(pattern):
            yield f"`{key}` is too slow on ordinary texts, and is stopped. Remove the repetition inside a repetition"


def find_unusable_helpers(name: str, table: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    """Yield the mistakes that keep an undo, a lookup or `before` from working, whatever the call returns."""
    for key, (helper, arguments) in table.helper_calls.items():
        if helper not in tools:
            yield f"`{key}`: the server has no tool {helper!r}. {suggest_name(helper, tools)}"
        elif missing := tools[helper].find_missing(arguments):
            yield f"`{key}_arguments`: {helper} needs {missing[0]!r}. Add it, with a value or a path {PATH_EXAMPLES}"
    yield from find_table_mismatches(name, table, tools)


def find_dropped_options(
    tool: ListedTool, table: ToolConfig, tools: Mapping[str, ListedTool]
) -> Iterator[tuple[str, str]]:
    """Yield (config key, parameter) for each optional parameter that is not forwarded, such as ("undo", "branch").

    Requests built from a result are skipped, because the result already identifies the object.
    """
    for key, (called_tool, arguments) in table.helper_calls.items():
        uses_response = uses_root(arguments, "result") or uses_root(arguments, "before")
        if called_tool not in tools or called_tool == tool.name or uses_response:
            continue
        yield from ((key, option) for option in tool.find_shared_options(tools[called_tool]) if option not in arguments)


def _requires_optional_argument(path: str, tool: ListedTool) -> bool:
    root, *segments = parse_path(path)
    is_argument = root == "arguments" and segments and segments[0] in tool.parameters
    return bool(is_argument) and segments[0] not in tool.required and not is_optional(path)


def _check_path_in_schema(path: str, tool: ListedTool, before_tool: ListedTool | None) -> str | None:
    """Return a warning if the path names a field that the input or output schema rules out."""
    root, *segments = parse_path(path)
    before_schema = before_tool.output_schema if before_tool else None
    schema = {"arguments": tool.input_schema, "result": tool.output_schema, "before": before_schema}.get(root)
    if root != "arguments":
        if segments[:1] != ["structuredContent"]:
            return None
        segments = segments[1:]
    location = {"arguments": "the tool's arguments", "result": "the tool's answer"}.get(root, "the answer of `before`")
    for name in segments:
        if not isinstance(schema, dict):
            return None
        is_item = name == "*" or name.isdigit()
        schema_type = schema.get("type")
        if schema_type == "array" and is_item:
            schema = schema.get("items")
        elif schema_type in _NON_OBJECT_TYPES or (schema.get("properties") and name not in schema["properties"]):
            fix = "End the path before it"
            if schema_type == "array":
                fix = "Its parent is a list: put [0] or [*] before it"
            elif schema.get("properties"):
                fix = suggest_name(name, schema["properties"])
            return f"{path}: there is no {name!r} in {location}. {fix}"
        else:
            schema = schema.get("properties", {}).get(name)
    return None
