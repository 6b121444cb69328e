"""Order the tool calls of this process that wait for a *resource*, a named lock shared by all processes.

The lock is safe without any queue, but all waiters would race whenever it becomes free. So local calls form a FIFO
queue, and the first of them takes a *ticket* in a cross-process queue in the log. A ticket costs log writes, so this
module also tracks which resources are contended. A call needs no ticket for a free, uncontended one.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.resource_queue import Ticket, is_foreign_ticket, watch_queue
from epochfence.clients.connections.interface import Watch
from epochfence.clients.planner_call import poll_decision
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError

QueueKey = tuple[str, str]
"""(name, scope) of a local queue. The scope is "" for a resource's main queue, the only one that takes tickets."""

_CACHE_SIZE = 10_000
_CONTENTION_WINDOW_S = 5.0
"""How long calls keep using the cross-process queue after contention was last seen."""


class ResourceWaiters:
    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._queues: dict[QueueKey, OrderedDict[asyncio.Event, None]] = {}
        self._waiter_id = new_id()[:12]
        self._contended_until_s: OrderedDict[str, float] = OrderedDict()
        self._queue_watches: dict[str, Watch] = {}
        """Subscriptions that reveal other processes' tickets for the resources that local calls wait for."""

    def join_queue(self, queue_key: QueueKey) -> asyncio.Event:
        """Join a local queue. Return an event that is set on reaching the front."""
        is_first = asyncio.Event()
        queue = self._queues.setdefault(queue_key, OrderedDict())
        if not queue:
            is_first.set()
        queue[is_first] = None
        return is_first

    def leave_queue(self, queue_key: QueueKey, is_first: asyncio.Event) -> None:
        queue = self._queues[queue_key]
        del queue[is_first]
        if queue:
            next(iter(queue)).set()
            return
        del self._queues[queue_key]
        name, scope = queue_key
        if not scope and name in self._queue_watches:
            self.poll_contention(name)  # drain the subscription before closing it
            self._queue_watches.pop(name).__exit__(None, None, None)

    def record_contention(self, name: str) -> None:
        self._contended_until_s[name] = asyncio.get_running_loop().time() + _CONTENTION_WINDOW_S
        self._contended_until_s.move_to_end(name)
        if len(self._contended_until_s) > _CACHE_SIZE:
            self._contended_until_s.popitem(last=False)

    def poll_contention(self, name: str) -> bool:
        """Poll for other processes' tickets, and return whether there is contention. Only the first waiter may call."""
        if name not in self._queue_watches:
            self._queue_watches[name] = watch_queue(self._call_log, name).__enter__()
        # Contention is only a hint. If the log has failed, the next request to it raises the error.
        with suppress(EpochfenceError):
            while (committed := poll_decision(self._queue_watches[name])) is not None:
                if is_foreign_ticket(committed, self._waiter_id):
                    self.record_contention(name)
        return asyncio.get_running_loop().time() < self._contended_until_s.get(name, -math.inf)

    def create_ticket(self, name: str, is_running: Callable[[str], bool]) -> Ticket:
        return Ticket(self._call_log, name, self._waiter_id, is_running)
