"""Wait until the earlier calls that conflict with a request have *settled*: neither tool nor undo has work left.

If `book(12)` times out and the model repeats it at once, the first call's undo could cancel the second booking. The two
are duplicates: they have the same *target*, by default the tool and its arguments. So the second must wait.

A request may instead declare its conflicts: `resources` are named locks in the log, and `alone_on` are targets
on which no other call may be unfinished.
"""

import asyncio
from contextlib import aclosing

from epochfence.calls import undo_refusals
from epochfence.calls.call_states import is_settled
from epochfence.calls.request import Request, Services
from epochfence.calls.resource_wait import NO_WAIT, ResourceWait
from epochfence.calls.resources import BusyError, FreeResource
from epochfence.calls.targets import compute_target, hash_target
from epochfence.clients.outcomes import Escalated
from epochfence.protocol.conventions.ledgers import to_label
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL


class ConflictWait:
    def __init__(self, services: Services, request: Request) -> None:
        self._call_log = services.call_log
        self._open_calls = services.open_calls
        self._request = request
        self._catch_up_with_log = services.wait_until_current
        self._resource_wait = ResourceWait(
            services.resources, request.resources, request.outer, self._open_calls.is_in_flight, services.spawn
        )
        self.has_waited_for_undo = False
        self.resources_to_lock: list[FreeResource] = []
        """The request's resources, as of when `wait_until_clear` found them all free."""

    async def wait_until_clear(self, call_id: str, deadline_s: float | None) -> bool:
        """Return True once nothing conflicts. Raise BusyError at the deadline, or with NO_WAIT return False at once."""
        request = self._request
        if not request.alone_on and not request.resources:
            return await self._wait_for_duplicates(call_id, deadline_s)
        if request.alone_on and not await self._wait_for_exclusive_targets(call_id, deadline_s):
            return False
        free_resources = await self._resource_wait.wait_for_all(call_id, deadline_s)
        if free_resources is None:
            return False
        self.resources_to_lock = free_resources
        return True

    def leave_queues(self) -> None:
        self._resource_wait.leave_queues()

    async def _wait_for_duplicates(self, call_id: str, deadline_s: float | None) -> bool:
        while (blocker_id := await self._find_blocking_duplicate(call_id)) is not None:
            if deadline_s is NO_WAIT:
                return False
            await self._wait_until_settled(blocker_id, deadline_s)
        return True

    async def _wait_for_exclusive_targets(self, call_id: str, deadline_s: float | None) -> bool:
        """Wait until no other unfinished call has one of the targets, of which the first is this call's own."""
        targets = [hash_target(self._request.tool, value) for value in self._request.alone_on]
        # `open_calls` cannot show requests that have not opened yet, so those in this process queue up per target.
        namespace, digest = targets[0]
        queue_key = digest.hex(), namespace
        if not await self._resource_wait.join(queue_key, deadline_s):
            return False
        while True:
            await self._catch_up_with_log()
            unfinished_ids = [
                other_id for target in targets for other_id in self._open_calls.targets.find_calls(target)
            ]
            blocker_ids = [other_id for other_id in unfinished_ids if other_id != call_id]
            if not blocker_ids:
                return True
            if deadline_s is NO_WAIT:
                return False
            await self._wait_until_settled(blocker_ids[0], deadline_s)

    async def _find_blocking_duplicate(self, call_id: str) -> str | None:
        target = compute_target(self._request.tool, self._request.arguments, self._request.target)
        if target is not None or self._request.tool.finishes:  # an earlier call may be undone or retried
            await self._catch_up_with_log()
        for other_id in self._open_calls.targets.find_calls(target):
            if other_id != call_id and await self._may_be_undone(other_id):
                return other_id
        return None

    async def _may_be_undone(self, call_id: str) -> bool:
        """Whether a duplicate is aborted, or may soon be because its process has died."""
        call = self._open_calls.calls.get(call_id)
        # None means that the call has ended in the log while its tool still runs here. Its result triggers a new undo.
        if call is None or call.aborted_at_ms is not None:
            return True
        execution = self._open_calls.executions.get(call_id)
        if execution is not None:  # it runs in this process
            return execution.is_aborted
        if self._call_log.now_ms() >= (call.opened_at_ms or 0) + call.timeout_ms:
            return True
        # If the conversation has moved here while its call is open elsewhere, that process may have crashed.
        tool_call = await self._call_log.fetch_tool_call(call_id, call.token.incarnation)
        conversation = self._request.conversation
        return conversation is not None and tool_call.labels.get(CONVERSATION_LABEL) == to_label(conversation)

    async def _wait_until_settled(self, call_id: str, deadline_s: float) -> None:
        execution = self._open_calls.executions.get(call_id)
        if execution is not None and execution.task is not None and execution.is_running:
            await asyncio.wait([execution.task], timeout=max(deadline_s - asyncio.get_running_loop().time(), 0))
        await self._wait_until_settled_in_log(call_id, deadline_s)
        self._open_calls.targets.discard(call_id)  # so that it is not found again
        self.has_waited_for_undo = True

    async def _wait_until_settled_in_log(self, call_id: str, deadline_s: float) -> None:
        async with aclosing(self._call_log.watch_states(call_id, deadline_s)) as states_until_deadline:
            async for state in states_until_deadline:
                if is_settled(state):
                    return
                if isinstance(state, Escalated) and await undo_refusals.fetch_reason(self._call_log, state):
                    return  # a refused undo is not retried, so there is nothing more to wait for
            if call_id in self._open_calls.calls:
                raise BusyError(call_id)
