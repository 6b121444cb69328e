"""Divides long work in the application's event loop, so that its other tasks keep running."""

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")

_CHUNK = 32
_SLICE_S = 0.0003


async def map_chunks(function: Callable[[list[Item]], Result], items: list[Item]) -> list[Result]:
    """Call `function` with a few items at a time, and yield to the event loop after each time slice.

    A slice lasts as long as the pause before it, or longer. So a busy loop cannot starve the work.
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
    """As `map_chunks`, with a call for each item."""
    results: list[Result] = []
    await map_chunks(lambda chunk: results.extend(map(function, chunk)), items)
    return results


async def _pause() -> float:
    """Let other tasks run. Returns the seconds that this took."""
    began_s = time.perf_counter()
    await asyncio.sleep(0)
    return time.perf_counter() - began_s
