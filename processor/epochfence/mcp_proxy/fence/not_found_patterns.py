"""Helpers for learning how a server phrases "not found".

Callers request an object with a random name, and generalize the response into a pattern: "No file aprobe3f9c01.txt"
becomes `No file .*`.
"""

import re
import secrets
from pathlib import PurePosixPath
from typing import Any

from epochfence.clients.tool_errors.error_texts import PERHAPS_NOT_FOUND
from epochfence.mcp_proxy.transport.tool_hints import IDENTIFIER_PARAMETERS

MAX_STATUS_MESSAGE_CHARS = 300
"""Longer text is assumed to be content rather than an error or a not-found message."""


def looks_like_not_found(text: str) -> bool:
    """Whether the text resembles "Key not found". This is only a hint, since stored data can look the same."""
    return len(text) <= MAX_STATUS_MESSAGE_CHARS and PERHAPS_NOT_FOUND.search(text) is not None


def randomize_identifier(arguments: dict[str, Any], id_parameters: list[str]) -> dict[str, Any] | None:
    """Name a nonexistent object by adding a random suffix to one identifier. Return None if none is a string."""
    string_parameters = [name for name in id_parameters if isinstance(arguments.get(name), str)]
    if not string_parameters:
        return None
    parameter = next((name for name in IDENTIFIER_PARAMETERS if name in string_parameters), string_parameters[-1])
    suffix = PurePosixPath(arguments[parameter]).suffix
    return arguments | {parameter: f"{arguments[parameter].removesuffix(suffix)}probe{secrets.token_hex(3)}{suffix}"}


def build_message_pattern(text: str, arguments: dict[str, Any], *, any_number: bool = True) -> str:
    """Build a regex for `text`, with wildcards for the argument values and, if `any_number`, for numbers."""
    values = sorted({value for value in arguments.values() if isinstance(value, str) and value}, key=len, reverse=True)
    value_patterns = [rf"(?<![^\W_]){re.escape(value)}(?![^\W_])" for value in values]
    number_pattern = r"\d+" if any_number else "(?!)"  # the second matches nothing
    pattern = ""
    position = 0
    for match in re.finditer("|".join([*value_patterns, number_pattern]), text):
        pattern += escape_regex(text[position : match.start()])
        pattern += ".*" if match[0] in values else r"\d+"
        position = match.end()
    return pattern + escape_regex(text[position:])


def escape_regex(text: str) -> str:
    """Like `re.escape`, but leaves spaces readable."""
    return re.sub(r"[\\.^$*+?{}\[\]|()]", r"\\\g<0>", text).replace("\n", r"\n")
