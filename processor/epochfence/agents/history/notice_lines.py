"""Format the lines of a *note*, text that tells the model about a call: "book(seat=12, name=…) was done."

A note may be appended to a user message. So it never includes strings from a tool's arguments or result, which could
carry a prompt injection.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

DO_NOT_REPEAT = " Do not repeat it."
_SAFE_ID = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_SAFE_NAME = re.compile(r"[A-Za-z_]\w{0,29}", re.ASCII)
_MAX_ARGUMENTS = 12


def format_redacted_call(tool: str, arguments: Mapping[str, Any]) -> str:
    """Format a call as `book(seat=12, name=…)`, showing only numbers, booleans and null."""
    parts = [f"{name}={_redact(value)}" for name, value in arguments.items() if _SAFE_NAME.fullmatch(name)]
    parts = parts[:_MAX_ARGUMENTS]
    if len(parts) < len(arguments):
        parts.append("…")
    return f"{tool}({', '.join(parts)})"


def _redact(value: Any) -> str:
    if value is None or isinstance(value, int | float):
        return json.dumps(value)
    return "…"


def prefix_call_reference(
    tool_call_id: str | None, sentence: str, calls: Sequence[tuple[str, str]] = (), logged_tools: Sequence[str] = ()
) -> str:
    """Prefix a note line with the id and position of the call it refers to, where known.

    Many models never see tool_call_ids, hence the position ("your 2nd-to-last call of book"). It counts from the end
    because trimming drops the oldest calls. `calls` has the (id, tool) of each call before the note.
    `logged_tools` has the tool of each call with this id in the log, including those that the history lacks.
    """
    if tool_call_id is None or not _SAFE_ID.fullmatch(tool_call_id):
        return sentence
    tools = [tool for other_id, tool in calls if other_id == tool_call_id]
    if len(logged_tools) > 1 or len({*logged_tools, *tools}) > 1:
        return f"One of several tool calls with the id {tool_call_id}, possibly one that is not shown: {sentence}"
    if len(tools) != 1 or not _SAFE_ID.fullmatch(tools[0]):
        return f"Tool call {tool_call_id}: {sentence}"
    newest_first = [other_id for other_id, tool in reversed(calls) if tool == tools[0]]
    position = _format_position(newest_first.index(tool_call_id) + 1)
    return f"Tool call {tool_call_id}, your {position} call of {tools[0]} before this note: {sentence}"


def _format_position(from_end: int) -> str:
    if from_end == 1:
        return "last"
    suffix = "th" if from_end % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(from_end % 10, "th")
    return f"{from_end}{suffix}-to-last"


def format_earlier_turn_line(sentence: str) -> str:
    """Reword a line for a call from an earlier turn. Repeating is allowed, as the user may now want a second call."""
    return f"Of an earlier turn, before the user's newest message: {sentence.replace(DO_NOT_REPEAT, '')}"


def format_earlier_attempt_line(tool_call_id: str | None, sentence: str) -> str:
    """Reword a line for a call that was made before the user's latest message was resent."""
    line = f"This message was sent before, and has led to this one call: {sentence}"
    return prefix_call_reference(tool_call_id, line)
