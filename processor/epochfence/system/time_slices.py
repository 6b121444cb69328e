"""Split CPU-bound work into time slices, so that it does not block the application's event loop."""

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")

_CHUNK = 32
_SLICE_S = 0.0003


async def map_chunks(function: Callable[[list[Item]], Result], items: list[Item]) -> list[Result]:
    """Apply `function` to small chunks of `items`, yielding to the event loop after each time slice.

    Each slice lasts at least as long as the preceding yield did, so a busy loop cannot starve this work.
    """
    results = []
    slice_ends_s = time.perf_counter() + _SLICE_S
    for start in range(0, len(items), _CHUNK):
        if start and time.perf_counter() >= slice_ends_s:
            paused_s = await _pause()
            slice_ends_s = time.perf_counter() + max(_SLICE_S, paused_s)
        results.append(function(items[start : start + _CHUNK]))
    return results


async def map_items(function: Callable[[Item], Result], items: list[Item]) -> list[Result]:
    """Like `map_chunks`, but call `function` once per item."""
    results: list[Result] = []
    await map_chunks(lambda chunk: results.extend(map(function, chunk)), items)
    return results


async def _pause() -> float:
    """Let other tasks run, and return the elapsed seconds."""
    began_s = time.perf_counter()
    await asyncio.sleep(0)
    return time.perf_counter() - began_s
