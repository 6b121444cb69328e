"""Group commit for journals: batches the writes of concurrent tasks so that they share one fsync."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

from epochfence.clients.round_trip import retry_delays_s
from epochfence.errors import ClusterError
from epochfence.logger import Logger
from epochfence.system.threads import run_in_thread

log = Logger()

Item = TypeVar("Item")
Value = TypeVar("Value")

_MAX_BATCH_SIZE = 256


class BatchWriter(Generic[Item, Value]):
    """Passes submitted items to the blocking function `write` in a thread, one batch at a time.

    `write` returns one value per item, or raises for the whole batch. A ClusterError, such as a full disk, is retried
    with backoff until `close` is called.
    """

    def __init__(self, write: Callable[[Sequence[Item]], Sequence[Value]]) -> None:
        self._write = write
        self._pending: deque[tuple[Item, asyncio.Future[Value]]] = deque()
        self._writer_task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    async def submit(self, item: Item) -> Value:
        """Return the item's value once written, or raise `write`'s error. If cancelled, it may still be written."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Value] = loop.create_future()
        self._pending.append((item, future))
        if self._writer_task is None or self._writer_task.done():
            self._writer_task = loop.create_task(self._drain())
        return await future

    async def close(self) -> None:
        """Stop retrying failed writes, and wait for the queue to drain."""
        self._closing.set()
        while self._writer_task is not None and not self._writer_task.done():
            await asyncio.wait([self._writer_task])
        self._closing.clear()

    async def _drain(self) -> None:
        while self._pending:
            batch = [self._pending.popleft() for _ in range(min(_MAX_BATCH_SIZE, len(self._pending)))]
            await self._write_batch(batch)

    async def _write_batch(self, batch: list[tuple[Item, "asyncio.Future[Value]"]]) -> None:
        try:
            values = await self._write_with_retry([item for item, _ in batch])
        except Exception as error:  # noqa: BLE001 - the callers get every error
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)
            return
        for (_, future), value in zip(batch, values, strict=True):
            if not future.done():  # its caller may have been cancelled
                future.set_result(value)

    async def _write_with_retry(self, items: list[Item]) -> Sequence[Value]:
        delays = retry_delays_s()
        while True:
            try:
                return await run_in_thread(self._write, items)
            except ClusterError as error:
                if self._closing.is_set():
                    raise
                log.warning("the journal cannot be written at the moment", why=str(error))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._closing.wait(), next(delays))
