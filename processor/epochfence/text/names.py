"""Split identifiers into words, so that names can be compared across naming styles."""

import re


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
