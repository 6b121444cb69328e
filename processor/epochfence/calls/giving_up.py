"""Gives up a call that is being taken back, in whichever state it is."""

from epochfence.calls.call_log import CallLog, Opened, Standing, known
from epochfence.clients.outcomes import Permit
from epochfence.protocol.events import ToolCall


async def give_up(calls: CallLog, state: Opened, call: ToolCall) -> Standing:
    """Cancel an open call. Returns its state, which is a success if the tool's answer was first."""
    if isinstance(state, Permit):
        return known(await calls.planner.cancel(call.call_id))
    return state
