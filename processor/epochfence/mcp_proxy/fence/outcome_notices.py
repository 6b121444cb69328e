"""Tells the model what became of calls that its client stopped waiting for.

`send_email` times out, but the email goes out. MCP cannot push that to the model, so the proxy appends a *notice* to
the client's next tool result. A `Delivery` holds such a call's outcome, and is *pending* until the client has it.
"""

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.delivery import Delivery
from epochfence.mcp_proxy.fence import model_messages, result_notices
from epochfence.mcp_proxy.fence.fence_state import FenceState
from epochfence.mcp_proxy.fence.fenced_call import ReadBody
from epochfence.mcp_proxy.fence.runtime_mapping import strip_server_name
from epochfence.mcp_proxy.transport.messages import parse_message, to_line
from epochfence.mcp_proxy.transport.session import Session

_MAX_NOTICES_PER_RESPONSE = 5


def add_notices(state: FenceState, session: Session, request_id: object, line: bytes) -> bytes:
    """Return a tool's response line with notices about the pending calls that have finished."""
    pending = state.deliveries.pending.values()
    if not pending or not session.has_client or not session.presence.is_reading(request_id):
        return line
    due_deliveries = [other for other in pending if state.recipients.needs_notice(session, other)]
    response = parse_message(line) if due_deliveries else None
    if response is None or not result_notices.can_append_notices(response):
        return line
    notices = []
    for delivery in due_deliveries[:_MAX_NOTICES_PER_RESPONSE]:
        arguments = state.read_body(delivery.arguments).get("arguments")
        outcome = describe_outcome(delivery, session, state.read_body)
        notices.append(model_messages.format_outcome_notice(strip_server_name(delivery.tool), arguments, outcome))
        state.recipients.record_sent(delivery, session, request_id, as_notice=True)
    return to_line(result_notices.append_notices(response, notices))


def describe_outcome(delivery: Delivery, session: Session, read_body: ReadBody) -> str:
    if delivery.status is EffectStatus.SUCCEEDED:
        return model_messages.format_success_outcome(read_body(delivery.payload))
    if delivery.status is EffectStatus.FAILED:
        return model_messages.format_failure_outcome(delivery.payload)
    if delivery.status is EffectStatus.RUNNING:
        return model_messages.RUNNING_OUTCOME
    listed_tool = session.tools.get(strip_server_name(delivery.tool))
    is_idempotent = listed_tool is not None and listed_tool.is_idempotent
    return model_messages.format_in_doubt_outcome(is_idempotent=is_idempotent)
