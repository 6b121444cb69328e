"""The wait of a request for the earlier calls that must be over before its call opens.

- A call with resources waits for the calls that hold them: see `resources`.
- A call with `alone_on` waits for all unfinished calls with these targets.
- Any other call waits for an equal call that is given up, because the undo of that call could remove its effect. It
  also waits for an equal call of its conversation whose process may have died.

The last two look into this process's view of the log. So they first wait until that view is current.

A plain function also needs one of its tool's slots. A request waits for that last, and keeps its place at its resources
meanwhile. It holds no slot while it waits for a call, so a busy resource cannot use up the tool's slots.
"""

import asyncio
from contextlib import aclosing

from epochfence.calls.call_log import is_over
from epochfence.calls.open_calls import as_target, target_of
from epochfence.calls.request import Request, Services
from epochfence.calls.resources import BusyError, Free, ResourceWait
from epochfence.clients.outcomes import Escalated
from epochfence.logger import Log
from epochfence.protocol.conventions.ledgers import as_label
from epochfence.protocol.conventions.relations import CONVERSATION
from epochfence.system.bulkhead import Slot

log = Log()


class OverloadedError(BusyError):
    """No thread of the tool has come free in time. The waiting call was not opened."""

    def __init__(self) -> None:
        super().__init__(None)
        self.args = ("it is overloaded, and all its threads are busy with earlier calls",)


class EarlierCallWait:
    """The wait of one request. Call `leave` when its call has claimed its resources or has ended."""

    def __init__(self, services: Services, request: Request) -> None:
        self._services = services
        self._calls = services.calls
        self._unfinished = services.unfinished
        self._request = request
        self._until_current = services.until_current
        self._resource_wait = ResourceWait(
            services.resources, request.resources, request.outer, self._unfinished.is_in_flight, services.spawn
        )
        self.follows_an_undo = False
        """Whether an equal call was undone before this one."""
        self._slot: Slot | None = None
        self._is_overloaded = False

    def leave(self) -> None:
        """Let the next call of this process go on."""
        self._resource_wait.leave()
        self.free_slot()

    def hand_over_slot(self) -> Slot | None:
        """Give the slot to the first attempt, which may outlive the request."""
        slot = self._slot
        self._slot = None
        return slot

    def free_slot(self) -> None:
        """For a request that starts no tool now."""
        if (slot := self.hand_over_slot()) is not None:
            slot.release()

    async def admit(self, call_id: str, until_s: float | None) -> list[Free] | None:
        """Return the call's resources, once no call is in its way and it has a slot. Raises BusyError at `until_s`.

        If `until_s` is None, this does not wait, and returns None if it would have to. It also returns None after a
        wait for a slot, because all must be checked again: another replica may even have made the call meanwhile.
        """
        if self._is_overloaded and until_s is not None:
            log.warning("a call was refused, because all threads of its tool are busy", tool=self._request.tool.name)
            raise OverloadedError
        free = await self._wait_for_earlier_calls(call_id, until_s)
        if free is None:
            self.free_slot()
            return None
        self._slot = self._slot or self._services.request_slot(self._request, is_retry=False)
        if self._slot is None or self._slot.is_held:
            return free
        if until_s is None:
            self.free_slot()
        else:
            self._is_overloaded = not await self._wait_for_slot(self._slot, until_s)
        return None

    async def _wait_for_slot(self, slot: Slot, until_s: float) -> bool:
        """Wait for the tool's timeout, and on until `until_s` unless the backend has stalled."""
        timeout_s = left_s = self._request.tool.timeout_ms / 1000
        while not await slot.wait(min(timeout_s, left_s)):
            left_s = until_s - asyncio.get_running_loop().time()
            if left_s <= 0 or slot.is_behind_a_stall:
                return False
        return True

    async def _wait_for_earlier_calls(self, call_id: str, until_s: float | None) -> list[Free] | None:
        if self._request.alone_on and not await self._wait_until_alone(call_id, until_s):
            return None
        if self._request.resources or self._request.alone_on:
            return await self._resource_wait.take(call_id, until_s)
        while (earlier := await self._equal_call_in_the_way(call_id)) is not None:
            if until_s is None:
                return None
            await self._wait_for_last_undo(earlier, until_s)
        return []

    async def _wait_until_alone(self, call_id: str, until_s: float | None) -> bool:
        """Wait until no other unfinished call has a target of `alone_on`. Raises BusyError at `until_s`.

        If `until_s` is None, this does not wait, and returns False if there is such a call. The open calls of this
        process wait in a queue.
        """
        targets = [as_target(self._request.tool, named) for named in self._request.alone_on]
        scope, digest = targets[0]
        if not await self._resource_wait.join((digest.hex(), scope), until_s):
            return False
        while True:
            await self._until_current()
            unfinished = [other for target in targets for other in self._unfinished.with_target(target)]
            earlier = [other for other in unfinished if other != call_id]
            if not earlier:
                return True
            if until_s is None:
                return False
            await self._wait_for_last_undo(earlier[0], until_s)

    async def _equal_call_in_the_way(self, call_id: str) -> str | None:
        """The call_id of another call with the same target that this call must wait for, or None."""
        target = target_of(self._request.tool, self._request.arguments, self._request.target)
        if target is not None or self._request.tool.finishes:
            await self._until_current()
        for other in self._unfinished.with_target(target):
            if other != call_id and await self._is_in_the_way(other):
                return other
        return None

    async def _is_in_the_way(self, call_id: str) -> bool:
        """Whether an equal call must be over before this request opens.

        It must if it is given up or overdue. It must also if another process has it open in this conversation, because
        that process may have died.
        """
        call = self._unfinished.calls.get(call_id)
        if call is None or call.given_up_ms is not None:
            return True
        run = self._unfinished.runs.get(call_id)
        if run is not None:
            return run.is_given_up
        if self._calls.now_ms() >= (call.opened_ms or 0) + call.timeouts_ms[0]:
            return True
        opening = await self._calls.tool_call(call_id, call.token.incarnation)
        conversation = self._request.conversation
        return conversation is not None and opening.labels.get(CONVERSATION) == as_label(conversation)

    async def _wait_for_last_undo(self, call_id: str, until_s: float) -> None:
        """Wait until an equal call is over. A tool that still runs here will cause another undo."""
        run = self._unfinished.runs.get(call_id)
        if run is not None and run.task is not None and run.is_at_work:
            await asyncio.wait([run.task], timeout=max(until_s - asyncio.get_running_loop().time(), 0))
        async with aclosing(self._calls.states(call_id, until_s)) as states:
            async for state in states:
                if is_over(state) or (isinstance(state, Escalated) and await self._calls.refusal(state)):
                    break  # no undo follows one that was refused
            else:
                if call_id in self._unfinished.calls:
                    raise BusyError(call_id)
        self._unfinished.drop_target(call_id)
        self.follows_an_undo = True
