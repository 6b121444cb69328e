"""Identify a Google ADK tool call, so that a retry gets the stored result instead of executing the tool again."""

from typing import Any

from epochfence.agents.adapter import CallIdentity
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context


def build_identity(conversation: str, context: Context, name_and_args: tuple[str, dict[str, Any]]) -> CallIdentity:
    """Identify a call by its session and the model event that requested it.

    A tool that needs confirmation or auth returns and is invoked again, so each such interrupt starts a new call.
    """
    tool_call_id = context.function_call_id or "none"
    interrupt_count = 0
    for event in reversed(context.session.events):
        if tool_call_id in {*event.actions.requested_tool_confirmations, *event.actions.requested_auth_configs}:
            interrupt_count += 1
        if candidates := [(call.name, call.args) for call in event.get_function_calls() if call.id == tool_call_id]:
            ordinal = candidates.index(name_and_args) if name_and_args in candidates else 0  # ids may repeat
            message_id = f"{event.id} {interrupt_count}"
            return CallIdentity(conversation, message_id, tool_call_id, ordinal)
    # No stored event requested this call.
    return CallIdentity(conversation, context.invocation_id, tool_call_id)
