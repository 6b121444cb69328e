"""Run many log requests with bounded concurrency."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

_BATCH_SIZE = 64

Item = TypeVar("Item")


async def run_in_batches(items: Iterable[Item], action: Callable[[Item], Awaitable[object]]) -> None:
    """Run `action` on the items in concurrent batches. An error is raised only after its whole batch has finished."""
    all_items = list(items)
    for start in range(0, len(all_items), _BATCH_SIZE):
        results = await asyncio.gather(*map(action, all_items[start : start + _BATCH_SIZE]), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
