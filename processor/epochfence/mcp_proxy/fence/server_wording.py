"""Learns how a server words an answer such as "not found": it makes up a name, and turns the answer into a pattern."""

import re
import secrets
from pathlib import PurePosixPath
from typing import Any

from epochfence.mcp_proxy.transport.tool_list import NAMES


def with_another_name(arguments: dict[str, Any], names: list[str]) -> dict[str, Any] | None:
    """The arguments for a thing that does not exist. `names`: the arguments that identify the thing."""
    texts = [name for name in names if isinstance(arguments.get(name), str)]
    name = next((one for one in NAMES if one in texts), texts[-1] if texts else None)
    if name is None:
        return None
    suffix = PurePosixPath(arguments[name]).suffix
    return arguments | {name: f"{arguments[name].removesuffix(suffix)}probe{secrets.token_hex(3)}{suffix}"}


def pattern_for(text: str, arguments: dict[str, Any], *, any_number: bool = True) -> str:
    """A pattern for this text with any other arguments."""
    values = sorted({one for one in arguments.values() if isinstance(one, str) and one}, key=len, reverse=True)
    changing = "|".join(
        [*(rf"(?<![^\W_]){re.escape(one)}(?![^\W_])" for one in values), r"\d+" if any_number else "(?!)"]
    )
    pattern = ""
    at = 0
    for found in re.finditer(changing, text):
        pattern += escaped(text[at : found.start()]) + (".*" if found[0] in values else r"\d+")
        at = found.end()
    return pattern + escaped(text[at:])


def escaped(text: str) -> str:
    """Unlike `re.escape`, this leaves blanks readable."""
    return re.sub(r"[\\.^$*+?{}\[\]|()]", r"\\\g<0>", text).replace("\n", r"\n")
