"""Wait until all *resources* (named cross-process locks) of one tool call are free.

The call first queues behind this process's other waiters. If a resource is held or contended, it then takes a *ticket*
in a queue shared by all processes. Finally it waits for the lock itself, but does not acquire it.

A nested call, one made by another call's tool, shares the locks of its parents. Deadlines use the event loop's clock.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import Any, Final

from epochfence.calls.resource_queue import Ticket
from epochfence.calls.resource_waiters import QueueKey
from epochfence.calls.resources import BusyError, FreeResource, Resources
from epochfence.calls.run_state import ToolExecution
from epochfence.system.asyncio_compat import timeout_at

NO_WAIT: Final = None
"""Pass as `deadline_s` for a non-blocking check."""


class ResourceWait:
    """One call's wait for its resources. Call `leave_queues` once it has locked them or ended."""

    def __init__(
        self,
        resources: Resources,
        names: Collection[str],
        parent: ToolExecution | None,
        is_running: Callable[[str], bool],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._is_running = is_running
        self._spawn = spawn
        self._tickets: dict[str, Ticket] = {}
        self._resources = resources
        self._waiters = resources.waiters
        self._names = sorted(names)
        ancestors = [] if parent is None else parent.chain
        self._ancestor_ids = {ancestor.call_id for ancestor in ancestors}
        # Nested calls get a separate queue. Queuing behind a call that waits for their parent would deadlock.
        self._holding_parent_id = next((ancestor.call_id for ancestor in ancestors if ancestor.resources), "")
        self._joined_queues: dict[QueueKey, asyncio.Event] = {}

    async def join(self, queue_key: QueueKey, deadline_s: float | None) -> bool:
        """Wait to reach the front of a local queue. Raise BusyError at the deadline.

        With NO_WAIT, return whether the call is at the front. It keeps its position either way.
        """
        if queue_key not in self._joined_queues:
            self._joined_queues[queue_key] = self._waiters.join_queue(queue_key)
        is_first = self._joined_queues[queue_key]
        if deadline_s is not NO_WAIT:
            try:
                async with timeout_at(deadline_s):
                    await is_first.wait()
            except TimeoutError:
                raise BusyError(earlier=None) from None
        return is_first.is_set()

    async def wait_for_all(self, call_id: str, deadline_s: float | None) -> list[FreeResource] | None:
        """Return the resources once all are free. Raise BusyError at the deadline, or return None with NO_WAIT."""
        for name in self._names:
            if not await self.join((name, self._holding_parent_id), deadline_s):
                return None
        resources_to_lock = []
        for name in self._names:
            if deadline_s is NO_WAIT:
                resource = await self._check_resource(name)
            else:
                resource = await self._wait_for_resource(name, call_id, deadline_s)
            if resource is None:
                return None
            resources_to_lock.append(resource)
        return resources_to_lock

    def _can_skip_ticket_queue(self, name: str) -> bool:
        """Whether the call must not queue behind others because a parent holds a lock, or has queued already."""
        return bool(self._holding_parent_id) or name in self._tickets

    async def _check_resource(self, name: str) -> FreeResource | None:
        """Return the resource if it is free and taking it would not jump the queue."""
        if not self._can_skip_ticket_queue(name) and self._waiters.poll_contention(name):
            return None
        return await self._resources.fetch_if_free(name, self._ancestor_ids)

    async def _wait_for_resource(self, name: str, call_id: str, deadline_s: float) -> FreeResource:
        wait_until_free = partial(self._resources.wait_until_free, name, self._ancestor_ids, deadline_s)
        if self._can_skip_ticket_queue(name):
            return await wait_until_free()
        if (resource := await self._check_resource(name)) is not None:
            return resource
        ticket = self._tickets[name] = self._waiters.create_ticket(name, self._is_running)
        await ticket.wait(call_id, wait_until_free, deadline_s)
        if ticket.has_waited:
            self._waiters.record_contention(name)
        return await wait_until_free()

    def leave_queues(self) -> None:
        while self._tickets:
            _, ticket = self._tickets.popitem()
            self._spawn(ticket.leave())
        while self._joined_queues:
            self._waiters.leave_queue(*self._joined_queues.popitem())
