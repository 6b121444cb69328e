"""Gives up a call that is being rolled back, in whichever state it is.

An open call is cancelled. A finishing call may be fenced already, and still wait for its answer. The ledger of its
tries decides between this request and that answer: the call is rolled back, or it is kept and undone like any success.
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
    """Let no further try of the call begin, and let its undo begin. Returns its state: a success if that was first."""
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
    """The decision wakes all who wait for the call's answer, and it shows users that the call is not wanted."""
    now_ms = calls.connection.now_ms()
    cancel = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, Cause.CANCELLED, calls.source, now_ms)
    with CallHistory(calls.connection, state.call_id, with_reason=False) as history:
        return known(await history.ask(cancel, calls.answer_timeout_ms))


async def _wait_until_kept(calls: CallLog, call_id: str) -> Standing:
    """The ledger has kept the call. The OK that closes it follows from the same replica, or from the next one."""
    until_s = asyncio.get_running_loop().time() + calls.answer_timeout_ms / 1000
    async with aclosing(calls.states(call_id, until_s)) as states:
        async for state in states:
            if state is not None and is_over(state):
                return state
    raise ClusterError(f"call {call_id!r} has got a late answer, and no agent has closed it yet. Ask again")
