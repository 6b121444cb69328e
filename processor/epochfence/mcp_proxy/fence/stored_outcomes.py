"""Moves the undelivered outcomes of a 0.4.0 daemon into the log, so that a client's retry still gets them."""

import asyncio
import json

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.calls.runtime import Calls
from epochfence.clients.outcomes import Permit
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.fence.runtime_mapping import hash_call
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.stored_state import UndeliveredCall, read_undelivered_calls


async def import_open_call(runtime: Calls, deliveries: DeliveryTracker, call: Permit, read_body: ReadBody) -> None:
    """Mark a call that was running when its daemon died as undelivered."""
    event = await runtime.log.fetch_tool_call(call.call_id, call.incarnation)
    undelivered = UndeliveredCall.from_open_call(event, read_body(event.arguments), runtime.log.now_ms())
    await deliveries.mark_undelivered(_to_delivery(undelivered, event.tool))


async def import_undelivered_calls(
    runtime: Calls, deliveries: DeliveryTracker, files: DaemonFiles, server: str
) -> None:
    """Move 0.4.0's outcome files into the log, leaving those that belong to a different log."""
    for file, undelivered in read_undelivered_calls(files.shared_directory):
        if files.directory == files.shared_directory or await runtime.log.fetch_state(undelivered.call_id) is not None:
            await deliveries.mark_undelivered(_to_delivery(undelivered, f"{server}/{undelivered.tool}"))
            file.unlink(missing_ok=True)


def _to_delivery(undelivered: UndeliveredCall, tool: str) -> TrackedOutcome:
    requested_at_s = asyncio.get_running_loop().time() - undelivered.age_s
    digest = hash_call(undelivered.tool, undelivered.arguments)
    delivery = TrackedOutcome(
        undelivered.call_id, tool, requested_at_s, digest, undelivered.environment, identity_digest=None
    )
    if undelivered.result is not None:
        delivery.set_outcome(EffectStatus.SUCCEEDED, json.dumps(undelivered.result).encode())
    return delivery
