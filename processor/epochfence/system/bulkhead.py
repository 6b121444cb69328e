"""Per-tool concurrency limits, so that a stalled backend blocks only its own tool.

Callers queue here rather than in the thread pool. That lets them check, after getting a slot, that the function should
still run, and then start it immediately. Each nesting depth has separate slots, so a tool that waits for a nested call
cannot deadlock.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Self
from weakref import WeakValueDictionary

MAX_THREADS_PER_TOOL = 256


class _Compartment:
    def __init__(self) -> None:
        self.holders: set[ThreadSlot] = set()
        self.waiters: OrderedDict[ThreadSlot, None] = OrderedDict()

    def grant_free_slots(self) -> None:
        while self.waiters and len(self.holders) < MAX_THREADS_PER_TOOL:
            slot, _ = self.waiters.popitem(last=False)
            self.holders.add(slot)
            slot.granted.set_result(None)


class ThreadSlot:
    """A pending or granted permit to use one thread. As a context manager, it is released on exit."""

    def __init__(self, compartment: _Compartment) -> None:
        self._compartment = compartment
        self.granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_overdue: Callable[[], bool] | None = None  # set by a holder whose function has a deadline

    @property
    def is_held(self) -> bool:
        return self in self._compartment.holders

    @property
    def are_all_holders_overdue(self) -> bool:
        return all(slot.is_overdue is not None and slot.is_overdue() for slot in self._compartment.holders)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the slot and return whether it is held. After a timeout, it stays in the queue."""
        if not self.granted.done():
            await asyncio.wait([self.granted], timeout=timeout_s)
        return self.is_held

    def release(self, *_: object) -> None:
        """Free the slot or leave the queue. Idempotent, and usable as a future's done callback."""
        self.is_overdue = None
        self._compartment.holders.discard(self)
        self._compartment.waiters.pop(self, None)
        self._compartment.grant_free_slots()

    def release_after(self, jobs: "list[asyncio.Future[Any]]") -> None:
        """Release once all jobs finish. A thread cannot be cancelled, so it keeps its slot even if nobody awaits it."""
        if all(job.done() for job in jobs):
            self.release()
        else:
            asyncio.gather(*jobs, return_exceptions=True).add_done_callback(self.release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Bulkhead:
    """Hands out slots per tool and nesting depth. State is separate for each event loop, so no lock is needed."""

    def __init__(self) -> None:
        self._compartments: WeakValueDictionary[Hashable, _Compartment] = WeakValueDictionary()

    def request(self, tool: Hashable, depth: int, *, has_priority: bool = False) -> ThreadSlot:
        """Take a slot if one is free, and otherwise join the queue."""
        key = id(asyncio.get_running_loop()), tool, depth
        compartment = self._compartments.get(key)
        if compartment is None:
            compartment = self._compartments[key] = _Compartment()
        slot = ThreadSlot(compartment)
        compartment.waiters[slot] = None
        if has_priority:
            compartment.waiters.move_to_end(slot, last=False)
        compartment.grant_free_slots()
        return slot
