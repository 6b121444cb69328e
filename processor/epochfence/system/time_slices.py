"""Split CPU-bound work into time slices, so that it does not block the application's event loop."""

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")

_CHUNK_SIZE = 32
_MIN_SLICE_S = 0.0003


async def map_chunks(function: Callable[[list[Item]], Result], items: list[Item]) -> list[Result]:
    """Apply `function` to small chunks of `items`, yielding to the event loop after each time slice.

    Each slice lasts at least as long as the preceding yield did, so a busy loop cannot starve this work.
    """
    results = []
    slice_deadline_s = time.perf_counter() + _MIN_SLICE_S
    for start in range(0, len(items), _CHUNK_SIZE):
        if start and time.perf_counter() >= slice_deadline_s:
            yielded_at_s = time.perf_counter()
            await asyncio.sleep(0)
            now_s = time.perf_counter()
            slice_deadline_s = now_s + max(_MIN_SLICE_S, now_s - yielded_at_s)
        results.append(function(items[start : start + _CHUNK_SIZE]))
    return results


async def map_items(function: Callable[[Item], Result], items: list[Item]) -> list[Result]:
    results: list[Result] = []
    await map_chunks(lambda chunk: results.extend(map(function, chunk)), items)
    return results
