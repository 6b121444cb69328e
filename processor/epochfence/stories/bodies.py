"""Decodes a call's stored arguments and result (its "bodies") for display.

A `Fence` and the MCP proxy each store metadata alongside the user's values, which is stripped here. For example,
`{"seat": 12, "@types": ...}` is shown as `{"seat": 12}`.
"""

import base64
import json
from typing import Any

from epochfence.call_view import CallView

_OF_A_FENCE = frozenset({"@types", "@unlogged", "@object", "@asked"})
_OF_THE_PROXY = frozenset({"arguments", "by", "request"})


def value_of(body: bytes | None) -> Any:
    """Decode a body as JSON, falling back to text and then to `{"base64": …}`."""
    if body is None:
        return None
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}
    try:
        value = json.loads(text)
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode()  # rejects NaN and lone surrogates
    except (ValueError, RecursionError):
        return text
    return value


def as_text(value: Any, indent: int | None = None) -> str:
    if isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False, indent=indent)


def arguments_of(story: CallView) -> Any:
    return arguments_in(story.arguments)


def arguments_in(body: bytes | None) -> Any:
    """Decode a ToolCall's arguments and strip fence or proxy metadata."""
    value = value_of(body)
    if _is_of_the_proxy(value):
        return value["arguments"]
    if not isinstance(value, dict):
        return value
    return {name: argument for name, argument in value.items() if name not in _OF_A_FENCE}


def is_proxied(story: CallView) -> bool:
    """Return whether the MCP proxy made the call, which only the format of its arguments reveals."""
    return _is_of_the_proxy(value_of(story.arguments))


def _is_of_the_proxy(arguments: Any) -> bool:
    return isinstance(arguments, dict) and arguments.keys() >= _OF_THE_PROXY


def answer_of(story: CallView) -> Any:
    """Decode the result, unwrapping a fence's `{"returned": …}` or an MCP tool result."""
    value = value_of(story.answer)
    if not isinstance(value, dict):
        return value
    if not is_proxied(story):
        return value.get("returned", value)
    match value:
        case {"structuredContent": dict(answer)} | {"content": [{"type": "text", "text": str(answer)}]}:
            return answer
    return value
