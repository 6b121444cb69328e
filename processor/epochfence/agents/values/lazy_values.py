"""Run the code behind a tool's lazy result within the tool's attempt.

`return (send(parcel) for parcel in parcels)` has sent nothing yet. If the call were committed first, the log would
record effects that happen later, or never. So a generator is read into a list, and one that cannot be is refused.
"""

import inspect
from collections.abc import Generator, Iterator
from itertools import islice
from typing import Any, get_origin

from epochfence.clients.lazy_results import find_lazy_values
from epochfence.errors import UsageError

_MAX_ITEMS = 1_000_000


def drain_if_lazy(value: Any) -> Any:
    """Read a generator, or an iterator that can wrap one, into a list. Other iterators, such as files, are kept."""
    is_adapter = isinstance(value, map | filter | zip | enumerate) or type(value).__module__ == "itertools"
    if not inspect.isgenerator(value) and not is_adapter:
        return value
    items = list(islice(value, _MAX_ITEMS + 1))
    if len(items) > _MAX_ITEMS:
        raise UsageError(f"a tool has returned a generator of over {_MAX_ITEMS:,} items. Return a finite list")
    return items


def reject_unread_generator(tool_name: str, value: Any) -> None:
    """Raise UsageError for an async generator, and for an unfinished generator inside a container."""
    for lazy in find_lazy_values(value):
        if getattr(lazy, "gi_frame", None) or getattr(lazy, "ag_frame", None):  # None once it has finished
            raise UsageError(
                f"the result of {tool_name} has a generator, whose code would run after the call has ended. Read it in "
                "the tool, with list(items) or [item async for item in items]"
            )


def match_iterator_annotation(value: Any, annotation: object) -> Any:
    """Turn a drained list back into a generator if the annotation promises one, so that `next` works on it."""
    if isinstance(value, list) and (get_origin(annotation) or annotation) in (Iterator, Generator):
        return (item for item in value)
    return value
