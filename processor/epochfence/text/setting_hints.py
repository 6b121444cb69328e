"""Explain settings that have no effect: wrong names, unexpanded variables, and files that epochfence does not read."""

import os
import re
from collections.abc import Collection
from pathlib import Path

from epochfence.text.input import CONFIG_VARIABLE

_MISNAMED_FILES = (".epochfence.toml", "epochfence.yaml", "epochfence.yml", "epochfence.ini", "epochfence.toml.txt")


def find_similar_name(name: str, valid_names: Collection[str]) -> str:
    """Return the valid name that `name` misspells, shortens or extends, or "". Case and separators do not matter."""
    from difflib import get_close_matches  # only needed after a mistake

    typed = re.sub(r"[._-]+", " ", name.lower())
    by_words = {re.sub(r"[._]", " ", valid): valid for valid in valid_names}
    matches = get_close_matches(typed, by_words, cutoff=0.85)
    matches += [words for words in by_words if f" {typed} " in f" {words} " or (" " in words and words in typed)]
    matches += get_close_matches(typed, by_words, cutoff=0.75)
    return by_words[matches[0]] if matches else ""


def explain_unexpanded(setting: str, value: object) -> str:
    """Return a sentence to append to an error about the setting, or "". It never quotes the value."""
    if isinstance(value, str) and re.search(r"\$[{(A-Za-z_]|%\w+%", value):
        variable = f"EPOCHFENCE_{setting.upper()}"
        return f". It contains an unexpanded variable: write the value itself, or export the value as {variable}"
    return ""


def explain_unread_files() -> str:
    """Name a file in the working directory that seems to hold settings but is not read, or return ""."""
    pattern = r"(?m)^(?:export )?(EPOCHFENCE_(?:LOG|BOOTSTRAP_SERVERS|TOPIC_PREFIX|CONFIG)) *="
    for name in re.findall(pattern, _read_if_present(".env")):
        if name not in os.environ:
            return f"{name} is in .env, which epochfence does not load: export the variable, or use epochfence.toml"
    if os.environ.get(CONFIG_VARIABLE) or os.path.lexists("epochfence.toml"):
        return ""
    unread = [name for name in _MISNAMED_FILES if os.path.lexists(name)]
    for name in ("pyproject.toml", "setup.cfg"):
        if re.search(r"(?m)^\[(tool[.:])?epochfence[.\]]", _read_if_present(name)):
            unread.append(name)
    return f"Settings in {unread[0]} are not read: put them in epochfence.toml, outside any table" if unread else ""


def _read_if_present(name: str) -> str:
    path = Path(name)
    try:
        return path.read_text("utf-8", "replace") if path.is_file() else ""  # a named pipe would block
    except OSError:
        return ""
