"""Writes that go together, at the end of a program that cancels everything at once, as asyncio.run does."""

import asyncio
from collections.abc import Sequence

from epochfence.clients.journal.batch_writer import BatchWriter


def test_it_can_be_closed_when_its_writing_was_cancelled_before_it_began() -> None:
    async def scene() -> None:
        def write(items: Sequence[int]) -> Sequence[int]:
            return items

        grouped: BatchWriter[int, int] = BatchWriter(write)
        waiting = asyncio.ensure_future(grouped.submit(1))
        await asyncio.sleep(0)  # it was given to a task that has not begun
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        async with asyncio.timeout(5):
            await grouped.close()
            assert await grouped.submit(2) == 2

    asyncio.run(scene())
