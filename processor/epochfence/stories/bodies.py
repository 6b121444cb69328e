"""The arguments and the answer of a call as JSON values, without the notes that a fence or the proxy has added."""

import base64
import json
from typing import Any

from epochfence.call_view import CallView

_OF_A_FENCE = frozenset({"@types", "@unlogged", "@object", "@asked"})
_OF_THE_PROXY = frozenset({"arguments", "by", "request"})
"""The proxy stores a client's arguments among notes of its own."""


def value_of(body: bytes | None) -> Any:
    """A body as a JSON value: its JSON, or else its text, or else `{"base64": …}`."""
    if body is None:
        return None
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}
    try:
        value = json.loads(text)
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode()  # refuses NaN and half of a surrogate pair
    except (ValueError, RecursionError):
        return text
    return value


def as_text(value: Any, indent: int | None = None) -> str:
    """A value of `value_of` for an operator."""
    if isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False, indent=indent)


def arguments_of(story: CallView) -> Any:
    """The arguments as a JSON value, without the notes of a fence or the proxy."""
    return arguments_in(story.arguments)


def arguments_in(body: bytes | None) -> Any:
    """The arguments in the body of a ToolCall, as `arguments_of` gives them."""
    value = value_of(body)
    if _is_of_the_proxy(value):
        return value["arguments"]
    if not isinstance(value, dict):
        return value
    return {name: argument for name, argument in value.items() if name not in _OF_A_FENCE}


def is_proxied(story: CallView) -> bool:
    """Whether the MCP proxy has made the call. Only the arguments show it."""
    return _is_of_the_proxy(value_of(story.arguments))


def _is_of_the_proxy(arguments: Any) -> bool:
    return isinstance(arguments, dict) and arguments.keys() >= _OF_THE_PROXY


def answer_of(story: CallView) -> Any:
    """The answer as a JSON value. A fence stores the value of a function as `{"returned": …}`."""
    value = value_of(story.answer)
    if not isinstance(value, dict):
        return value
    if not is_proxied(story):
        return value.get("returned", value)
    match value:
        case {"structuredContent": dict(answer)} | {"content": [{"type": "text", "text": str(answer)}]}:
            return answer
    return value
