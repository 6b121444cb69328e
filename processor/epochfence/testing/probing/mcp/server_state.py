"""Snapshots an MCP server's state for `mcp probe`.

A snapshot consists of the responses of the read-only tools that can be called with the probed call's arguments. For
`write_file(path="a.txt")`, that might be `read_file(path="a.txt")` and `list_files()`. A correct undo restores it.
"""

import json
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.fence.not_found_patterns import build_message_pattern, looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import get_error_text
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, get_result_text, join_path, parse_result_json
from epochfence.mcp_proxy.transport.messages import ServerResponse, get_object
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import call_tool_and_wait
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, IDENTIFIER_PARAMETERS, ListedTool
from epochfence.system.tasks import timeout

ServerState = dict[str, str]
"""Maps each read request (tool name and JSON arguments) to its response text."""

_MAX_READS = 25
_RESPONSE_TIMEOUT_S = 60.0
_MAX_DIFF_CHARS = 2_000
_TIMESTAMP = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[.\d]*|\b\d\d:\d\d:\d\d[.\d]*"
    r"|(?<=[\s:=])1[6-9]\d{8}(\d{3})?(\.\d+)?\b"  # seconds or milliseconds since 1970
)
"""Timestamps are ignored, because an undo cannot restore modification times."""


def build_state_reads(arguments: dict[str, Any], tools: Mapping[str, ListedTool]) -> list[ToolRequest]:
    """Return the read requests that can be built from a call's arguments, most specific first.

    If a read tool is missing only an identifier, each string argument is tried in its place.
    """
    without_content = {name: value for name, value in arguments.items() if name not in CONTENT_PARAMETERS}
    strings = [value for value in without_content.values() if isinstance(value, str)]
    reads = []
    for tool in tools.values():
        if not tool.is_read_only:
            continue
        read_arguments = {name: value for name, value in without_content.items() if name in tool.parameters}
        missing = tool.find_missing(read_arguments)
        if not missing:
            reads.append(ToolRequest(tool.name, read_arguments))
        elif len(missing) == 1 and missing[0] in IDENTIFIER_PARAMETERS:
            reads += [ToolRequest(tool.name, read_arguments | {missing[0]: text}) for text in strings]
    return sorted(reads, key=lambda read: -len(read.arguments))[:_MAX_READS]


async def call_tool(session: Session, request: ToolRequest) -> ServerResponse:
    try:
        async with timeout(_RESPONSE_TIMEOUT_S):
            return await call_tool_and_wait(session, *request)
    except TimeoutError:
        raise EpochfenceError(f"{request.tool} did not answer within {_RESPONSE_TIMEOUT_S:.0f} s") from None


def get_response_text(response: ServerResponse) -> str:
    return get_error_text(response) or get_result_text(response.result)


async def read_state(session: Session, reads: list[ToolRequest]) -> ServerState:
    """Take a snapshot. Timestamps are blanked out, and binary parts are omitted because they may contain some."""
    state = {}
    for read in reads:
        response = await call_tool(session, read)
        embedded = [get_object(part, "resource").get("text") for part in response.result.get("content") or []]
        other_parts = filter(None, [*embedded, response.result.get("structuredContent")])
        text = " ".join([get_response_text(response), *(json.dumps(part, sort_keys=True) for part in other_parts)])
        state[format_request(read)] = _TIMESTAMP.sub("(a time)", text)
    return state


async def read_stable_state(session: Session, reads: list[ToolRequest]) -> tuple[list[ToolRequest], ServerState]:
    """Read twice, and return only the requests with a reproducible response, along with their snapshot."""
    first = await read_state(session, reads)
    second = await read_state(session, reads)
    stable_reads = [read for read in reads if first[format_request(read)] == second[format_request(read)]]
    return stable_reads, {format_request(read): first[format_request(read)] for read in stable_reads}


def format_request(read: ToolRequest) -> str:
    return f"{read.tool} {json.dumps(read.arguments, ensure_ascii=False)}"


def describe_difference(before: ServerState, after: ServerState) -> str | None:
    """Show the first difference and name the others, so that a harmless one, such as a counter, hides no loss."""
    changed_reads = [key for key in before if before[key] != after[key]]
    if not changed_reads:
        return None
    first, *others = changed_reads
    text = f"{first} gave {before[first][:_MAX_DIFF_CHARS]!r} before, and gives {after[first][:_MAX_DIFF_CHARS]!r}"
    return f"{text} (also changed: {', '.join(others)})" if others else text


async def is_found_by_name(session: Session, reads: list[ToolRequest], arguments: dict[str, Any]) -> bool:
    """Whether a read with exactly these arguments returns something other than an error or "not found"."""
    for read in reads:
        if arguments and read.arguments == arguments:
            response = await call_tool(session, read)
            if get_error_text(response) is None and not looks_like_not_found(get_response_text(response)):
                return True
    return False


def collect_scalars(value: Any) -> list[Any]:
    return [part for part in json_paths.iter_nodes(value) if not isinstance(part, dict | list)]


def is_preexisting_id(value: Any, argument_values: list[Any], before: ServerState, after: ServerState) -> bool:
    """Whether a value from a call's result identifies an object that existed before the call."""
    word = str(value)
    count_before = count_word(" ".join(before.values()), word)
    if not value or not count_before:
        return False
    if after == before:
        return True
    # An echoed argument may just name the container, such as the list that an item was added to.
    if value in argument_values or isinstance(value, bool):
        return False
    # Numbers often match by coincidence, but a new object's id occurs more often after the call.
    if word.isdigit():
        return count_word(" ".join(after.values()), word) == count_before
    return isinstance(value, str)


def count_word(text: str, word: str) -> int:
    """Count the occurrences of `word` that are not part of a longer identifier."""
    return len(re.findall(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", text))


def iter_result_paths(result: dict[str, Any]) -> Iterator[str]:
    """Yield the paths of the fields in `structuredContent`, or else in the first text part that is JSON."""
    if "structuredContent" in result:
        return islice(_iter_object_paths(result["structuredContent"], "$.result.structuredContent"), 1, None)
    return islice(_iter_object_paths(parse_result_json(result), "$.result.json"), 1, None)


def find_extraction_template(value: Any, result: dict[str, Any], arguments: dict[str, Any]) -> Any:
    """Return a template that extracts `value` from the `before` tool's result, or None.

    Try the full text, then each JSON field, then a regex for the surrounding text. `arguments` are the read request's.
    """
    text = get_result_text(result)
    templates: list[Any] = ["$.before.text"]
    templates += _iter_object_paths(result.get("structuredContent", MISSING), "$.before.structuredContent")
    templates += _iter_object_paths(parse_result_json(result), "$.before.json")
    if isinstance(value, str) and value in text:
        prefix, _, suffix = text.rpartition(value)
        lazy_prefix = build_message_pattern(prefix, arguments).replace(".*", ".*?")
        pattern = rf"\A{lazy_prefix}([\s\S]*){build_message_pattern(suffix, arguments)}\Z"
        templates.append({json_paths.IN: "$.before.text", json_paths.MATCH: pattern})
    return next((template for template in templates if fill_template(template, {"before": result}) == value), None)


def _iter_object_paths(value: Any, path: str) -> Iterator[str]:
    """Yield `path` and the paths of all nested fields, without descending into lists."""
    yield path
    if isinstance(value, dict):
        for name, child in value.items():
            if name and "'" not in name:  # other names cannot be written in a path
                yield from _iter_object_paths(child, join_path(path, name))
