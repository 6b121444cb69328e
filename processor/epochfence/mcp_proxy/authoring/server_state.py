"""Reads a server's state for `probe`, compares two readings, and learns how the server words its answers."""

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
"""A reading's tool and arguments -> its answer."""

_READINGS = 25
_ANSWER_S = 60.0
_SHOWN_CHARACTERS = 2_000
_SUCCESS_CHARACTERS = 200
_SAYS_HOW_IT_WENT = ("message", "outcome", "result", "state", "status")
_ANY_TEXT = "\0"
_ANY_WORD = "\1"
"""These two stand in for the changing parts of a text while the rest is escaped."""
_TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[.\d]*|\b\d\d:\d\d:\d\d[.\d]*"
    r"|(?<=[\s:=])1[6-9]\d{8}(\d{3})?(\.\d+)?\b"  # seconds or milliseconds since 1970
)
"""An undo cannot restore the time of the last change."""


def readings_for(arguments: dict[str, Any], tools: Mapping[str, ListedTool]) -> list[ToolRequest]:
    """The calls of reading tools that can be made from the arguments of a call. The most specific ones come first.

    If a reading tool lacks only the name of a thing, each text among the arguments is tried as that name.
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
    """Call a tool. Raises EpochfenceError if it does not answer."""
    try:
        async with timeout(_ANSWER_S):
            return await call_to_the_end(session, *request)
    except TimeoutError:
        raise EpochfenceError(f"{request.tool} did not answer within {_ANSWER_S:.0f} s") from None


def words_in(answer: ServerAnswer) -> str:
    """The text of an answer, or of its error."""
    return error_of(answer) or text_of(answer.result)


async def read_state(session: Session, readings: list[ToolRequest]) -> ServerState:
    """The answers of the readings, without times. Binary parts are left out, because they may hold times."""
    state = {}
    for reading in readings:
        answer = await answer_to(session, reading)
        embedded = [object_in(part, "resource").get("text") for part in answer.result.get("content") or []]
        other_parts = filter(None, [*embedded, answer.result.get("structuredContent")])
        text = " ".join([words_in(answer), *(json.dumps(part, sort_keys=True) for part in other_parts)])
        state[_label(reading)] = _TIME.sub("(a time)", text)
    return state


async def steady(session: Session, readings: list[ToolRequest]) -> tuple[list[ToolRequest], ServerState]:
    """The readings that give the same answer twice, and their answers. The others can prove nothing."""
    first = await read_state(session, readings)
    second = await read_state(session, readings)
    kept = [reading for reading in readings if first[_label(reading)] == second[_label(reading)]]
    return kept, {_label(reading): first[_label(reading)] for reading in kept}


def _label(reading: ToolRequest) -> str:
    """The key of a reading in a `ServerState`: its tool and its arguments."""
    return f"{reading.tool} {json.dumps(reading.arguments, ensure_ascii=False)}"


def difference(before: ServerState, after: ServerState) -> str | None:
    """The first reading whose answer has changed, with both answers. None if all are equal."""
    for label, text in before.items():
        if after[label] != text:
            return f"{label} gave {text[:_SHOWN_CHARACTERS]!r} before, and gives {after[label][:_SHOWN_CHARACTERS]!r}"
    return None


def is_named_in(state: ServerState, arguments: dict[str, Any]) -> bool:
    """Whether the arguments are all texts, and the readings without arguments show each of them."""
    listed = " ".join(text for label, text in state.items() if label.endswith(" {}"))
    values = single_values(arguments)
    return bool(values) and all(isinstance(value, str) and has_word(listed, value) for value in values)


def single_values(whole: Any) -> list[Any]:
    """The texts, numbers and switches in a JSON value, at any depth."""
    return [part for part in parts_of(whole) if not isinstance(part, dict | list)]


def names_an_old_thing(value: Any, given: list[Any], before: ServerState, after: ServerState) -> bool:
    """Whether a value in a call's answer names a thing that was there before. `given`: the values of its arguments.

    A value that the call was given may only say where, as the name of a list does. A number stands in many readings by
    chance, but the number of a new thing stands there more often after the call.
    """
    word = str(value)
    times_before = _count_word(" ".join(before.values()), word)
    if not value or not times_before:
        return False
    if after == before:
        return True
    if value in given or isinstance(value, bool):
        return False
    if word.isdigit():
        return _count_word(" ".join(after.values()), word) == times_before
    return isinstance(value, str)


def _count_word(text: str, word: str) -> int:
    """How often `word` stands in the text, and not only as a part of a longer name."""
    return len(re.findall(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", text))


def has_word(text: str, word: str) -> bool:
    """Whether `word` stands in the text, and not only as a part of a longer name."""
    return _count_word(text, word) > 0


# ---- the server's wording -------------------------------------------------------------------------------------------


def pattern_for_success(text: str, arguments: dict[str, Any]) -> str:
    """A pattern for this answer of a success, and for the answers of successes with other arguments.

    Of a JSON object it keeps the names, the switches and the status. Of a sentence it keeps the words without digits.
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
    """A pattern for the first line of a text. The call's arguments and all words with digits may differ."""
    values = {value for value in single_values(arguments) if isinstance(value, str) and value}
    for value in sorted(values, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", _ANY_TEXT, text)
    first_line = text.partition("\n")[0][:_SUCCESS_CHARACTERS]
    without_numbers = re.sub(r"[\w-]+", _blank_out_number, first_line)
    return escaped(without_numbers).replace(_ANY_TEXT, r"[\s\S]*").replace(_ANY_WORD, r"[\w-]+")


def _blank_out_number(word: re.Match[str]) -> str:
    """A word with a digit is a count, an id or a place, such as `R16`. Another call gives another one."""
    if any(letter.isdigit() for letter in word[0]):
        return _ANY_WORD
    return word[0]


def place_of_value(value: Any, result: dict[str, Any], arguments: dict[str, Any]) -> Any:
    """The template that takes `value` out of `result`, an answer of the tool `before`. None if none does.

    It tries the whole text, each field of the answer, and a pattern for the words around the value. `arguments` are
    those of the reading.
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
    """The path of a value, and the paths of all fields in it at any depth. Lists are not entered."""
    yield path
    if isinstance(value, dict):
        for name in filter(lambda name: name and "'" not in name, value):
            yield from _paths_in_object(value[name], step(path, name))
