"""Group commit for journals: batches the writes of concurrent tasks so that they share one fsync."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

from epochfence.clients.cluster_retries import pauses_s
from epochfence.errors import ClusterError
from epochfence.logger import Log
from epochfence.system.threads import in_thread

log = Log()

Item = TypeVar("Item")
Value = TypeVar("Value")

_MAX_ITEMS = 256


class Grouped(Generic[Item, Value]):
    """Passes submitted items to the blocking function `write` in a thread, one batch at a time.

    `write` returns one value per item, or raises for the whole batch. A ClusterError, such as a full disk, is retried
    with backoff until `close` is called.
    """

    def __init__(self, write: Callable[[Sequence[Item]], Sequence[Value]]) -> None:
        self._write = write
        self._waiting: deque[tuple[Item, asyncio.Future[Value]]] = deque()
        self._writing: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    async def do(self, item: Item) -> Value:
        """Wait until the item is written, and return its value or raise the error from `write`.

        If this is cancelled, the item may still be written.
        """
        loop = asyncio.get_running_loop()
        written: asyncio.Future[Value] = loop.create_future()
        self._waiting.append((item, written))
        if not self._is_writing():
            self._writing = loop.create_task(self._write_all())
        return await written

    async def close(self) -> None:
        """Stop retrying failed writes, and wait for the queue to drain."""
        self._closing.set()
        while self._writing is not None and self._is_writing():
            await asyncio.wait([self._writing])
        self._closing.clear()

    def _is_writing(self) -> bool:
        # Check `done()` too: a task cancelled before it starts never runs the `finally` that clears the attribute.
        return self._writing is not None and not self._writing.done()

    async def _write_all(self) -> None:
        try:
            while self._waiting:
                group = [self._waiting.popleft() for _ in range(min(_MAX_ITEMS, len(self._waiting)))]
                await self._write_group(group)
        finally:
            self._writing = None

    async def _write_group(self, group: list[tuple[Item, "asyncio.Future[Value]"]]) -> None:
        try:
            values = await self._write_until_it_works([item for item, _ in group])
        except Exception as error:  # noqa: BLE001 - the callers get every error
            for _, written in group:
                if not written.done():
                    written.set_exception(error)
            return
        for (_, written), value in zip(group, values, strict=True):
            if not written.done():  # its caller may have been cancelled
                written.set_result(value)

    async def _write_until_it_works(self, items: list[Item]) -> Sequence[Value]:
        pauses = pauses_s()
        while True:
            try:
                return await in_thread(self._write, items)
            except ClusterError as error:
                if self._closing.is_set():
                    raise
                log.warning("the journal cannot be written at the moment", why=str(error))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._closing.wait(), next(pauses))
