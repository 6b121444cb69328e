"""Give each kind of blocking work its own threads, so that none queues behind another.

`asyncio.to_thread` shares one pool, which has six threads on two cores. Six blocked tools would then stall journal
writes, and every other call would time out. So internal I/O has its own pools, and a `Bulkhead` limits each tool, so
that a stalled backend blocks only its own tool, and only its own tenant.
"""

import asyncio
import os
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, ParamSpec, Self, TypeVar
from weakref import WeakValueDictionary

from epochfence.errors import translate_thread_start_error
from epochfence.system.django_connections import close_old_connections
from epochfence.system.tasks import keep_in_empty_context
from epochfence.system.thread_pool import ThreadPool

Value = TypeVar("Value")
Params = ParamSpec("Params")

_MAX_THREADS = 256

NESTING_DEPTH = keep_in_empty_context(ContextVar[int]("epochfence_depth", default=0))
"""How many user functions, each running in one of these threads, enclose the current code."""


class ThreadRunner:
    """Runs functions in a thread pool for asyncio callers. The pool is recreated after a fork."""

    def __init__(self, name: str, max_threads: int = _MAX_THREADS) -> None:
        self._name = name
        self._max_threads = max_threads
        self._make_pool()
        os.register_at_fork(after_in_child=self._make_pool)

    def _make_pool(self) -> None:
        self.pool = ThreadPool(self._max_threads, self._name)

    def start(self, function: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Run the function with the current context variables. Raise ClusterError if no thread can be started."""
        with translate_thread_start_error():
            return asyncio.get_running_loop().run_in_executor(self.pool, copy_context().run, function)


class UserCodeRunner(ThreadRunner):
    """An unbounded runner for user functions, which must start as soon as the caller has checked that they may.

    To limit concurrency, acquire a `Bulkhead` slot before that check.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name, max_threads=sys.maxsize)

    def start(self, function: Callable[[], Value]) -> "asyncio.Future[Value]":
        """Start the function immediately, recycling Django connections around it as a web request would."""
        return super().start(partial(_run_user_code, function))


def _run_user_code(function: Callable[[], Value]) -> Value:
    NESTING_DEPTH.set(NESTING_DEPTH.get() + 1)
    close_old_connections()
    try:
        return function()
    finally:
        close_old_connections()


_client_threads = ThreadRunner("epochfence-client")  # internal I/O: journals, local databases and cluster requests
digest_threads = ThreadRunner("epochfence-digest", max_threads=4)  # each slow hash of a secret uses a core and 4 MiB
callback_threads = UserCodeRunner("epochfence-callback")  # undos, lookups, alerts and a `ToolLoop`'s unfenced functions


async def run_in_thread(function: Callable[Params, Value], *args: Params.args, **kwargs: Params.kwargs) -> Value:
    """Like `asyncio.to_thread`, but in the internal pool. Raise ClusterError if no thread can be started."""
    future = _client_threads.start(partial(function, *args, **kwargs))
    try:
        return await future
    finally:
        # A CancelledError's traceback holds this frame, and would keep the undelivered result alive.
        del future


def is_client_pool(executor: object) -> bool:
    """Return whether the executor is one of this module's three pools, which never run fenced tools."""
    return any(executor is runner.pool for runner in (_client_threads, digest_threads, callback_threads))


# Callers queue at a bulkhead rather than in the thread pool. That lets them check, after getting a slot, that the
# function should still run, and then start it immediately. Each nesting depth has separate slots, so a tool that waits
# for a nested call cannot deadlock.
#
# A tenant gets another slot only while it holds fewer than are free. So one whose calls hang takes half of the slots,
# the next a quarter, and a tenant that holds none gets any that is free. Waiting tenants take turns.
MAX_THREADS_PER_TOOL = 256


class _Compartment:
    def __init__(self, size: int) -> None:
        self._size = size
        self.holders: set[ThreadSlot] = set()
        self._held_by_tenant: Counter[str | None] = Counter()
        self._queues: OrderedDict[str | None, OrderedDict[ThreadSlot, None]] = OrderedDict()

    @property
    def free_count(self) -> int:
        return self._size - len(self.holders)

    def add(self, slot: "ThreadSlot", *, has_priority: bool) -> None:
        queue = self._queues.setdefault(slot.tenant, OrderedDict())
        queue[slot] = None
        if has_priority:
            queue.move_to_end(slot, last=False)
        self._grant_free_slots()

    def remove(self, slot: "ThreadSlot") -> None:
        if slot in self.holders:
            self.holders.remove(slot)
            self._held_by_tenant[slot.tenant] -= 1
            if not self._held_by_tenant[slot.tenant]:
                del self._held_by_tenant[slot.tenant]
            self._grant_free_slots()
        elif slot in self._queues.get(slot.tenant, ()):
            self._leave_queue(slot)

    def _leave_queue(self, slot: "ThreadSlot") -> None:
        queue = self._queues[slot.tenant]
        del queue[slot]
        if not queue:
            del self._queues[slot.tenant]

    def _grant_free_slots(self) -> None:
        while (slot := self._find_next()) is not None:
            self._queues.move_to_end(slot.tenant)
            self._leave_queue(slot)
            self.holders.add(slot)
            self._held_by_tenant[slot.tenant] += 1
            slot.granted.set_result(None)

    def _find_next(self) -> "ThreadSlot | None":
        if self.free_count > 0:
            for tenant, queue in self._queues.items():
                if tenant is None or self._held_by_tenant[tenant] < self.free_count:
                    return next(iter(queue))
        return None


class ThreadSlot:
    """A pending or granted permit to use one thread. As a context manager, it is released on exit."""

    def __init__(self, compartment: _Compartment, tenant: str | None) -> None:
        self._compartment = compartment
        self.tenant = tenant
        self.granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_overdue: Callable[[], bool] | None = None  # set by a holder whose function has a deadline

    @property
    def is_held(self) -> bool:
        return self in self._compartment.holders

    @property
    def are_all_holders_overdue(self) -> bool:
        """Judges the holders that this slot waits for: only its own tenant's, if other slots are free."""
        holders = self._compartment.holders
        if self._compartment.free_count > 0:
            holders = {slot for slot in holders if slot.tenant == self.tenant}
        return all(slot.is_overdue is not None and slot.is_overdue() for slot in holders)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the slot and return whether it is held. After a timeout, it stays in the queue."""
        if not self.granted.done():
            await asyncio.wait([self.granted], timeout=timeout_s)
        return self.is_held

    def release(self, *_: object) -> None:
        """Free the slot or leave the queue. Idempotent, and usable as a future's done callback."""
        self.is_overdue = None
        self._compartment.remove(self)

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
    """Hands out `size` slots per tool and nesting depth. Each event loop has its own, so no lock is needed."""

    def __init__(self, size: int | None = None) -> None:
        self._size = size
        self._compartments: WeakValueDictionary[Hashable, _Compartment] = WeakValueDictionary()

    def request(
        self, tool: Hashable, depth: int, *, tenant: str | None = None, has_priority: bool = False
    ) -> ThreadSlot:
        """Take a slot if one is free, and otherwise join the queue."""
        key = id(asyncio.get_running_loop()), tool, depth
        compartment = self._compartments.get(key)
        if compartment is None:
            compartment = self._compartments[key] = _Compartment(self._size or MAX_THREADS_PER_TOOL)
        slot = ThreadSlot(compartment, tenant)
        compartment.add(slot, has_priority=has_priority)
        return slot
