"""Compare logged JSON with a value's own, although the process that logged it had its sets in another order.

JSON shows a set and a tuple alike. So the order of a list is ignored only where the value has a set.
"""

import json
from collections.abc import Set
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any

from epochfence.agents.values.exclusions import Exclusions
from epochfence.agents.values.serialization import pack_value
from epochfence.clients.bodies import iter_dumped_parts

_Place = tuple[str | int | None, ...]
"""A path into the JSON, with None for any member of a set."""


def reorder_sets(logged_json: Any, current_json: Any, value: Any, exclusions: Exclusions) -> Any:
    """Return `logged_json` with each of the value's sets in its current order. `current_json` is the value's own."""
    ordered_json, _ = pack_value(value, keep_order=True, exclusions=exclusions)
    parts = list(iter_dumped_parts(value, ordered_json))
    set_paths = dict.fromkeys(part.path for part in parts if isinstance(part.value, Set))

    def to_place(path: tuple[str | int, ...]) -> _Place:
        return tuple(None if path[:depth] in set_paths else step for depth, step in enumerate(path))

    ordered_places = {to_place(part.path) for part in parts if part.path not in set_paths}
    set_places = set(map(to_place, set_paths))

    def to_text(as_json: Any, place: _Place) -> str:
        if isinstance(as_json, dict):
            return repr([(name, to_text(as_json[name], (*place, name))) for name in sorted(as_json)])
        if not isinstance(as_json, list):
            return json.dumps(as_json)
        if place in set_places and place not in ordered_places:  # one set may hold both sets and tuples
            return f"{{{','.join(sorted(to_text(item, (*place, None)) for item in as_json))}}}"
        return f"[{','.join(to_text(item, (*place, index)) for index, item in enumerate(as_json))}]"

    reordered = deepcopy(logged_json)
    for path in set_paths:
        with suppress(LookupError, TypeError):  # the logged value has another structure
            logged_items, items = (reduce(getitem, path, root) for root in (reordered, current_json))
            if to_text(logged_items, to_place(path)) == to_text(items, to_place(path)):
                logged_items[:] = items
    return reordered
