"""Splits an identifier into its English words."""

import re


def words_of(name: str) -> list[str]:
    """The words of a name. `createEntities`, `create-entities` and `create_entity` have the same words."""
    return [_singular(word) for word in words_as_written(name)]


def words_as_written(name: str) -> list[str]:
    """The words of a name in lower case, split at separators, capitals and digits."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", name)]


def _singular(word: str) -> str:
    """The singular of an English word, by its ending alone."""
    if word.endswith("ies") and len(word) > 4:
        return word[:-3] + "y"
    if word.endswith("s") and not word.endswith(("ss", "us", "is")) and len(word) > 2:
        return word[:-1]
    return word
