"""Build the LangChain messages for what epochfence's log has and a chat history still lacks, say after a crash.

A successful result normally returns through the graph's tool node, where other middleware can redact it. This module
builds the rest, just before the model request. `HistoryAdditions` says what is missing:

- `in_place`: the history has the tool call, but not its result.
- `calls`: the history has neither.
- `note`: a text for the model, for example that a booking has been undone.
"""

from epochfence.agents.history import ordering, rules
from epochfence.agents.history.langchain_messages import FENCED_RESULT
from epochfence.agents.history.langchain_replay import build_replay_message, group_by_turn
from epochfence.agents.history.langchain_wrapping import WrappedMessage, wrap_messages
from epochfence.agents.history.langgraph_streams import hide_from_message_stream
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.restoring import HistoryAdditions
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig


def build_missing_messages(
    messages: list[WrappedMessage], missing: HistoryAdditions, config: RunnableConfig
) -> list[WrappedMessage]:
    """Return the messages to append to `messages`.

    Providers require a result for every tool call, so a call for which the log has none gets a placeholder.
    """
    recovered_results = {call.tool_call_id: call for call in missing.in_place}
    added: list[BaseMessage] = []
    for tool_call in reversed(ordering.find_unanswered_calls(messages)):
        if (call := recovered_results.pop(tool_call.tool_call_id, None)) is not None:
            added.append(_build_result(call, missing))
        else:
            text = rules.get_placeholder_result()
            added.append(_build_tool_message(tool_call.name, tool_call.tool_call_id, text, is_error=True))
    # Some providers reject a user message right after a tool result, so a filler reply must bridge the two.
    if ordering.needs_bridge([*messages, *wrap_messages(added)]):
        added.append(AIMessage(rules.BRIDGE))
    if missing.note:
        added.append(HumanMessage(missing.note))
    for calls in group_by_turn(missing.calls):
        added.append(build_replay_message(calls))  # an AIMessage that requests the calls
        added += [_build_result(call, missing) for call in calls]
    return wrap_messages([hide_from_message_stream(message, config) for message in added])


def _build_result(call: MissedCall, missing: HistoryAdditions) -> ToolMessage:
    """Return the call's error, or else its description. The real result is withheld, as no middleware has seen it."""
    if call.error is not None:
        return _build_tool_message(call.name, call.tool_call_id, str(call.error), is_error=True)
    return _build_tool_message(call.name, call.tool_call_id, missing.left_out(call), is_error=False)


def _build_tool_message(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    metadata = {FENCED_RESULT: True}
    return ToolMessage(text, name=name, tool_call_id=tool_call_id, status=status, response_metadata=metadata)
