"""Read the messages of a LangGraph state, and wrap them in the framework-independent `Message(kind, item)`.

Wrapping also removes duplicate tool calls. If a crash loses the result of `book`, epochfence adds a *replay message*:
an AIMessage that requests the call again, so that the tool node returns its logged result. The model must see each call
only once, so `wrap_messages` keeps:

- the replayed call and its result, if the history had lost both, or has the call with a wrong result;
- only the result, if the history still has the original call, without a result;
- neither, if the replay was interrupted or denied.

The `response_metadata` keys below are saved in checkpoints, so their values must not change.
"""

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias
from uuid import uuid4

from epochfence.agents.history import restored_ids, rules
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages


PASSED_MIDDLEWARE_KEY = "epochfence_answered"
"""Set on a ToolMessage that passed through `FenceMiddleware`, unlike one that the application wrote itself."""

NO_FENCED_CALL_KEY = "epochfence_no_fenced_call"
"""Also set if the tool called no `@fenced` function, for example because it asked for approval and was denied."""

REPLAY_KEY = "epochfence_restored"
"""Set on a replay message. Maps each tool_call_id to a dict with the four keys below."""
NOTE_TEXT = "note"  # a sentence that describes the call to the model
HAS_ORIGINAL_CALL = "in_place"  # the history still has the call, and lost only its result
HAS_OTHER_RESULT = "closed"  # the history has the call with a different result, such as "Stopped"
SUCCESSFUL_CALL_ID = "success"  # the call's id in epochfence's log, or None if the call failed

WrappedMessage: TypeAlias = Message[Any]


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


def unwrap_message(message: WrappedMessage) -> Any:
    """Return the LangChain message. If a note (such as "book was undone") is attached, append it to the content."""
    if not message.note or message.kind is MessageKind.NOTE:  # a NOTE's content is already the note
        return message.item
    content = message.item.content
    if isinstance(content, str):
        return message.item.model_copy(update={"content": rules.append_note(content, message.note)})
    return message.item.model_copy(update={"content": [*content, {"type": "text", "text": message.note}]})


def _wrap_message(message: BaseMessage) -> WrappedMessage:
    """The kind is the message's role, unless `classify_text` recognizes a text that epochfence generated."""
    if isinstance(message, ToolMessage):
        return Message(MessageKind.ANSWER, message, answers=message.tool_call_id)
    text = message.content if isinstance(message.content, str) else ""
    if isinstance(message, AIMessage):
        calls = [ModelToolCall(call["id"], call["name"], call["args"]) for call in message.tool_calls if call["id"]]
        invalid = message.invalid_tool_calls
        calls += [ModelToolCall(call["id"], call["name"] or "", {}) for call in invalid if call["id"]]
        return Message(rules.classify_text(MessageKind.MODEL, text), message, calls)
    if not isinstance(message, HumanMessage):
        return Message(MessageKind.OTHER, message)
    kind = rules.classify_text(MessageKind.USER, text)
    return Message(kind, message, note=text if kind is MessageKind.NOTE else "")


def _wrap_replay_message(replay_message: AIMessage, following: Sequence[BaseMessage]) -> list[WrappedMessage]:
    """Keep only the calls that got a result and do not duplicate an original call."""
    result_ids = set()
    for message in following:
        if isinstance(message, AIMessage):
            break
        if isinstance(message, ToolMessage) and not _is_middleware_error(message):
            result_ids.add(message.tool_call_id)
    replayed_calls = replay_message.response_metadata[REPLAY_KEY]
    lost_ids = {tool_call_id for tool_call_id, metadata in replayed_calls.items() if not metadata[HAS_ORIGINAL_CALL]}
    calls = [call for call in replay_message.tool_calls if call["id"] in (lost_ids & result_ids)]
    if not calls:
        return []
    if len(calls) < len(replay_message.tool_calls):
        replay_message = replay_message.model_copy(update={"tool_calls": calls})
    return [_wrap_replayed(replay_message, calls[0]["id"])]


def _wrap_replay_result(message: ToolMessage, metadata: Mapping[str, Any]) -> list[WrappedMessage]:
    if _is_middleware_error(message):
        return []
    result = _mark_passed_middleware(message)
    if metadata[HAS_ORIGINAL_CALL]:
        return [_wrap_message(result)]  # an ordinary result of the original call
    return [_wrap_replayed(result, message.tool_call_id)]


def _wrap_replayed(message: BaseMessage, tool_call_id: str | None) -> WrappedMessage:
    """The kind is EARLIER if the call predates the latest user message, and else RESTORED. Its id encodes that."""
    return Message(kind=restored_ids.classify_restored_id(tool_call_id), item=message)


def _is_middleware_error(message: ToolMessage) -> bool:
    """Detect an error from other middleware, such as a denial. It says nothing about a call that already ran."""
    return message.status == "error" and PASSED_MIDDLEWARE_KEY not in message.response_metadata


def _mark_passed_middleware(result: ToolMessage) -> ToolMessage:
    """A replayed result comes from the log, so it need not be checked against the log later."""
    if PASSED_MIDDLEWARE_KEY in result.response_metadata:
        return result
    return result.model_copy(update={"response_metadata": result.response_metadata | {PASSED_MIDDLEWARE_KEY: True}})


def may_have_bypassed_tool(result: ToolMessage) -> bool:
    """Whether to check a result against the log. The application may write "Stopped" for a call that succeeded."""
    return PASSED_MIDDLEWARE_KEY not in result.response_metadata or NO_FENCED_CALL_KEY in result.response_metadata


def find_replayed_success_ids(messages: Sequence[BaseMessage], seen_results: list[tuple[str, str]]) -> set[str]:
    """Return the log's call_ids of the successful calls that are already replayed, so that none is replayed twice.

    A replayed call counts only if it is in `seen_results`, which has (tool_call_id, tool) for each saved result.
    """
    result_ids = {tool_call_id for tool_call_id, _ in seen_results}
    successes = set()
    for message in messages:
        for tool_call_id, metadata in message.response_metadata.get(REPLAY_KEY, {}).items():
            successful_call_id = metadata[SUCCESSFUL_CALL_ID]
            if successful_call_id and tool_call_id in result_ids:
                successes.add(successful_call_id)
    return successes
