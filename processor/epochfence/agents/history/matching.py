"""Check whether a tool call or result in a chat history corresponds to one in the log.

Frameworks reformat both, so equality is too strict: the logged result `{"seat": 12}` may appear as "Booking(seat=12)".
A result that the application wrote instead, such as "Stopped", must not match.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any

from epochfence.agents.history.rules import ModelToolCall, without_notes

_WORD = re.compile(r"\w+")
_SHORT_VALUE_MAX_WORDS = 3
_MARKUP = re.compile(r"""["'][\w .-]++["']:|\b\w++[:=(]|</?\w++>""")
"""Matches field names, class names and XML tags."""
_BLOCK_TYPES = {"text", "input_text", "output_text"}  # the `type` values of a message's content blocks
_ESCAPES = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\[nrt])+")


def is_same_call(requested: ModelToolCall, logged: ModelToolCall) -> bool:
    """Match a model's call to a logged one, which omits unlogged arguments and includes defaults."""
    if (requested.tool_call_id, requested.name) != (logged.tool_call_id, logged.name):
        return False
    return shared_fields_match(requested.arguments, logged.arguments)


def shared_fields_match(requested: Any, logged: Any) -> bool:
    if isinstance(requested, Mapping) and isinstance(logged, Mapping):
        return all(shared_fields_match(requested[name], logged[name]) for name in requested.keys() & logged.keys())
    if isinstance(requested, list) and isinstance(logged, list):
        return len(requested) == len(logged) and all(map(shared_fields_match, requested, logged))
    return bool(requested == logged)


class Wording:
    """The words and numbers of a result or a return value, extracted once for many comparisons."""

    def __init__(self, value: Any) -> None:
        self._texts = list(_iter_strings(value))
        self.words = _extract_words(self._texts)

    @cached_property
    def _words_outside_markup(self) -> set[str]:
        return _extract_words(_MARKUP.sub(" ", text) for text in self._texts) - _BLOCK_TYPES

    def contains(self, return_value: "Wording") -> bool:
        """A short value can match by accident ("booked" in "not booked"), so it may be surrounded by markup only."""
        if len(return_value.words) > _SHORT_VALUE_MAX_WORDS:
            return return_value.words <= self.words
        return self.contains_only(return_value)

    def contains_only(self, return_value: "Wording") -> bool:
        """Return whether this result has the return value's words, and otherwise only markup."""
        if not return_value.words:
            return not self.words
        return return_value.words <= self.words and self._words_outside_markup <= return_value.words


def contains_return_value(result: Any, return_value: Any) -> bool:
    """Return whether a result contains every word and number of the tool's return value, in any format."""
    return Wording(result).contains(Wording(return_value))


def _iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for part in value:
            yield from _iter_strings(part)
    else:
        # Strip the notes that the fence has appended for the model, and decode JSON escapes.
        yield _ESCAPES.sub(lambda escaped: json.loads(f'"{escaped[0]}"'), without_notes(str(value)))


def _extract_words(texts: Iterable[str]) -> set[str]:
    return {word for text in texts for word in _WORD.findall(text.lower())} - {"none", "null"}
