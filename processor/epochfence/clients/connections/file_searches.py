"""A queue that runs `FileConnection`'s queries on the SQLite file, one batch at a time.

A query unpacks records in Python, and its thread cannot be cancelled. With one thread per query, an overloaded client
would fall behind, issue more queries and never recover. Continuously overlapping readers would also keep SQLite from
truncating its write-ahead log.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

from epochfence.log.file.database import LogFile, errors_named

Found = TypeVar("Found")

_AT_ONCE = 64


class _Search(NamedTuple):
    place: tuple[int, str, int]
    ask: Callable[[LogFile], Any]
    answer: "asyncio.Future[Any]"


class Searches:
    """A queue of searches, for one event loop. `read_file` opens the file in a thread, and runs a function on it."""

    def __init__(self, read_file: Callable[[Callable[[LogFile], Any]], Awaitable[Any]]) -> None:
        self._read_file = read_file
        self._waiting: deque[_Search] = deque()
        self._working: asyncio.Task[None] | None = None

    async def find(self, place: tuple[int, str, int], ask: Callable[[LogFile], Found]) -> Found:
        """Queue `query` and return its result. If cancelled while queued, it never runs.

        `position` is (partition, topic, offset). Batches are sorted by it, so that each stored block of records is
        unpacked only once.
        """
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Found] = loop.create_future()
        self._waiting.append(_Search(place, ask, answer))
        if self._working is None or self._working.done():
            self._working = loop.create_task(self._work())
        return await answer

    async def _work(self) -> None:
        while self._waiting:
            group = [self._waiting.popleft() for _ in range(min(_AT_ONCE, len(self._waiting)))]
            group = sorted((search for search in group if not search.answer.done()), key=attrgetter("place"))
            if not group:
                continue
            try:
                results = await self._read_file(partial(_run_all, group))
            except Exception as error:  # noqa: BLE001 - each caller gets it
                results = [error] * len(group)
            for search, result in zip(group, results, strict=True):
                if search.answer.done():
                    continue
                if isinstance(result, Exception):
                    search.answer.set_exception(result)
                else:
                    search.answer.set_result(result)


def _run_all(group: list[_Search], log: LogFile) -> list[Any]:
    """Return each query's result or exception, or None if it was cancelled."""
    results: list[Any] = []
    for search in group:
        try:
            with errors_named(log.path):
                results.append(None if search.answer.done() else search.ask(log))
        except Exception as error:  # noqa: BLE001 - its caller gets it
            results.append(error)
    return results
