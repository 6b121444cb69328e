"""Hold a request back until no earlier call conflicts with it and, for a synchronous tool, a thread is free.

The thread is reserved last, so that blocked requests cannot use up the pool. Usage:

    while not await admission.try_admit(call_id):
        ...  # stop if another replica has made this very call: reusing its result needs no admission
        if await admission.wait_to_admit(call_id, deadline_s):
            break
"""

import asyncio

from epochfence.calls.conflict_wait import ConflictWait
from epochfence.calls.request import Request, Services
from epochfence.calls.resource_wait import NO_WAIT
from epochfence.calls.resources import BusyError
from epochfence.logger import Logger
from epochfence.system.bulkhead import ThreadSlot

log = Logger()


class OverloadedError(BusyError):
    """None of the tool's threads became free in time. The call was not opened."""

    def __init__(self) -> None:
        super().__init__(earlier=None)
        self.args = ("it is overloaded, and all its threads are busy with earlier calls",)


class Admission:
    """Call `release` once the request's call has locked its resources or ended."""

    def __init__(self, services: Services, request: Request) -> None:
        self._services = services
        self._request = request
        self.conflicts = ConflictWait(services, request)
        self._slot: ThreadSlot | None = None
        self._has_slot_wait_failed = False

    async def try_admit(self, call_id: str) -> bool:
        """Return whether the call may open now."""
        if await self.conflicts.wait_until_clear(call_id, NO_WAIT) and self._request_slot():
            return True
        self.release_slot()
        return False

    async def wait_to_admit(self, call_id: str, deadline_s: float) -> bool:
        """Return True once the call may open, or False if the caller must loop. Raise BusyError at the deadline."""
        if self._has_slot_wait_failed:
            log.warning("a call was refused, because all threads of its tool are busy", tool=self._request.tool.name)
            raise OverloadedError
        if not await self.conflicts.wait_until_clear(call_id, deadline_s):
            self.release_slot()
            return False
        if self._request_slot():
            return True
        assert self._slot is not None
        self._has_slot_wait_failed = not await self._wait_for_slot(self._slot, deadline_s)
        # Loop either way. With a slot, new conflicts may have arisen during the wait. Without one, another replica may
        # have made the call meanwhile, which spares the request the OverloadedError above.
        return False

    def bypass(self) -> None:
        """Give up all reservations, for a call that opens but will not start its tool."""
        self.release()
        self.conflicts.resources_to_lock = []

    def release(self) -> None:
        self.conflicts.leave_queues()
        self.release_slot()

    def hand_over_slot(self) -> ThreadSlot | None:
        """Give the slot to the first attempt, which may outlive the request."""
        slot = self._slot
        self._slot = None
        return slot

    def release_slot(self) -> None:
        if (slot := self.hand_over_slot()) is not None:
            slot.release()

    def _request_slot(self) -> bool:
        """Queue for a thread. Return True if the request now has one, or needs none."""
        self._slot = self._slot or self._services.request_slot(self._request, is_retry=False)
        return self._slot is None or self._slot.is_held

    async def _wait_for_slot(self, slot: ThreadSlot, deadline_s: float) -> bool:
        """Return whether the slot was acquired. After each tool timeout, give up if all slot holders are overdue."""
        timeout_s = remaining_s = self._request.tool.timeout_ms / 1000
        while not await slot.wait(min(timeout_s, remaining_s)):
            remaining_s = deadline_s - asyncio.get_running_loop().time()
            if remaining_s <= 0 or slot.are_all_holders_overdue:
                return False
        return True
