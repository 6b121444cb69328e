"""Compare logged JSON with a value's own, although the process that logged it had its sets in another order."""

import json
from collections.abc import Set
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any

from epochfence.agents.values.exclusions import Exclusions
from epochfence.agents.values.serialization import pack_value
from epochfence.clients.dumped_parts import iter_dumped_parts


def reorder_sets(logged_json: Any, current_json: Any, value: Any, exclusions: Exclusions) -> Any:
    """Return `logged_json` with each of the value's sets in its current order. `current_json` is the value's own."""
    ordered_json, _ = pack_value(value, keep_order=True, exclusions=exclusions)
    reordered = deepcopy(logged_json)
    for part in iter_dumped_parts(value, ordered_json):
        if isinstance(part.value, Set):
            with suppress(LookupError, TypeError):  # the logged value has another structure
                logged_items, items = (reduce(getitem, part.path, root) for root in (reordered, current_json))
                if to_unordered_text(logged_items) == to_unordered_text(items):
                    logged_items[:] = items
    return reordered


def to_unordered_text(as_json: Any) -> str:
    """Return a text that the order of no list affects."""
    if isinstance(as_json, list):
        return f"[{','.join(sorted(map(to_unordered_text, as_json)))}]"
    if isinstance(as_json, dict):
        return f"{{{','.join(f'{name!r}:{to_unordered_text(as_json[name])}' for name in sorted(as_json))}}}"
    return json.dumps(as_json)
