"""Finds the mistakes in a tool's table that only the server's schemas show, and nothing would report later. No I/O.

With `unlogged = ["crad"]`, the card would be logged. With a misspelled argument, an undo may succeed and remove
nothing. So the proxy refuses the tool's calls. A schema that lists no parameters, or allows others, shows no mistake.
"""

import re
from collections.abc import Iterator, Mapping

from epochfence.mcp_proxy.config import ToolConfig, describe_needed_secret
from epochfence.mcp_proxy.fence.undo_plan import CallValues
from epochfence.mcp_proxy.json_paths import fill_template, is_optional, parse_path
from epochfence.mcp_proxy.mistyped_paths import iter_literal_texts
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.text.names import suggest_name

_PLACEHOLDER = re.compile(r"\{\{ *\.?(\w+) *\}\}|\$\{(\w+)\}|^(?:[${<]|%\()(\w+)(?:[}>]|\)s)?$")
"""Captures the name in another template syntax, such as `notes/{{key}}`, `$key` or `<key>`."""


def find_table_mismatches(name: str, table: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    """Yield each mistake with its fix."""
    tool = tools.get(name) or ListedTool(name)
    for argument in table.unlogged or ():
        if _rules_out(tool, argument):
            yield f"`unlogged`: the tool has no argument {argument!r}. {suggest_name(argument, tool.parameters)}"
    for path in filter(is_optional, table.helper_paths):  # any other path without a value escalates its call
        for argument in parse_path(path)[1:2]:
            if _rules_out(tool, argument):
                yield f"{path}: the tool has no argument {argument!r}. {suggest_name(argument, tool.parameters)}"
    for key, (helper_name, arguments) in table.helper_calls.items():
        helper = tools.get(helper_name) or ListedTool(helper_name)
        for argument, value in arguments.items():
            if _rules_out(helper, argument):
                hint = suggest_name(argument, helper.parameters)
                yield f"`{key}_arguments`: {helper_name} takes no {argument!r}. {hint}"
            for meant in _iter_meant_arguments(argument, value):
                if meant in tool.parameters:
                    fix = f'Write "$.arguments.{meant}", as the whole value'
                    yield f"`{key}_arguments.{argument}` would be sent as literal text. {fix}"


def find_masked_inputs(table: ToolConfig, arguments: CallValues, masked_arguments: CallValues) -> Iterator[str]:
    """Yield a mistake for each value that an undo or lookup would need, and that is detected as a secret."""
    for path in table.helper_paths if table.unlogged is None else ():
        if fill_template(path, {"arguments": arguments}) != fill_template(path, {"arguments": masked_arguments}):
            yield describe_needed_secret(path)


def _rules_out(tool: ListedTool, argument: str) -> bool:
    allows_others = tool.input_schema.get("additionalProperties", False) is not False
    return bool(tool.parameters) and not allows_others and argument not in tool.parameters


def _iter_meant_arguments(argument: str, value: object) -> Iterator[str]:
    """Yield the names that a helper's literal argument may stand for, as in `path = "path"` or `path = "<path>"`."""
    if value == argument:
        yield argument
    for text in iter_literal_texts(value):
        if placeholder := _PLACEHOLDER.search(text):
            yield "".join(placeholder.groups(""))
