"""Pluralize counts and truncate long values for messages."""


def pluralize(count: int, noun: str) -> str:
    """Format a count with a regular English noun: "1 call", "1,200 calls"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def ellipsize(text: str, max_chars: int, *, count_ellipsis: bool = False) -> str:
    """Truncate text that exceeds `max_chars` and append "…". With `count_ellipsis`, the limit includes the "…"."""
    if len(text) <= max_chars:
        return text
    end = max_chars - 1 if count_ellipsis else max_chars
    return text[:end] + "…"
