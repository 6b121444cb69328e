"""Follows a call of the MCP proxy in the log, so that its outcome can be given to a client that comes back.

A client disconnects during `charge_card`, which may be running on another replica. The call is *undelivered* until a
client has its outcome. Meanwhile `OutcomeWatcher` keeps its `TrackedOutcome` current.
"""

import asyncio
from collections.abc import Callable, Container
from contextlib import aclosing
from functools import partial

from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.attempt_state import LEASE_MARGIN_MS, has_ended_without_result, lease_end_ms
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled, to_call_ref
from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Failed, Permit
from epochfence.clients.round_trip import retry
from epochfence.mcp_proxy.deliveries.tracked_outcome import DELIVERY_RETENTION_S, TrackedOutcome


class OutcomeWatcher:
    """Keeps each call's status in step with the log.

        SUCCEEDED   the log accepted the tool's result
        FAILED      the call had no effect, or was rolled back
        UNKNOWN     the call is overdue, has expired from the log, or its rollback is incomplete
        RUNNING     otherwise

    If a client was told UNKNOWN and the call then succeeds, it is undelivered again until the client is corrected.
    """

    def __init__(
        self,
        get_call_log: Callable[[], CallLog],
        undelivered_call_ids: Container[str],
        mark_undelivered: Callable[[TrackedOutcome], object],
    ) -> None:
        self._get_call_log = get_call_log  # the log changes with each reconnection
        self._undelivered_call_ids = undelivered_call_ids
        self._mark_undelivered = mark_undelivered
        self.tasks: dict[TrackedOutcome, asyncio.Task[None]] = {}

    async def read_outcome(self, call: TrackedOutcome) -> None:
        await self._update_status(call, await self._get_call_log().fetch_state(call.call_id))

    def watch(self, call: TrackedOutcome) -> None:
        """Watch the call in the background until its outcome is known."""
        if call not in self.tasks and call.status in (EffectStatus.RUNNING, EffectStatus.UNKNOWN):
            self.tasks[call] = asyncio.create_task(retry(partial(self._watch, call)))
            self.tasks[call].add_done_callback(lambda _: self.tasks.pop(call))

    async def _watch(self, call: TrackedOutcome) -> None:
        while call.age_s < DELIVERY_RETENTION_S - 1:
            overdue_in_s = await self._update_status(call, await self._get_call_log().fetch_state(call.call_id))
            expires_s = call.requested_at_s + DELIVERY_RETENTION_S
            until_s = expires_s if overdue_in_s is None else asyncio.get_running_loop().time() + overdue_in_s
            async with aclosing(self._get_call_log().watch_states(call.call_id, until_s)) as states:
                async for state in states:
                    await self._update_status(call, state)
                    if is_settled(state):  # neither the tool nor an undo has work left
                        return

    async def _update_status(self, call: TrackedOutcome, state: CallState | None) -> float | None:
        """Derive the status from the call's state. If it stays RUNNING, return the seconds until it is overdue."""
        if state is None or isinstance(state, Cancelled):  # no record, or cancelled before it opened
            self._resolve_unopened(call)
            return None
        call_log = self._get_call_log()
        tool_call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
        call.mark_logged(call.call_id, tool_call.arguments)
        _, undo = await call_log.fetch_with_undo(state)
        if undo is not None:  # the call succeeded, and its rollback was requested later
            is_undone = has_no_effect(undo)  # an undo's state describes the original call's effect
            status = EffectStatus.FAILED if is_undone else EffectStatus.UNKNOWN
            call.set_outcome(status, b"it was rolled back")
        elif isinstance(state, Committed):  # the tool succeeded
            self.resolve(call, EffectStatus.SUCCEEDED, state.payload)
        elif has_no_effect(state):
            self.resolve(call, EffectStatus.FAILED, state.payload if isinstance(state, Failed) else None)
        elif call.status is EffectStatus.RUNNING:
            return await self._time_out_if_overdue(call, state, tool_call.occurred_at_ms)
        return None

    def _resolve_unopened(self, call: TrackedOutcome) -> None:
        """An undelivered call was in the log once, so it has expired. Any other counts as never started."""
        call.mark_logged(call.call_id, call.arguments)  # there is nothing more to read
        if call.status is EffectStatus.RUNNING:
            has_expired = call.call_id in self._undelivered_call_ids
            call.set_outcome(EffectStatus.UNKNOWN if has_expired else EffectStatus.FAILED)

    async def _time_out_if_overdue(self, call: TrackedOutcome, state: OpenedState, opened_at_ms: int) -> float | None:
        """Return the seconds that the call has left. If it has none, set UNKNOWN.

        A replica's death does not show in the state of its calls. So a result is expected only until the attempt's
        lease has ended, and no request can take effect any more.
        """
        initial = initial_attempts(opened_at_ms, call.timeout_ms)
        attempts, _ = await AttemptLedger(self._get_call_log(), to_call_ref(state), initial).read()
        result_due_ms = max(lease_end_ms(attempts), attempts.lands_until_ms + LEASE_MARGIN_MS)
        remaining_ms = result_due_ms - self._get_call_log().now_ms()
        may_succeed = isinstance(state, Permit | Compensating) and not has_ended_without_result(attempts)
        if may_succeed and remaining_ms > 0:
            return remaining_ms / 1000
        if call.status is EffectStatus.RUNNING:  # another task may have resolved it during the read
            call.set_outcome(EffectStatus.UNKNOWN)
        return None

    def resolve(self, call: TrackedOutcome, status: EffectStatus, payload: bytes | None) -> None:
        """Set the outcome. If this replica already reported a different one, the call becomes undelivered again."""
        needs_correction = call.status not in (EffectStatus.RUNNING, status) and call.was_reported_here
        call.set_outcome(status, payload or call.payload)
        if needs_correction:
            self._mark_undelivered(call)
