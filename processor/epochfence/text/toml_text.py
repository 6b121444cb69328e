"""A minimal TOML writer, since the standard library can only read TOML."""

import json
import re
from collections.abc import Mapping
from typing import Any


def format_toml_lines(table: Mapping[str, Any]) -> list[str]:
    """Return one `key = value` line per entry."""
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
    """Quote the key unless it is a valid bare key."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _format_value(name)
