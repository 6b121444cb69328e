"""Takes over what an earlier daemon has left: its open calls, and the state files of earlier releases."""

import asyncio
import json
from functools import partial

from epochfence.calls import Calls
from epochfence.calls.finishing.client_retries import Fate
from epochfence.calls.finishing.deliveries import Deliveries, Delivery
from epochfence.calls.finishing.remote_attempt import end_dead_try
from epochfence.clients import Permit
from epochfence.clients.cluster_retries import retry
from epochfence.compat.mcp_state import ReleasedNotes, UntoldCall, untold_calls_of_0_4
from epochfence.mcp_proxy.fence.core_terms import call_digest
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.state_directory import DaemonFiles


async def end_lost_calls(calls: Calls, deliveries: Deliveries, notes: ReleasedNotes, read_body: ReadBody) -> None:
    """Give up the calls that a killed daemon has left open. Their answers are lost, and their clients are told."""
    lost = {call.call_id: call for call in calls.unfinished if call.runner == calls.log.source and not call.given_up_ms}
    for call_id in {*lost, *notes.not_over} - calls.unfinished.runs.keys():
        state = await retry(partial(calls.log.state, call_id))
        if not isinstance(state, Permit):
            continue
        call = lost.get(call_id)
        if call is not None and call.finishes:
            await deliveries.adopt(call_id)
            await end_dead_try(calls.log, call.tool, state)
        elif call is not None and call.tool.finishes and call.tool.undo is None:  # 0.4.0 has opened it
            opening = await calls.log.tool_call(call_id, state.incarnation)
            untold = UntoldCall.of_open_call(opening, read_body(opening.arguments), calls.log.now_ms())
            await deliveries.mark_pending(_delivery_of(untold, opening.tool))
        await calls.log.planner.give_up(state)


async def import_untold_calls(calls: Calls, deliveries: Deliveries, files: DaemonFiles, server: str) -> None:
    """Move the undelivered outcomes that 0.4.0 has kept in files into the log. Those of another log stay."""
    for file, untold in untold_calls_of_0_4(files.shared):
        if files.folder == files.shared or await calls.log.state(untold.call_id) is not None:
            await deliveries.mark_pending(_delivery_of(untold, f"{server}/{untold.tool}"))
            file.unlink(missing_ok=True)


def _delivery_of(untold: UntoldCall, tool: str) -> Delivery:
    at_s = asyncio.get_running_loop().time() - untold.age_s
    digest = call_digest(untold.tool, untold.arguments)
    delivery = Delivery(untold.call_id, tool, at_s, digest, untold.environment, lasting=None)
    if untold.result is not None:
        delivery.end(Fate.SUCCEEDED, json.dumps(untold.result).encode())
    return delivery
