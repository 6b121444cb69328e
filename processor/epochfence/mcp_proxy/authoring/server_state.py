"""Snapshots an MCP server's state for `mcp probe`, and derives config patterns from its responses.

A snapshot consists of the responses of the read-only tools that can be called with the probed call's arguments. For
`write_file(path="a.txt")`, that might be `read_file(path="a.txt")` and `list_files()`. A correct undo restores it.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.fence.server_errors import error_of
from epochfence.mcp_proxy.fence.server_wording import escaped, pattern_for
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.json_paths import IN, MATCH, MISSING, fill, json_in, parts_of, step, text_of
from epochfence.mcp_proxy.transport.messages import ServerAnswer, object_in
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import call_to_the_end
from epochfence.mcp_proxy.transport.tool_hints import BODIES, NAMES, ListedTool
from epochfence.system.asyncio_compat import timeout

ServerState = dict[str, str]
"""Maps each read request (tool name and JSON arguments) to its response text."""

_READINGS = 25
_ANSWER_S = 60.0
_SHOWN_CHARACTERS = 2_000
_SUCCESS_CHARACTERS = 200
_SAYS_HOW_IT_WENT = ("message", "outcome", "result", "state", "status")
_ANY_TEXT = "\0"
_ANY_WORD = "\1"
"""Placeholders for the variable parts of a message while the rest is regex-escaped."""
_TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[.\d]*|\b\d\d:\d\d:\d\d[.\d]*"
    r"|(?<=[\s:=])1[6-9]\d{8}(\d{3})?(\.\d+)?\b"  # seconds or milliseconds since 1970
)
"""Timestamps are ignored, because an undo cannot restore modification times."""


def readings_for(arguments: dict[str, Any], tools: Mapping[str, ListedTool]) -> list[ToolRequest]:
    """Return the read requests that can be built from a call's arguments, most specific first.

    If a read tool is missing only an identifier, each string argument is tried in its place.
    """
    without_content = {name: value for name, value in arguments.items() if name not in BODIES}
    texts = [value for value in without_content.values() if isinstance(value, str)]
    readings = []
    for tool in tools.values():
        if not tool.is_safe_to_call:
            continue
        known = {name: value for name, value in without_content.items() if name in tool.parameters}
        lacking = [name for name in tool.takes.get("required") or [] if name not in known]
        if not lacking:
            readings.append(ToolRequest(tool.name, known))
        elif len(lacking) == 1 and lacking[0] in NAMES:
            readings += [ToolRequest(tool.name, known | {lacking[0]: text}) for text in texts]
    return sorted(readings, key=lambda reading: -len(reading.arguments))[:_READINGS]


async def answer_to(session: Session, request: ToolRequest) -> ServerAnswer:
    try:
        async with timeout(_ANSWER_S):
            return await call_to_the_end(session, *request)
    except TimeoutError:
        raise EpochfenceError(f"{request.tool} did not answer within {_ANSWER_S:.0f} s") from None


def words_in(answer: ServerAnswer) -> str:
    return error_of(answer) or text_of(answer.result)


async def read_state(session: Session, readings: list[ToolRequest]) -> ServerState:
    """Take a snapshot. Timestamps are blanked out, and binary parts are omitted because they may contain some."""
    state = {}
    for reading in readings:
        answer = await answer_to(session, reading)
        embedded = [object_in(part, "resource").get("text") for part in answer.result.get("content") or []]
        other_parts = filter(None, [*embedded, answer.result.get("structuredContent")])
        text = " ".join([words_in(answer), *(json.dumps(part, sort_keys=True) for part in other_parts)])
        state[_label(reading)] = _TIME.sub("(a time)", text)
    return state


async def steady(session: Session, readings: list[ToolRequest]) -> tuple[list[ToolRequest], ServerState]:
    """Read twice, and return only the requests with a reproducible response, along with their snapshot."""
    first = await read_state(session, readings)
    second = await read_state(session, readings)
    kept = [reading for reading in readings if first[_label(reading)] == second[_label(reading)]]
    return kept, {_label(reading): first[_label(reading)] for reading in kept}


def _label(reading: ToolRequest) -> str:
    return f"{reading.tool} {json.dumps(reading.arguments, ensure_ascii=False)}"


def difference(before: ServerState, after: ServerState) -> str | None:
    """Describe the first response that changed, or return None if the snapshots are equal."""
    for label, text in before.items():
        if after[label] != text:
            return f"{label} gave {text[:_SHOWN_CHARACTERS]!r} before, and gives {after[label][:_SHOWN_CHARACTERS]!r}"
    return None


def is_named_in(state: ServerState, arguments: dict[str, Any]) -> bool:
    """Whether every argument is a string that appears in a listing, meaning a read without arguments."""
    listed = " ".join(text for label, text in state.items() if label.endswith(" {}"))
    values = single_values(arguments)
    return bool(values) and all(isinstance(value, str) and has_word(listed, value) for value in values)


def single_values(whole: Any) -> list[Any]:
    return [part for part in parts_of(whole) if not isinstance(part, dict | list)]


def names_an_old_thing(value: Any, given: list[Any], before: ServerState, after: ServerState) -> bool:
    """Whether a value from a call's result identifies an object that existed before the call."""
    word = str(value)
    times_before = _count_word(" ".join(before.values()), word)
    if not value or not times_before:
        return False
    if after == before:
        return True
    # An echoed argument may just name the container, such as the list that an item was added to.
    if value in given or isinstance(value, bool):
        return False
    # Numbers often match by coincidence, but a new object's id occurs more often after the call.
    if word.isdigit():
        return _count_word(" ".join(after.values()), word) == times_before
    return isinstance(value, str)


def _count_word(text: str, word: str) -> int:
    """Count the occurrences of `word` that are not part of a longer identifier."""
    return len(re.findall(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", text))


def has_word(text: str, word: str) -> bool:
    return _count_word(text, word) > 0


def pattern_for_success(text: str, arguments: dict[str, Any]) -> str:
    """Generalize a success response into a regex that also matches successes with other arguments.

    For a JSON object, it requires the same keys, booleans and status. For prose, it requires the words without digits.
    """
    try:
        fields = json.loads(text)
    except ValueError:
        fields = None
    if not isinstance(fields, dict):
        return "^" + _pattern_for_sentence(text, arguments)
    pattern = "(?s)^"
    for name, value in fields.items():
        wanted = ""
        if isinstance(value, bool):
            wanted = json.dumps(value)
        elif isinstance(value, str) and name.lower() in _SAYS_HOW_IT_WENT and value.isascii() and '"' not in value:
            wanted = '"' + _pattern_for_sentence(value, arguments)
        pattern += f'(?=.*"{escaped(name)}": *{wanted})'
    return pattern


def _pattern_for_sentence(text: str, arguments: dict[str, Any]) -> str:
    """Build a regex for the first line, with wildcards for argument values and for words that contain digits."""
    values = {value for value in single_values(arguments) if isinstance(value, str) and value}
    for value in sorted(values, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", _ANY_TEXT, text)
    first_line = text.partition("\n")[0][:_SUCCESS_CHARACTERS]
    without_numbers = re.sub(r"[\w-]+", _blank_out_number, first_line)
    return escaped(without_numbers).replace(_ANY_TEXT, r"[\s\S]*").replace(_ANY_WORD, r"[\w-]+")


def _blank_out_number(word: re.Match[str]) -> str:
    """A word with a digit, such as `R16`, is a count, id or position that varies between calls."""
    if any(letter.isdigit() for letter in word[0]):
        return _ANY_WORD
    return word[0]


def place_of_value(value: Any, result: dict[str, Any], arguments: dict[str, Any]) -> Any:
    """Return a template that extracts `value` from the `before` tool's result, or None.

    Try the full text, then each JSON field, then a regex for the surrounding text. `arguments` are the read request's.
    """
    text = text_of(result)
    templates: list[Any] = ["$.before.text"]
    templates += _paths_in_object(result.get("structuredContent", MISSING), "$.before.structuredContent")
    templates += _paths_in_object(json_in(result), "$.before.json")
    if isinstance(value, str) and value in text:
        start, _, end = text.rpartition(value)
        pattern = rf"\A{pattern_for(start, arguments).replace('.*', '.*?')}([\s\S]*){pattern_for(end, arguments)}\Z"
        templates.append({IN: "$.before.text", MATCH: pattern})
    return next((template for template in templates if fill(template, {"before": result}) == value), None)


def _paths_in_object(value: Any, path: str) -> Iterator[str]:
    """Yield `path` and the paths of all nested fields, without descending into lists."""
    yield path
    if isinstance(value, dict):
        for name in filter(lambda name: name and "'" not in name, value):
            yield from _paths_in_object(value[name], step(path, name))
