"""Abort a call for a rollback or cancellation, whatever its state.

An open call (`Permit`) is simply cancelled. A finishing call (`in_doubt="finish"`) may have timed out and still be
waiting for a late result. The abort then races that result, and the first write to the call's attempt ledger wins. If
the result wins, the call is *kept*: it counts as a success and must be rolled back like one.
"""

import asyncio
from contextlib import aclosing

from epochfence.calls.call_log import CallLog, Opened, Standing, is_over, known, ref_of
from epochfence.calls.finishing.tries_ledger import TriesLedger
from epochfence.clients.call_state import CallHistory
from epochfence.clients.outcomes import Committed, Compensating, Failed, Permit
from epochfence.clients.round_trip import new_id
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.tries import FIRST_LEASE, Ending, Tries
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause


async def give_up(calls: CallLog, state: Opened, call: ToolCall) -> Standing:
    """Block further attempts and trigger the undo. Return the new state, which is a success if the result won."""
    if is_finishing(call.labels) and not isinstance(state, Committed | Failed) and not is_over(state):
        ledger = TriesLedger(calls, ref_of(state), Tries(runs_until_ms=FIRST_LEASE))
        was_in_doubt = (await ledger.read()).tries.ending is None
        tries = await ledger.end(Ending.TAKEN_BACK)
        if tries.ending is Ending.KEPT:
            return await _wait_until_kept(calls, call.call_id)
        if was_in_doubt and isinstance(state, Compensating) and state.epoch < call.max_epochs:
            return await _cancel_live_epoch(calls, state)
    if isinstance(state, Permit):
        return known(await calls.planner.cancel(call.call_id))
    return state


async def _cancel_live_epoch(calls: CallLog, state: Compensating) -> Standing:
    """Send a cancellation. Its decision wakes everyone waiting for the result, and shows users the abort."""
    now_ms = calls.connection.now_ms()
    cancel = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, Cause.CANCELLED, calls.source, now_ms)
    with CallHistory(calls.connection, state.call_id, with_reason=False) as history:
        return known(await history.ask(cancel, calls.answer_timeout_ms))


async def _wait_until_kept(calls: CallLog, call_id: str) -> Standing:
    """Wait for a replica to close a call that the attempt ledger has already marked as kept."""
    until_s = asyncio.get_running_loop().time() + calls.answer_timeout_ms / 1000
    async with aclosing(calls.states(call_id, until_s)) as states:
        async for state in states:
            if state is not None and is_over(state):
                return state
    raise ClusterError(f"call {call_id!r} has got a late answer, and no agent has closed it yet. Ask again")
