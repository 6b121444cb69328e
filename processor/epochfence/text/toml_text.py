"""Writes the keys of a config as TOML, one line each. The standard library can only read TOML."""

import json
import re
from collections.abc import Mapping
from typing import Any


def key_lines(table: Mapping[str, Any]) -> list[str]:
    """A line for each key of a table."""
    return [f"{key} = {_value(value)}" for key, value in table.items()]


def _value(value: Any) -> str:
    """A JSON value as TOML in one line.

    A text with backslashes gets single quotes, so that a pattern stays readable.
    """
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{as_key(name)} = {_value(part)}" for name, part in value.items())
        return f"{{ {pairs} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, str) and "\\" in value and "'" not in value and value.isprintable():
        return f"'{value}'"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def as_key(name: str) -> str:
    """The name as a key of TOML: bare if it can be, and otherwise in quotes."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _value(name)
