"""Recovers, at startup, the calls that a killed daemon left open in the log."""

from functools import partial

from epochfence.calls.finishing.remote_attempt import release_dead_attempt
from epochfence.calls.runtime import Calls
from epochfence.clients.outcomes import Permit
from epochfence.clients.round_trip import retry
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.fence.stored_outcomes import import_open_call
from epochfence.mcp_proxy.stored_state import LegacyCallJournal


async def abort_lost_calls(
    runtime: Calls, deliveries: DeliveryTracker, legacy_journal: LegacyCallJournal, read_body: ReadBody
) -> None:
    """Abort calls whose responses were lost with the previous daemon.

    Calls with `in_doubt = "finish"` are also added to `deliveries`, so that their clients are notified.
    """
    # A restarted daemon keeps its name, so its predecessor's calls appear as its own.
    own_calls = (call for call in runtime.unfinished if call.runner == runtime.log.source)
    lost_by_id = {call.call_id: call for call in own_calls if not call.aborted_at_ms}
    for call_id in {*lost_by_id, *legacy_journal.unfinished} - runtime.unfinished.executions.keys():
        state = await retry(partial(runtime.log.fetch_state, call_id))
        if not isinstance(state, Permit):
            continue
        call = lost_by_id.get(call_id)
        if call is not None and call.recovers_forward:
            await deliveries.adopt(call_id)
            await release_dead_attempt(runtime.log, call.tool, state)
        elif call is not None and call.tool.finishes and call.tool.undo is None:  # opened by release 0.4.0
            await import_open_call(runtime, deliveries, state, read_body)
        await runtime.log.planner.give_up(state)
