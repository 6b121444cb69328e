"""Prepare values for messages and terminals: pluralize counts, truncate long values, and escape untrusted text.

Values such as call_ids are chosen by senders. Unescaped, they could overwrite earlier output, reorder text with
bidirectional marks, or set the window title.
"""

import json
import re
import shlex
from typing import Any


def pluralize(count: int, noun: str) -> str:
    """Format a count with a regular English noun: "1 call", "1,200 calls"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def ellipsize(text: str, max_chars: int, *, count_ellipsis: bool = False) -> str:
    """Truncate text that exceeds `max_chars` and append "…". With `count_ellipsis`, the limit includes the "…"."""
    if len(text) <= max_chars:
        return text
    end = max_chars - 1 if count_ellipsis else max_chars
    return text[:end] + "…"


# What JSON leaves unescaped but a terminal may interpret: DEL, C1 controls, and bidirectional or zero-width marks.
_UNSAFE_JSON_CHARS = re.compile("[\x7f-\x9f\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]")


def printable(text: str) -> str:
    """Escape all non-printable characters, including line breaks."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def printable_json(line: str) -> str:
    """Escape terminal-unsafe characters in a line of JSON without changing its parsed value."""
    return _UNSAFE_JSON_CHARS.sub(lambda match: f"\\u{ord(match[0]):04x}", line)


def shell_quote(text: str) -> str:
    """Quote a shell argument, using bash's `$'...'` escapes for control characters."""
    return shlex.quote(text) if text.isprintable() else f"$'{''.join(map(_escape, text))}'"


def _escape(character: str) -> str:
    if character in "'\\":
        return f"\\{character}"
    if character.isprintable():
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


_CANONICAL_ENCODER = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)


def canonical_json(value: Any) -> str:
    """Serialize with sorted keys, no whitespace and minimal escaping. Raises ValueError for NaN or infinity."""
    return _CANONICAL_ENCODER.encode(value)


_ORDERED_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)


def ordered_json(value: Any) -> str:
    """Like `canonical_json`, but keep the order of keys. For values that are read back, and never compared as bytes."""
    return _ORDERED_ENCODER.encode(value)
