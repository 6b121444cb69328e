"""Limits the users' functions that run at once, for each tool apart. So a stalled backend holds up only its own tool.

The pools behind these slots have no queue. A function waits here, is checked, and then starts at once. Each depth of
nesting has slots of its own: a function waits only for deeper ones, so nested calls cannot deadlock.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Self
from weakref import WeakValueDictionary

THREADS_OF_A_TOOL = 256


class _Compartment:
    def __init__(self) -> None:
        self.holders: set[Slot] = set()
        self.waiters: OrderedDict[Slot, None] = OrderedDict()

    def grant_free_slots(self) -> None:
        while self.waiters and len(self.holders) < THREADS_OF_A_TOOL:
            slot, _ = self.waiters.popitem(last=False)
            self.holders.add(slot)
            slot.granted.set_result(None)


class Slot:
    """The right to one thread, or a place in the queue for it. The end of a `with` block releases it."""

    def __init__(self, compartment: _Compartment) -> None:
        self._compartment = compartment
        self.granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_overdue: Callable[[], bool] | None = None
        """Set by a holder whose function has a deadline."""

    @property
    def is_held(self) -> bool:
        """Whether it is granted, and not released."""
        return self in self._compartment.holders

    @property
    def is_behind_a_stall(self) -> bool:
        """Whether every function that holds a slot of this tool is past its deadline."""
        return all(slot.is_overdue is not None and slot.is_overdue() for slot in self._compartment.holders)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Returns whether the slot is held. After a timeout it keeps its place in the queue."""
        if not self.granted.done():
            await asyncio.wait([self.granted], timeout=timeout_s)
        return self.is_held

    def release(self, *_: object) -> None:
        """Free the slot, or leave the queue. It may be called twice, and as the callback of a future."""
        self.is_overdue = None
        self._compartment.holders.discard(self)
        self._compartment.waiters.pop(self, None)
        self._compartment.grant_free_slots()

    def release_after(self, jobs: "list[asyncio.Future[Any]]") -> None:
        """A thread cannot be cancelled. So it keeps its slot until it returns, also if nobody waits for it."""
        if all(job.done() for job in jobs):
            self.release()
        else:
            asyncio.gather(*jobs, return_exceptions=True).add_done_callback(self.release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Bulkhead:
    """The slots of all tools for one kind of function. Each event loop has its own, so no lock is needed."""

    def __init__(self) -> None:
        self._compartments: WeakValueDictionary[Hashable, _Compartment] = WeakValueDictionary()

    def request(self, tool: Hashable, depth: int, *, goes_first: bool = False) -> Slot:
        """Take a slot if one is free, and otherwise join the queue."""
        key = id(asyncio.get_running_loop()), tool, depth
        compartment = self._compartments.get(key)
        if compartment is None:
            compartment = self._compartments[key] = _Compartment()
        slot = Slot(compartment)
        compartment.waiters[slot] = None
        if goes_first:
            compartment.waiters.move_to_end(slot, last=False)
        compartment.grant_free_slots()
        return slot
