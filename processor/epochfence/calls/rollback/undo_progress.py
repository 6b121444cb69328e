"""Follow an undo through the log, since it may be running in another process.

A rollback waits here before it moves on to the next call. A `Blocker` is the reason why an undo cannot succeed.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from epochfence.calls import undo_refusals
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled, to_call_ref
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.clients.outcomes import Cancelled, Escalated, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.events import ToolCall

PICKUP_TIMEOUT_S = 10.0
"""If no undo starts within this time, assume that no running process has the tool."""


async def wait_for_undo(
    call_log: CallLog, states: AsyncGenerator[CallState | None, None], call: ToolCall
) -> Blocker | None:
    """Follow an undo's `states`. Return its blocker, or None once it succeeds or `states` times out.

    Escalation to an operator does not end the wait by itself, since an undo that merely fails may yet succeed.
    """
    async with aclosing(states):
        async for state in states:
            if state is None:
                return Blocker(NotUndoneReason.EXPIRED)
            if isinstance(state, Cancelled) or has_no_effect(state):
                return None
            if isinstance(state, Kept):
                return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
            has_late_effect = getattr(state, "unsettled", False)
            if isinstance(state, Escalated) or has_late_effect:
                if (refusal := await undo_refusals.fetch_reason(call_log, state)) is not None:
                    return Blocker(NotUndoneReason.REFUSED, refusal)
                if has_no_undo(call):
                    return Blocker(NotUndoneReason.NO_UNDO)
    return None


async def wait_for_pickup(call_log: CallLog, undo_state: CallState, timeout_s: float) -> bool:
    """Wait up to `timeout_s` for the undo to finish. Return whether some process has at least started it."""
    if isinstance(undo_state, Cancelled) or is_settled(undo_state):  # settled: no work is left
        return True
    until_s = asyncio.get_running_loop().time() + timeout_s
    async with aclosing(call_log.watch_states(undo_state.call_id, until_s)) as states:
        async for state in states:
            if is_settled(state):
                return True
    return await fetch_undo_lease(call_log, undo_state) is not None


async def fetch_undo_lease(call_log: CallLog, undo_state: OpenedState) -> ledgers.UndoLeaseEntry | None:
    """Return the lease that a process takes when it starts the undo, or None if none has started it."""
    return await call_log.ledger(ledgers.undo_leases(to_call_ref(undo_state))).fetch_newest_entry()
