"""Lints a `[tools.NAME]` table for mistakes that pass validation. `mcp check` and `mcp serve` print the warnings.

A typical mistake is the path `$.result.id` for `$.result.json.id` (see `json_paths`).
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.authoring.undo_guessing import find_expiry_name
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.json_paths import EACH, MAKE, is_optional, is_path, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.patterns import is_slow
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.usage_hints import suggest_name

_MALFORMED_PATH = re.compile(
    r"(?<![\w/-])(arguments|args|result|before|meta|item)[.\[]['\"\w*]|^\$(result|before|item)$"
)
_PLACEHOLDER = re.compile(r"\$?\{\{[^{}]+\}\}|\$\{[^{}]+\}|\$\[.+\]|\$(response|output|input|params)\..+")
_RESULT_FIELDS = ("content", "structuredContent", "json", "text", "isError", "_meta", "resultType")
_PATH_EXAMPLES = 'such as "$.arguments.id", "$.result.json.id" or "$.before.text"'
_WILDCARD_FIX = (
    'Names have no wildcards or lists: write one table for each tool, or other_tools = "finish" under [server]'
)
_NON_OBJECT_TYPES = ("array", "string", "integer", "number", "boolean")
PATTERN_KEYS = (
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


def find_placeholders(table: ToolConfig, tool: ListedTool) -> Iterator[str]:
    """Yield a warning for each value in another template syntax, such as `{{key}}`, `${key}` or `<key>`."""
    for value in dict.fromkeys(node for node in json_paths.iter_nodes(table.templates) if isinstance(node, str)):
        if is_path(value) or _MALFORMED_PATH.search(value):  # see `find_static_mistakes`
            continue
        match = re.search(r"\{\{ *\.?(\w+) *\}\}|^[^{(]*\{(\w+)\}|^(?:[$<]|%\()(\w+)(?:>|\)s)?$", value)
        name = "".join(match.groups("")) if match else None
        if name in tool.parameters:
            yield f'{value!r} is sent as literal text. Write "$.arguments.{name}", as the whole value'
        elif _PLACEHOLDER.fullmatch(value):
            yield f"{value!r} is sent as literal text. Write the value itself, or a path {_PATH_EXAMPLES}"


def find_static_mistakes(table: ToolConfig) -> Iterator[str]:
    """Yield the warnings that need no server: malformed paths and slow patterns."""
    for template in table.templates:
        for value in json_paths.iter_nodes(template):
            if isinstance(value, str) and not is_path(value) and _MALFORMED_PATH.search(value):
                rule = "A path must be the whole value and start with `$.`"
                intended = re.search(r"\b(?:arguments|args)\.(\w+(\.\w+)*)", value)
                example = f'such as "$.arguments.{intended[1]}"' if intended else _PATH_EXAMPLES
                yield f"{value!r} is sent as literal text. {rule}, {example}"
        yield from (warning for path in iter_paths(template) if (warning := _check_result_path(path)))
        if _has_unbound_item(template):
            yield f"$.item has a value only in `{MAKE}`, beside `{EACH}`. For the answer, write $.result.json.NAME"
    for key in PATTERN_KEYS:
        if (pattern := getattr(table, key)) is not None and is_slow(pattern):
            yield f"`{key}` is too slow on ordinary texts, and is stopped. Remove the repetition inside a repetition"


def _check_result_path(path: str) -> str | None:
    """Return a warning if a `$.result` or `$.before` path cannot match any MCP result."""
    root, *segments = parse_path(path)
    if root not in ("result", "before") or not segments:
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


def find_undo_blockers(table: ToolConfig, tool: ListedTool, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    """Yield the mistakes that would make an undo fail whatever the call returns."""
    for key, (name, arguments) in table.helper_calls.items():
        if key not in ("undo", "undo_new"):
            continue
        if name not in tools:
            yield f"`{key}`: the server has no tool {name!r}. {suggest_name(name, tools)}"
        elif missing := tools[name].find_missing(arguments):
            yield f"{name} needs {missing[0]!r}. Add it to `{key}_arguments`, with a path {_PATH_EXAMPLES}"
        paths = list(iter_paths(arguments))
        yield from filter(None, (_check_result_path(path) for path in paths if not is_optional(path)))
        if not paths or _has_unbound_item(arguments):  # beside a valid path, text that resembles one may be intended
            undo_only = ToolConfig.model_construct(undo=name, undo_arguments=arguments)
            yield from find_static_mistakes(undo_only)
            yield from find_placeholders(undo_only, tool)


def _has_unbound_item(template: Any) -> bool:
    """Whether a template uses `$.item` outside of the `$make` of an `$each`, where it has no value."""
    if isinstance(template, dict):
        return _has_unbound_item(template[EACH] if EACH in template else list(template.values()))
    if isinstance(template, list):
        return any(map(_has_unbound_item, template))
    return uses_root(template, "item")


def find_server_mismatches(name: str, table: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    tool = tools.get(name)
    if tool is None:
        fix = _WILDCARD_FIX if re.search(r"[*,|]", name) else suggest_name(name, tools)
        yield f"the server has no such tool, so this table fences nothing. {fix}"
        return
    yield from _check_unlogged(table, tool)
    for key, (called_tool, arguments) in table.helper_calls.items():
        if called_tool not in tools:
            yield f"`{key}`: the server has no tool {called_tool!r}. {suggest_name(called_tool, tools)}"
        else:
            warnings = _check_arguments(tools[called_tool], arguments, tool)
            yield from (f"`{key}_arguments`: {warning}" for warning in warnings)
    for key, option in find_dropped_options(tool, table, tools):
        yield f'`{key}_arguments`: {option!r} of the call is not passed on. Add {option} = "$.arguments.{option}?"'
    expiry = find_expiry_name(tools)
    if expiry and expiry not in table.undo_arguments and is_write_back(name, table.undo, table.undo_arguments):
        yield f"the server has {expiry!r}, and the undo writes an old value back without its expiry"
    before_tool = tools.get(table.before or "")
    for path in dict.fromkeys(iter_paths(table.templates)):
        if warning := _check_path_in_schema(path, tool, before_tool):
            yield warning
    for path in dict.fromkeys(iter_paths([arguments for _, arguments in table.helper_calls.values()])):
        if _requires_optional_argument(path, tool) and table.undo_covers is None:  # no explicit argument list
            yield f"{path}: a call may leave it out, and its undo is then escalated. Append `?` to make it optional"


def _check_unlogged(table: ToolConfig, tool: ListedTool) -> Iterator[str]:
    for argument in table.unlogged or ():
        if tool.parameters and argument not in tool.parameters:
            hint = suggest_name(argument, tool.parameters)
            if is_path(argument):
                yield f"`unlogged` takes an argument's name, not a path such as {argument!r}. {hint}"
            else:
                yield f"`unlogged`: the tool has no argument {argument!r}. {hint}"


def is_write_back(name: str, undo: str | None, undo_arguments: Mapping[str, Any] | None) -> bool:
    """Whether the undo calls the same tool again with the old value."""
    return undo == name and uses_root(undo_arguments, "before")


def find_unrestored_option(
    tool: ListedTool, undo_arguments: Mapping[str, Any], tools: Mapping[str, ListedTool]
) -> str | None:
    """Return an option, such as an expiry, that writing the old value back would lose, or None.

    The old value may have been written with any of the tool's options, and read tools rarely return them.
    """
    for name, schema in tool.parameters.items():
        if name not in undo_arguments and schema.get("type") != "boolean":
            return name
    expiry = find_expiry_name(tools)
    return None if expiry in undo_arguments else expiry


def _check_arguments(tool: ListedTool, arguments: Mapping[str, Any], fenced_tool: ListedTool) -> Iterator[str]:
    for name in arguments:
        if tool.parameters and name not in tool.parameters:
            yield f"{tool.name} takes no {name!r}. {suggest_name(name, tool.parameters)}"
    for name in tool.required if tool.input_schema.get("required") else ():
        if name not in arguments:
            # Passing the call's own value to the same tool would repeat the call.
            can_forward = name in fenced_tool.parameters and tool.name != fenced_tool.name
            example = f'such as "{json_paths.join_path("$.arguments", name)}"' if can_forward else _PATH_EXAMPLES
            yield f"{tool.name} needs {name!r}. Add it, with a value or a path {example}"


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


def find_risks(tool: ListedTool, table: ToolConfig) -> Iterator[str]:
    """Yield warnings about a valid undo that is unnecessary, or could remove more than the call's own effect."""
    if tool.is_read_only:
        yield "the server says that it only reads, so there is nothing to undo. If that is true, remove this table"
    if table.undo not in (None, tool.name) and tool.has_create_verb and not table.needs_result and not table.before:
        source = "$.arguments alone" if uses_root(table.undo_arguments, "arguments") else "no value from the answer"
        yield (
            f"{table.undo} is called with {source}, so it also removes what existed before the call. "
            "Use values from $.result, or `before` with `undo_new`"
        )
    if uses_root(table.undo_arguments, "before") and table.before_absent is None:  # no "not found" pattern
        yield "the undo overwrites what others write after the call"
