"""Moves the undelivered outcomes of a 0.4.0 daemon into the log, so that a client's retry still gets them."""

import asyncio
import json

from epochfence.calls import Calls
from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.deliveries import Delivery, DeliveryTracker
from epochfence.clients import Permit
from epochfence.compat.mcp_proxy.stored_state import UntoldCall, untold_calls_of_0_4
from epochfence.mcp_proxy.fence.core_terms import call_digest
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.state_directory import DaemonFiles


async def import_open_call(calls: Calls, deliveries: DeliveryTracker, call: Permit, read_body: ReadBody) -> None:
    """Mark a call that was running when its daemon died as undelivered."""
    opening = await calls.log.fetch_tool_call(call.call_id, call.incarnation)
    untold = UntoldCall.of_open_call(opening, read_body(opening.arguments), calls.log.now_ms())
    await deliveries.mark_pending(_delivery_of(untold, opening.tool))


async def import_untold_calls(calls: Calls, deliveries: DeliveryTracker, files: DaemonFiles, server: str) -> None:
    """Move 0.4.0's outcome files into the log, leaving those that belong to a different log."""
    for file, untold in untold_calls_of_0_4(files.shared):
        if files.folder == files.shared or await calls.log.fetch_state(untold.call_id) is not None:
            await deliveries.mark_pending(_delivery_of(untold, f"{server}/{untold.tool}"))
            file.unlink(missing_ok=True)


def _delivery_of(untold: UntoldCall, tool: str) -> Delivery:
    at_s = asyncio.get_running_loop().time() - untold.age_s
    digest = call_digest(untold.tool, untold.arguments)
    delivery = Delivery(untold.call_id, tool, at_s, digest, untold.environment, lasting=None)
    if untold.result is not None:
        delivery.set_outcome(EffectStatus.SUCCEEDED, json.dumps(untold.result).encode())
    return delivery
