"""Escape untrusted text for display in a terminal.

Values such as call_ids are chosen by senders. Unescaped, they could overwrite earlier output, reorder text with
bidirectional marks, or set the window title.
"""

import re
import shlex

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
