"""Build the LangChain messages for what the log of tool calls has and a chat lacks, say after a crash.

If the chat has the call `book(seat=12)` without its result, the result is added in place. If it lacks the call too,
both are added. There may also be a note for the model, such as "order_meal() was undone".

Real results are replayed through the graph beforehand, so that other middleware can redact them. For the calls that
remain to be added here, the real result is left out.
"""

from epochfence.agents.frameworks.langchain.langgraph_streams import hide_from_message_stream
from epochfence.agents.frameworks.langchain.messages import PASSED_MIDDLEWARE_KEY, WrappedMessage, wrap_messages
from epochfence.agents.frameworks.langchain.replay import build_replay_message, group_by_turn
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig


def build_missing_messages(
    messages: list[WrappedMessage], additions: Restored, config: RunnableConfig
) -> list[WrappedMessage]:
    """Return the messages to append to `messages`.

    Providers require a result for every tool call, so a call for which the log has none gets a placeholder.
    """
    recovered_results = {call.tool_call_id: call for call in additions.in_place}
    added: list[BaseMessage] = []
    for tool_call in reversed(ordering.find_unanswered_calls(messages)):
        if (call := recovered_results.pop(tool_call.tool_call_id, None)) is not None:
            added.append(_build_result(call, additions))
        else:
            text = additions.placeholder_for(tool_call.tool_call_id)
            added.append(_build_tool_message(tool_call.name, tool_call.tool_call_id, text, is_error=True))
    # Some providers reject a user message right after a tool result, so a filler reply must separate the two.
    if ordering.needs_filler([*messages, *wrap_messages(added)]):
        added.append(AIMessage(rules.FILLER_REPLY))
    if additions.note:
        added.append(HumanMessage(additions.note))
    for calls in group_by_turn(additions.calls):
        added.append(build_replay_message(calls))  # an AIMessage that requests the calls
        added += [_build_result(call, additions) for call in calls]
    return wrap_messages([hide_from_message_stream(message, config) for message in added])


def _build_result(call: MissedCall, additions: Restored) -> ToolMessage:
    """Return the call's error, or else a text which says that it was done."""
    if call.error is not None:
        return _build_tool_message(call.name, call.tool_call_id, str(call.error), is_error=True)
    return _build_tool_message(call.name, call.tool_call_id, additions.left_out(call), is_error=False)


def _build_tool_message(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    metadata = {PASSED_MIDDLEWARE_KEY: True}  # spares it a later check against the log
    return ToolMessage(text, name=name, tool_call_id=tool_call_id, status=status, response_metadata=metadata)
