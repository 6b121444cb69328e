"""Learns how a server words an answer such as "not found": it makes up a name, and turns the answer into a pattern."""

import re
import secrets
from pathlib import PurePosixPath
from typing import Any

from epochfence.mcp_proxy.transport.tool_list import NAMES


def with_another_name(arguments: dict[str, Any], names: list[str]) -> dict[str, Any] | None:
    """The arguments for a thing that does not exist. `names`: the arguments that identify the thing.

    One of these gets random letters, before its file ending if it has one. None if none of them is a text.
    """
    texts = [name for name in names if isinstance(arguments.get(name), str)]
    if not texts:
        return None
    changed = next((name for name in NAMES if name in texts), texts[-1])
    suffix = PurePosixPath(arguments[changed]).suffix
    return arguments | {changed: f"{arguments[changed].removesuffix(suffix)}probe{secrets.token_hex(3)}{suffix}"}


def pattern_for(text: str, arguments: dict[str, Any], *, any_number: bool = True) -> str:
    """A pattern for this text, in which the values of `arguments` may differ, and with `any_number` its numbers too."""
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
    """A pattern that matches this very text. Unlike `re.escape`, it leaves blanks readable."""
    return re.sub(r"[\\.^$*+?{}\[\]|()]", r"\\\g<0>", text).replace("\n", r"\n")
