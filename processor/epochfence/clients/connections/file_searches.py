"""Searches in the file of a log, one group after another.

A search unpacks records in Python, and its thread cannot be cancelled. With a thread for each, a busy program would
fall behind, ask more, and never recover. Readers that always overlap would also keep SQLite from emptying its
write-ahead log.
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
    """A waiting search. `place` is its partition, topic and offset, and `answer` gets the result of `ask`."""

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
        """The result of `ask`. If this is cancelled before its turn, it does not run.

        `place` has a partition, a topic and an offset. A group runs in their order, so that it unpacks each pack once.
        """
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Found] = loop.create_future()
        self._waiting.append(_Search(place, ask, answer))
        if self._working is None or self._working.done():
            self._working = loop.create_task(self._work())
        return await answer

    async def _work(self) -> None:
        """Run the waiting searches in groups until none is left, and give each caller its result or its error."""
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
    """Run a group of searches on the open file. Returns the result or the error of each, or None if it is cancelled."""
    results: list[Any] = []
    for search in group:
        try:
            with errors_named(log.path):
                results.append(None if search.answer.done() else search.ask(log))
        except Exception as error:  # noqa: BLE001 - its caller gets it
            results.append(error)
    return results
