"""Copies and formats backend states, the values returned by the `observe` function that a user passes to `probe`."""

import copy
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from os.path import commonprefix
from typing import Any

from epochfence.text.formatting import ellipsize

_MAX_CHARACTERS = 400
_CONTEXT_CHARACTERS = 80


def snapshot(state: Any) -> Any:
    """Return a comparable copy that later writes cannot change. `state` may be a live dict or a database cursor."""
    if isinstance(state, Mapping | ItemsView):
        return {key: snapshot(value) for key, value in dict(state).items()}
    if isinstance(state, KeysView | set):
        return set(state)
    if isinstance(state, list | ValuesView | Iterator):
        return [snapshot(item) for item in list(state)]
    if isinstance(state, tuple):
        return tuple(map(snapshot, state))
    eq_method: object = type(state).__eq__
    # The type compares by identity, so a copy would never be equal. Compare its public attributes instead.
    if eq_method is object.__eq__:
        fields = {name: value for name, value in getattr(state, "__dict__", {}).items() if not name.startswith("_")}
        return snapshot(fields) if fields else state
    try:
        return copy.deepcopy(state)
    except TypeError:  # such as a row of sqlite3, which cannot change
        return state


def truncate(text: str, start: int = 0) -> str:
    """Return a bounded excerpt from `start`, with an ellipsis wherever text was cut."""
    head = "…" if start else ""
    return head + ellipsize(text[start:], _MAX_CHARACTERS)


def format_difference(expected: Any, observed: Any) -> tuple[str, str]:
    """Return the reprs of both states. Long ones are truncated around their first difference."""
    texts = [repr(expected), repr(observed)]
    start = 0
    if max(map(len, texts)) > _MAX_CHARACTERS:
        start = max(len(commonprefix(texts)) - _CONTEXT_CHARACTERS, 0)  # noqa: RUF071 - these are not paths
    return truncate(texts[0], start), truncate(texts[1], start)
