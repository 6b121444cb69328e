"""Split a list of calls into pages, so that paging repeats and skips none while the list changes.

Every list is ordered by `sort_key`, which is unique and never changes. A link names the call next to its page, as in
`after=KEY`, and not a position, which would shift with each new or resolved call.
"""

import re
from collections.abc import Sequence
from math import ceil
from typing import NamedTuple
from zlib import crc32

from epochfence.audit.console.filters import Query, build_address
from epochfence.errors import UsageError
from epochfence.stories.story import Story

PAGE_SIZE = 50
_POSITION_PARAMETERS = ("after", "before", "page")


def sort_key(call: Story) -> str:
    """Order by start time. Within a millisecond, nested calls follow the others."""
    is_nested = call.outer is not None
    return f"{call.began_ms:013d}-{is_nested:d}{call.incarnation or 0:012x}{crc32(call.call_id.encode()):08x}"


class Page(NamedTuple):
    """The `rows` of a list of `total` calls. `links` has the address of each neighbour, or None."""

    rows: slice
    total: int
    links: dict[str, str | None]


def without_position(query: Query) -> Query:
    return {name: value for name, value in query.items() if name not in _POSITION_PARAMETERS}


def select_page(path: str, query: Query, keys: Sequence[str], *, newest_first: bool = False) -> Page:
    """`keys` are those of the whole list, in its order. Raises UsageError for an invalid page number."""
    total = len(keys)

    def count_ahead_of(cursor: str) -> int:
        return sum(key > cursor if newest_first else key < cursor for key in keys)

    last_number = max(1, ceil(total / PAGE_SIZE))
    if cursor := query.get("before"):
        stop = count_ahead_of(cursor)
        start = max(0, stop - PAGE_SIZE)
    elif cursor := query.get("after"):
        start = count_ahead_of(cursor) + (cursor in keys)
        stop = min(start + PAGE_SIZE, total)
    else:
        start = (min(_parse_page_number(query), last_number) - 1) * PAGE_SIZE
        stop = min(start + PAGE_SIZE, total)
    first = without_position(query)
    has_rows = start < stop
    links = {
        "first": build_address(path, first) if start or not has_rows else None,
        "previous": build_address(path, first, before=keys[start]) if start and has_rows else None,
        "next": build_address(path, first, after=keys[stop - 1]) if stop < total and has_rows else None,
        "last": build_address(path, first, page=last_number) if stop < total else None,
    }
    return Page(slice(start, stop), total, links)


def _parse_page_number(query: Query) -> int:
    text = query.get("page", "1")
    if not re.fullmatch("[1-9][0-9]{0,5}", text):
        raise UsageError(f"invalid page {text!r:.40}: use a number from 1 to 999999")
    return int(text)
