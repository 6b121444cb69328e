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

from epochfence.log.file.database import LogFile, translate_file_errors

Value = TypeVar("Value")

_BATCH_SIZE = 64


class _PendingSearch(NamedTuple):
    position: tuple[int, str, int]
    query: Callable[[LogFile], Any]
    future: "asyncio.Future[Any]"


class SearchQueue:
    """A queue of searches, for one event loop. `read_file` opens the file in a thread, and runs a function on it."""

    def __init__(self, read_file: Callable[[Callable[[LogFile], Any]], Awaitable[Any]]) -> None:
        self._read_file = read_file
        self._pending: deque[_PendingSearch] = deque()
        self._worker: asyncio.Task[None] | None = None

    async def submit(self, position: tuple[int, str, int], query: Callable[[LogFile], Value]) -> Value:
        """Queue `query` and return its result. If cancelled while queued, it never runs.

        `position` is (partition, topic, offset). Batches are sorted by it, so that each stored block of records is
        unpacked only once.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Value] = loop.create_future()
        self._pending.append(_PendingSearch(position, query, future))
        if self._worker is None or self._worker.done():
            self._worker = loop.create_task(self._drain())
        return await future

    async def _drain(self) -> None:
        while self._pending:
            batch = [self._pending.popleft() for _ in range(min(_BATCH_SIZE, len(self._pending)))]
            batch = sorted((search for search in batch if not search.future.done()), key=attrgetter("position"))
            if not batch:
                continue
            try:
                results = await self._read_file(partial(_run_batch, batch))
            except Exception as error:  # noqa: BLE001 - each caller gets it
                results = [error] * len(batch)
            for search, result in zip(batch, results, strict=True):
                if search.future.done():
                    continue
                if isinstance(result, Exception):
                    search.future.set_exception(result)
                else:
                    search.future.set_result(result)


def _run_batch(batch: list[_PendingSearch], log: LogFile) -> list[Any]:
    """Return each query's result or exception, or None if it was cancelled."""
    results: list[Any] = []
    for search in batch:
        try:
            with translate_file_errors(log.path):
                results.append(None if search.future.done() else search.query(log))
        except Exception as error:  # noqa: BLE001 - its caller gets it
            results.append(error)
    return results
