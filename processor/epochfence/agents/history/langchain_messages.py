"""Read the messages of a LangGraph state, and define the keys that epochfence adds to their `response_metadata`.

The keys are saved in checkpoints, so their values must not change.
"""

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import uuid4

from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import BaseMessage, ToolMessage, convert_to_messages


FENCED_RESULT = "epochfence_answered"
"""Set on a ToolMessage that passed through `FenceMiddleware`, unlike one that the application wrote itself."""

NO_FENCED_CALL = "epochfence_no_fenced_call"
"""Also set if the tool called no `@fenced` function, for example because it asked for approval and was denied."""

REPLAY_KEY = "epochfence_restored"
"""Set on a *replay message*: a generated AIMessage that repeats tool calls whose results were lost in a crash.

The value maps each tool_call_id to a dict with the four keys below.
"""
NOTICE_TEXT = "note"  # a sentence that describes the call to the model
HAS_ORIGINAL_CALL = "in_place"  # the history still has the call, and lost only its result
HAS_OTHER_RESULT = "closed"  # the history has the call with a different result, such as "Stopped"
SUCCESSFUL_CALL_ID = "success"  # the call's id in epochfence's log, or None if the call failed


def get_messages(state: Any) -> Sequence[Any]:
    if isinstance(state, list):
        return state
    if isinstance(state, Mapping):
        return state.get("messages", ())
    return state.messages


def to_messages(messages: Sequence[Any]) -> list[BaseMessage]:
    if all(issubclass(cls, BaseMessage) for cls in set(map(type, messages))):
        return list(messages)
    return convert_to_messages(messages)


def add_invalid_call_results(state: Mapping[str, Any], request_messages: Sequence[BaseMessage]) -> Mapping[str, Any]:
    """Return the state with the error results for calls whose arguments were invalid JSON.

    `create_agent` has added these to the model request, but has not stored them yet.
    """
    stored = get_messages(state)
    if stored == request_messages:
        return state
    stored_result_ids = {message.tool_call_id for message in stored if isinstance(message, ToolMessage)}
    results = [message for message in request_messages if isinstance(message, ToolMessage)]
    unstored = {result.tool_call_id: result for result in results if result.tool_call_id not in stored_result_ids}
    if not unstored:
        return state
    messages = []
    for message in stored:
        messages.append(message)
        for call in getattr(message, "invalid_tool_calls", ()):
            if error_result := unstored.pop(call["id"], None):
                error_result.id = error_result.id or str(uuid4())
                messages.append(error_result)
    return {**state, "messages": messages}
