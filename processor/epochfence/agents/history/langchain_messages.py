"""Convert LangChain messages to and from the framework-independent `rules.Message`.

If a crash loses the result of `book`, `langchain_replay` adds a *replay message*: an AIMessage that requests the call
again, so that the tool returns its logged result. The model must see each call only once, so `wrap_messages` keeps:

- the replayed call and its result, if the history had lost both;
- only the result, if the history still has the original call (the result is restored *in place*);
- neither, if the replay was interrupted or denied.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, TypeAlias
from uuid import uuid4

from epochfence.agents.history import restored_ids, rules
from epochfence.agents.history.rules import Message, MessageKind, RequestedCall
from epochfence.agents.restoring import BOOKMARK
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages


WrappedMessage: TypeAlias = Message[Any]

FENCED_RESULT = "epochfence_answered"
"""Metadata key on a ToolMessage that passed through the fence."""

NO_FENCED_CALL = "epochfence_no_fenced_call"
"""Also set if the tool called no fenced function, for example because the user denied it inside the tool."""

REPLAY_KEY = "epochfence_restored"
"""Metadata key on a replay message. It maps each tool_call_id to a dict, of which only "in_place" is read here."""


def get_messages(state: Any) -> Sequence[Any]:
    if isinstance(state, list):
        return state
    if isinstance(state, Mapping):
        return state.get("messages", ())
    return state.messages


def add_invalid_call_results(state: Mapping[str, Any], requested: Sequence[BaseMessage]) -> Mapping[str, Any]:
    """Return the state with the error results for calls whose arguments were invalid JSON.

    `create_agent` has added these to the model request, but has not stored them yet.
    """
    stored = get_messages(state)
    if stored == requested:
        return state
    answered = {message.tool_call_id for message in stored if isinstance(message, ToolMessage)}
    results = [message for message in requested if isinstance(message, ToolMessage)]
    unstored = {result.tool_call_id: result for result in results if result.tool_call_id not in answered}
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


def to_messages(messages: Sequence[Any]) -> list[BaseMessage]:
    if all(issubclass(cls, BaseMessage) for cls in set(map(type, messages))):
        return list(messages)
    return convert_to_messages(messages)


def count_stable_prefix(messages: Sequence[Any]) -> int:
    """Count the leading messages that an earlier request stored in final order, so that they can be skipped.

    These precede the last reply that the fence has marked with BOOKMARK. The application may have edited them since, so
    return 0 unless each call is directly followed by its result, and every other message has an id and a usual type.
    """
    newest_first = reversed(range(len(messages)))
    stable_count = next((index for index in newest_first if messages[index].response_metadata.get(BOOKMARK)), 0)
    pending_ids: list[str] = []
    # vars() is faster than attribute access on a Pydantic model.
    for fields in map(vars, islice(messages, stable_count)):
        kind = fields["type"]
        if kind == "tool" and fields["tool_call_id"] in pending_ids:
            pending_ids.remove(fields["tool_call_id"])
        elif pending_ids or not fields["id"] or kind not in ("ai", "human", "system"):
            return 0
        elif kind == "ai":
            for call in fields["tool_calls"]:
                pending_ids.append(call["id"])
            for call in fields["invalid_tool_calls"]:
                pending_ids.append(call["id"])
    return 0 if pending_ids else stable_count


def wrap_messages(messages: Sequence[BaseMessage]) -> list[WrappedMessage]:
    wrapped: list[WrappedMessage] = []
    replayed_calls: Mapping[str, Any] = {}  # those of the latest AIMessage
    for index, message in enumerate(messages):
        if isinstance(message, AIMessage):
            replayed_calls = message.response_metadata.get(REPLAY_KEY, {})
        if isinstance(message, AIMessage) and replayed_calls:
            wrapped += _wrap_replay_message(message, messages[index + 1 :])
        elif isinstance(message, ToolMessage) and message.tool_call_id in replayed_calls:
            wrapped += _wrap_replay_result(message, replayed_calls[message.tool_call_id])
        else:
            wrapped.append(_wrap_message(message))
    return wrapped


def _wrap_message(message: BaseMessage) -> WrappedMessage:
    if isinstance(message, ToolMessage):
        return Message(MessageKind.TOOL_RESULT, message, answers=message.tool_call_id)
    text = message.content if isinstance(message.content, str) else ""
    if isinstance(message, AIMessage):
        calls = [RequestedCall(call["id"], call["name"], call["args"]) for call in message.tool_calls if call["id"]]
        calls += [
            RequestedCall(call["id"], call["name"] or "", {}) for call in message.invalid_tool_calls if call["id"]
        ]
        return Message(rules.classify_text(MessageKind.MODEL, text), message, calls)
    if not isinstance(message, HumanMessage):
        return Message(MessageKind.OTHER, message)
    kind = rules.classify_text(MessageKind.USER, text)
    return Message(kind, message, note=text if kind is MessageKind.NOTICE else "")


def _wrap_replay_message(replay_message: AIMessage, following: Sequence[BaseMessage]) -> list[WrappedMessage]:
    """Drop the calls that got no result or were restored in place."""
    answered = set()
    for message in following:
        if isinstance(message, AIMessage):
            break
        if isinstance(message, ToolMessage) and not _is_middleware_error(message):
            answered.add(message.tool_call_id)
    replayed_calls = replay_message.response_metadata[REPLAY_KEY]
    appended_ids = {tool_call_id for tool_call_id, metadata in replayed_calls.items() if not metadata["in_place"]}
    remaining_ids = appended_ids & answered
    calls = [call for call in replay_message.tool_calls if call["id"] in remaining_ids]
    if not calls:
        return []
    if len(calls) < len(replay_message.tool_calls):
        replay_message = replay_message.model_copy(update={"tool_calls": calls})
    return [Message(restored_ids.classify_restored_id(calls[0]["id"]), replay_message)]


def _wrap_replay_result(message: ToolMessage, metadata: Mapping[str, Any]) -> list[WrappedMessage]:
    if _is_middleware_error(message):
        return []
    result = _mark_fenced(message)
    if metadata["in_place"]:
        return [_wrap_message(result)]  # an ordinary result of the original call
    current_or_earlier_turn = restored_ids.classify_restored_id(message.tool_call_id)
    return [Message(current_or_earlier_turn, result)]


def _is_middleware_error(message: ToolMessage) -> bool:
    """Such an error, for example a denial, says nothing about a call that already ran."""
    return message.status == "error" and FENCED_RESULT not in message.response_metadata


def _mark_fenced(result: ToolMessage) -> ToolMessage:
    if FENCED_RESULT in result.response_metadata:
        return result
    return result.model_copy(update={"response_metadata": result.response_metadata | {FENCED_RESULT: True}})


def unwrap_message(message: WrappedMessage) -> Any:
    """Return the LangChain message (`item`), with any notice for the model (`note`) appended to its content."""
    if not message.notice or message.kind is MessageKind.NOTICE:
        return message.item
    content = message.item.content
    if isinstance(content, str):
        return message.item.model_copy(update={"content": rules.append_notice(content, message.notice)})
    return message.item.model_copy(update={"content": [*content, {"type": "text", "text": message.notice}]})
