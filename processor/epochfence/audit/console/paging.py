"""Pagination for the console's lists of calls."""

import re
from collections.abc import Mapping
from math import ceil
from typing import NamedTuple

from epochfence.errors import UsageError

PAGE_SIZE = 50


class Page(NamedTuple):
    """A page of a list of `total` calls, numbered from 1."""

    number: int
    total: int

    @classmethod
    def nearest(cls, number: int, total: int) -> "Page":
        """Clamp `number` to the last page, because the list shrinks as its calls are resolved."""
        return cls(min(number, cls(number, total).last_number), total)

    @property
    def last_number(self) -> int:
        """The number of the last page. An empty list has one page."""
        return max(1, ceil(self.total / PAGE_SIZE))

    @property
    def rows(self) -> slice:
        return slice((self.number - 1) * PAGE_SIZE, min(self.number * PAGE_SIZE, self.total))


def parse_page_number(query: Mapping[str, str]) -> int:
    text = query.get("page", "1")
    if not re.fullmatch("[1-9][0-9]{0,5}", text):
        raise UsageError(f"{text!r:.40} is no page: give a number from 1 to 999999")
    return int(text)
