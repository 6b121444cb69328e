"""Cuts a long list of calls into pages."""

import re
from collections.abc import Mapping
from math import ceil
from typing import NamedTuple

from epochfence.errors import UsageError

PAGE_SIZE = 50


class Page(NamedTuple):
    """One page of a list of `total` calls. The first page has the number 1."""

    number: int
    total: int

    @classmethod
    def nearest(cls, number: int, total: int) -> "Page":
        """The page with this number, or else the last one. A list shrinks while its calls are resolved."""
        return cls(min(number, cls(number, total).last_number), total)

    @property
    def last_number(self) -> int:
        """The number of the last page. An empty list has one page."""
        return max(1, ceil(self.total / PAGE_SIZE))

    @property
    def rows(self) -> slice:
        """The page's part of the list."""
        return slice((self.number - 1) * PAGE_SIZE, min(self.number * PAGE_SIZE, self.total))


def page_number(query: Mapping[str, str]) -> int:
    """The number of the page that a request asks for. Raises UsageError."""
    text = query.get("page", "1")
    if not re.fullmatch("[1-9][0-9]{0,5}", text):
        raise UsageError(f"{text!r:.40} is no page: give a number from 1 to 999999")
    return int(text)
