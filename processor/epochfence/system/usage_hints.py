"""Suggests the name that a user may have meant, for our own error messages."""

from collections.abc import Iterable


def suggest_name(name: str, valid_names: Iterable[str]) -> str:
    """Return a sentence with the closest valid name, or else with all of them."""
    from difflib import get_close_matches  # only needed after a mistake
    from textwrap import shorten

    names = list(valid_names)
    listed = shorten(", ".join(names), 300, placeholder=" ...", break_on_hyphens=False) or "(none)"
    matches = get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]!r}?" if matches else f"Valid names: {listed}"
