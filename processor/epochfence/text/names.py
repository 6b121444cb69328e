"""Compare identifiers across naming styles, and suggest the name that a user may have meant."""

import re
from collections.abc import Iterable


def split_singular_words(name: str) -> list[str]:
    """Split and singularize: `createEntities` and `create_entity` both give `["create", "entity"]`."""
    return [_singularize(word) for word in split_words(name)]


def split_words(name: str) -> list[str]:
    """Split at separators, capitals and digits, and lowercase the words."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", name)]


def _singularize(word: str) -> str:
    if word.endswith("ies") and len(word) > 4:
        return word[:-3] + "y"
    if word.endswith("s") and not word.endswith(("ss", "us", "is")) and len(word) > 2:
        return word[:-1]
    return word


def suggest_name(name: str, valid_names: Iterable[str]) -> str:
    """Return a sentence with the closest valid name, or else with all of them."""
    from difflib import get_close_matches  # only needed after a mistake
    from textwrap import shorten

    names = list(valid_names)
    listed = shorten(", ".join(names), 300, placeholder=" ...", break_on_hyphens=False) or "(none)"
    matches = get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]!r}?" if matches else f"Valid names: {listed}"
