"""Keeps the status of a `Delivery` (a tool call whose outcome must reach an MCP client) in step with the event log.

The call may be running on another replica of the proxy, so only the log knows its status:

    SUCCEEDED   the log accepted the tool's result
    FAILED      the call had no effect, or was rolled back
    UNKNOWN     the call is overdue, has expired from the log, or its rollback is incomplete
    RUNNING     otherwise

A delivery is *pending* while no client has its current outcome. If a client was told UNKNOWN and the call then
succeeds, it becomes pending again, so that the client gets a correction.
"""

import asyncio
from collections.abc import Callable, Container
from contextlib import aclosing
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled
from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.delivery import DELIVERY_RETENTION_S, Delivery
from epochfence.calls.finishing.success_window import fetch_time_to_succeed_ms
from epochfence.clients.cluster_retries import retry
from epochfence.clients.outcomes import Cancelled, Committed, Failed


class OutcomeWatcher:
    call_log: CallLog  # set by the owner each time it connects

    def __init__(self, pending_call_ids: Container[str], mark_pending: Callable[[Delivery], object]) -> None:
        self._pending_call_ids = pending_call_ids
        self._mark_pending = mark_pending
        self.tasks: dict[Delivery, asyncio.Task[None]] = {}

    async def read_outcome(self, delivery: Delivery) -> None:
        await self._update_status(delivery, await self.call_log.fetch_state(delivery.call_id))

    def watch(self, delivery: Delivery) -> None:
        """Watch the call in the background until its outcome is known."""
        if delivery not in self.tasks and delivery.status in (EffectStatus.RUNNING, EffectStatus.UNKNOWN):
            self.tasks[delivery] = asyncio.create_task(retry(partial(self._watch, delivery)))
            self.tasks[delivery].add_done_callback(lambda _: self.tasks.pop(delivery))

    async def _watch(self, delivery: Delivery) -> None:
        while delivery.age_s < DELIVERY_RETENTION_S - 1:
            overdue_in_s = await self._update_status(delivery, await self.call_log.fetch_state(delivery.call_id))
            expires_s = delivery.requested_at_s + DELIVERY_RETENTION_S
            until_s = expires_s if overdue_in_s is None else asyncio.get_running_loop().time() + overdue_in_s
            async with aclosing(self.call_log.watch_states(delivery.call_id, until_s)) as states:
                async for state in states:
                    await self._update_status(delivery, state)
                    if is_settled(state):  # neither the tool nor an undo has work left
                        return

    async def _update_status(self, delivery: Delivery, state: CallState | None) -> float | None:
        """Derive the status from the call's state. If it stays RUNNING, return the seconds until it is overdue."""
        if state is None or isinstance(state, Cancelled):  # no record, or cancelled before it opened
            self._handle_missing_call(delivery)
            return None
        tool_call = await self.call_log.fetch_tool_call(state.call_id, state.incarnation)
        delivery.arguments = tool_call.arguments
        _, undo = await self.call_log.fetch_with_undo(state)
        if undo is not None:  # the call succeeded, and its rollback was requested later
            is_undone = has_no_effect(undo)
            status = EffectStatus.FAILED if is_undone else EffectStatus.UNKNOWN
            delivery.set_outcome(status, b"it was rolled back")
        elif isinstance(state, Committed):  # the tool succeeded
            self.resolve(delivery, EffectStatus.SUCCEEDED, state.payload)
        elif has_no_effect(state):
            self.resolve(delivery, EffectStatus.FAILED, state.payload if isinstance(state, Failed) else None)
        elif delivery.status is EffectStatus.RUNNING:
            return await self._time_out_if_overdue(delivery, state, tool_call.occurred_at_ms)
        return None

    def _handle_missing_call(self, delivery: Delivery) -> None:
        """A pending call was in the log once, so it has expired from there. Any other counts as never started."""
        delivery.arguments = delivery.arguments or b""
        if delivery.status is EffectStatus.RUNNING:
            has_expired = delivery.call_id in self._pending_call_ids
            delivery.set_outcome(EffectStatus.UNKNOWN if has_expired else EffectStatus.FAILED)

    async def _time_out_if_overdue(self, delivery: Delivery, state: OpenedState, opened_at_ms: int) -> float | None:
        """Return the seconds that the call has left. If it has none, its replica may have died: set UNKNOWN."""
        remaining_ms = await fetch_time_to_succeed_ms(self.call_log, state, opened_at_ms, delivery.timeout_ms)
        if remaining_ms > 0:
            return remaining_ms / 1000
        if delivery.status is EffectStatus.RUNNING:  # another task may have resolved it during the read
            delivery.set_outcome(EffectStatus.UNKNOWN)
        return None

    def resolve(self, delivery: Delivery, status: EffectStatus, payload: bytes | None) -> None:
        """Set the outcome. If this replica already reported a different one, the call becomes pending again."""
        needs_correction = delivery.status not in (EffectStatus.RUNNING, status) and delivery.was_reported_here
        delivery.set_outcome(status, payload or delivery.payload)
        if needs_correction:
            self._mark_pending(delivery)
