"""Find the *rows* of a batch in a call's logged arguments. See `calls/recovery/batches.py`.

A row is an item of a list at any depth, or an entry of a parameter that is a plain dict.
"""

from collections.abc import Iterator
from typing import Any

from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.text.formatting import canonical_json


def list_rows(logged: bytes) -> list[str]:
    stored = StoredArguments.parse(logged)
    rows = []
    for name, value in stored.explicit.items():
        if isinstance(value, dict) and name not in stored.type_tags:  # a model or a dataclass has a tag
            rows += [canonical_json([name, *entry]) for entry in value.items()]
        rows += [canonical_json([name, item]) for item in _iter_list_items(value)]
    return rows


def _iter_list_items(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        yield from value
    elif isinstance(value, dict):
        for field in value.values():
            yield from _iter_list_items(field)
