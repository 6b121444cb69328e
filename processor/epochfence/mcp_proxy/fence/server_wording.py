"""Helpers for learning how a server phrases "not found".

Callers request an object with a random name, and generalize the response into a pattern: "No file aprobe3f9c01.txt"
becomes `No file .*`.
"""

import re
import secrets
from pathlib import PurePosixPath
from typing import Any

from epochfence.mcp_proxy.transport.tool_hints import NAMES

_NOTHING = re.compile(
    r"not? (\w+ )?found|n[o']t (be found|find|exist|set)|no such|no (value|data|entry|result)|unknown (key|id|name)"
    r'|"(found|exists)": *false|"value": *null'
    r"|not_?found|enoent|missing|^\W*(null|nil|none|undefined|empty)?\W*$",
    re.IGNORECASE,
)
NOTICE_CHARACTERS = 300
"""Longer text is assumed to be content rather than an error or a not-found message."""


def says_nothing_is_there(text: str) -> bool:
    """Whether the text resembles "Key not found". This is only a hint, since stored data can look the same."""
    return len(text) <= NOTICE_CHARACTERS and _NOTHING.search(text) is not None


def with_another_name(arguments: dict[str, Any], names: list[str]) -> dict[str, Any] | None:
    """Return arguments that refer to a nonexistent object, or None if no identifier is a string.

    One of `id_parameters` gets a random suffix, inserted before any file extension.
    """
    texts = [name for name in names if isinstance(arguments.get(name), str)]
    if not texts:
        return None
    changed = next((name for name in NAMES if name in texts), texts[-1])
    suffix = PurePosixPath(arguments[changed]).suffix
    return arguments | {changed: f"{arguments[changed].removesuffix(suffix)}probe{secrets.token_hex(3)}{suffix}"}


def pattern_for(text: str, arguments: dict[str, Any], *, any_number: bool = True) -> str:
    """Build a regex for `text`, with wildcards for the argument values and, if `any_number`, for numbers."""
    values = sorted({value for value in arguments.values() if isinstance(value, str) and value}, key=len, reverse=True)
    whole_words = [rf"(?<![^\W_]){re.escape(value)}(?![^\W_])" for value in values]
    numbers = r"\d+" if any_number else "(?!)"  # the second matches nothing
    pattern = ""
    copied_to = 0
    for changing in re.finditer("|".join([*whole_words, numbers]), text):
        pattern += escaped(text[copied_to : changing.start()])
        pattern += ".*" if changing[0] in values else r"\d+"
        copied_to = changing.end()
    return pattern + escaped(text[copied_to:])


def escaped(text: str) -> str:
    """Like `re.escape`, but leaves spaces readable."""
    return re.sub(r"[\\.^$*+?{}\[\]|()]", r"\\\g<0>", text).replace("\n", r"\n")


def control_arguments(arguments: dict[str, Any], names: list[str]) -> dict[str, Any] | None:
    """Return arguments for a lookup that must find nothing, or None if no identifier is a string or an integer.

    Identifiers keep their format where possible, because a server may reject a malformed UUID without searching.
    """
    made_up: dict[str, Any] = {}
    for name in names:
        value = arguments.get(name)
        if type(value) is int:
            made_up[name] = 2**30 + secrets.randbelow(2**30)
        elif isinstance(value, str) and re.search(r"[0-9a-f]{12}$", value):
            made_up[name] = value[:-12] + f"{secrets.randbelow(10**12):012}"
        elif isinstance(value, str):
            made_up |= with_another_name({name: value}, [name]) or {}
    return arguments | made_up if made_up else None
