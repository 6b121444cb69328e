"""Write TOML keys, and locate syntax errors.

Each key takes exactly one line, because it is inserted into a table that the user wrote, or shown in a comment or a
message. tomli-w cannot do that: it gives a nested table a header, which would capture the user's keys below it.
"""

import json
import re
import tomllib
from collections.abc import Mapping
from typing import Any


def explain_toml_error(message: str, text: str) -> str:
    """Add the line's key to tomllib's message. Never quotes a value, which may be secret."""
    position = re.search(r"at line (\d+)", message)
    *earlier_lines, line = text.split("\n")[: int(position[1]) if position else None]
    key = _find_key(line, earlier_lines)
    problem = f"invalid TOML for `{key}`" if key else "invalid TOML"
    return f"{problem}: {message}"


def _find_key(line: str, earlier_lines: list[str]) -> str | None:
    """Return the key that the line sets, or None if its first word may be part of a value."""
    try:
        tomllib.loads("\n".join([*earlier_lines, ""]))
    except tomllib.TOMLDecodeError:  # the line is inside a multi-line string or list
        return None
    # A pasted base64 secret ends in = or ==, and is not a key.
    match = re.match(r'([\w.-]{1,64}|"[\w.-]{1,64}")(\s+=|=\s*[^=\s#])', line.strip())
    return match[1] if match else None


def format_toml_lines(table: Mapping[str, Any]) -> list[str]:
    return [f"{key} = {_format_value(value)}" for key, value in table.items()]


def _format_value(value: Any) -> str:
    """Format a JSON value as inline TOML. Strings with backslashes use single quotes, to keep regexes readable."""
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{format_toml_key(name)} = {_format_value(item)}" for name, item in value.items())
        return f"{{ {pairs} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    if isinstance(value, str) and "\\" in value and "'" not in value and value.isprintable():
        return f"'{value}'"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _format_value(name)
