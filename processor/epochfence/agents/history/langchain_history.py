"""Describe a LangGraph state as a `History`, which `restoring` compares with the log to find lost tool calls.

For example, `book` succeeds, but the process dies before the graph saves the result. The log then has a call that the
history has not *answered*. Only results after the *bookmark* are compared: a cursor into the log, saved in the graph
state and on each model reply. A *turn* is a user message and everything up to the model's final reply.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import islice
from typing import Any

from epochfence.agents.history import ordering, rules
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    NO_FENCED_CALL,
    REPLAY_KEY,
    WrappedMessage,
    get_messages,
    to_messages,
    wrap_messages,
)
from epochfence.agents.history.langgraph_runs import find_exclusive_run, get_namespace, get_step_calls, get_thread_id
from epochfence.agents.history.rules import ContentReader, Message, MessageKind
from epochfence.agents.history.text_turns import build_text_turn
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.errors import extra
from epochfence.system.lazy_list import LazyList

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig

_KIND_BY_TYPE = {
    "human": MessageKind.USER,
    "HumanMessageChunk": MessageKind.USER,
    "ai": MessageKind.MODEL,
    "AIMessageChunk": MessageKind.MODEL,
}


def build_history(state: Any, config: RunnableConfig) -> History:
    """Describe a graph state. If a subgraph or client kept only the messages, use the bookmark stored on them."""
    return describe_messages(to_messages(get_messages(state)), get_bookmark(state), config, tools=None, stable_count=0)


def get_bookmark(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


def describe_messages(
    stored: list[BaseMessage],
    bookmark: str | None,
    config: RunnableConfig,
    tools: Collection[str] | None,
    stable_count: int,
) -> History:
    """Build the History. The first `stable_count` messages precede the last bookmarked reply, and are read lazily."""
    if stable_count and bookmark not in (None, stored[stable_count].response_metadata[BOOKMARK]):
        stable_count = 0  # the bookmark may belong to one of the skipped messages
    wrapped = wrap_messages(stored[stable_count:])
    messages = [message.item for message in wrapped]
    bookmark, bookmark_index = _locate_bookmark(messages, bookmark)
    is_bookmark_only_in_state = bookmark is not None and bookmark_index is None
    after_bookmark = messages[bookmark_index:]
    answered = _list_answered_calls(after_bookmark, config)
    get_possible_denials = partial(_get_possible_denials, after_bookmark)
    return History(
        conversation=get_thread_id(config),
        bookmark=bookmark,
        answered=answered,
        said=LazyList(partial(_list_texts, stored, stable_count, messages)),  # a notice found here is not repeated
        tool_call_ids=LazyList(partial(_list_tool_call_ids, stored, stable_count, messages)),
        tools=tools,  # the names of the model's tools, or None for any
        unanswered=ordering.find_unanswered_calls(wrapped),
        successes=_find_restored_successes(stored[stable_count:], {tool_call_id for tool_call_id, _ in answered}),
        turn=_find_turn(stored, config),
        inserts_earlier_calls=True,  # lost calls of earlier turns go before the user's message
        messages=() if is_bookmark_only_in_state else wrapped[bookmark_index:],  # used only for a rewind
        answers_to=get_possible_denials,
        # The calls with a possible denial that the model has not read yet.
        bypassed=set(filter(get_possible_denials, ordering.find_unread_result_ids(wrapped))),
        list_calls=partial(_list_calls, stored),
    )


def _locate_bookmark(messages: Sequence[BaseMessage], bookmark: str | None) -> tuple[str | None, int | None]:
    """Return the bookmark (by default the newest on a message) and the index of the last message that has it."""
    for index in reversed(range(len(messages))):
        candidate = messages[index].response_metadata.get(BOOKMARK)
        if candidate and (not bookmark or candidate == bookmark):
            return candidate, index
    return bookmark, None


def _list_answered_calls(messages: Sequence[BaseMessage], config: RunnableConfig) -> list[tuple[str, str]]:
    """Return the (tool_call_id, tool) of each call that has a real result."""
    tool_by_id = {call["id"]: call["name"] for message in messages for call in getattr(message, "tool_calls", ())}
    namespace = get_namespace(config)
    # Treat the calls of parallel agents as answered, so that they are not restored into this history.
    answered = [(call.tool_call_id, call.tool) for call in get_step_calls(config) if call.namespace != namespace]
    for message in messages:
        if isinstance(message, ToolMessage) and not rules.is_placeholder_result(message.text):
            answered.append((message.tool_call_id, message.name or tool_by_id.get(message.tool_call_id, "")))
    return answered


def _list_texts(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    texts = [_get_text(message) for message in stored[:stable_count] if message.type in ("human", "tool")]
    return texts + [_get_text(message) for message in recent if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    """List all tool_call_ids. In the stable prefix every call has a result, so the results supply the ids."""
    ids = [message.tool_call_id for message in stored[:stable_count] if message.type == "tool"]
    replies = [message for message in recent if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(stored: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in wrap_messages(stored) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def find_turn(state: Any, config: RunnableConfig) -> Turn | None:
    try:
        messages = to_messages(get_messages(state))
    except (AttributeError, ValueError):  # a ToolNode also takes bare tool calls
        messages = []
    return _find_turn(messages, config)


def _find_turn(messages: list[BaseMessage], config: RunnableConfig) -> Turn | None:
    newest = list(islice(_iter_exchanges_reversed(messages), 2))
    user_message = next((message.item for message in newest if message.kind is MessageKind.USER), None)
    # "lc_source" marks a middleware's summary. It has the user role, but its id does not identify a turn.
    message_id = None if user_message is None or "lc_source" in user_message.additional_kwargs else user_message.id
    ids = TurnIds.of_run(config.get("configurable"), message_id, find_exclusive_run(config))
    turn = find_current_turn(newest[::-1], _CONTENT_READER, ids)
    if turn is None:
        return None
    # The newest exchange suffices to find the turn, but its text digests cover the entire history.
    get_digests = cache(lambda: build_text_turn([*_iter_exchanges_reversed(messages)][::-1], _CONTENT_READER))
    return replace(turn, texts=get_digests)


def _iter_exchanges_reversed(messages: Sequence[BaseMessage]) -> Iterator[WrappedMessage]:
    """Yield each user message and the model's last reply to it, newest first. Skip what epochfence added."""
    has_reply = False
    for message in reversed(messages):
        kind = _KIND_BY_TYPE.get(message.type)
        if kind is None or (kind is MessageKind.MODEL and (has_reply or REPLAY_KEY in message.response_metadata)):
            continue
        is_generated = isinstance(message.content, str) and rules.classify_text(kind, message.content) is not kind
        if not is_generated:
            has_reply = kind is MessageKind.MODEL
            yield Message(kind, message)


def _get_text(message: BaseMessage) -> str:
    return message.content if isinstance(message.content, str) else message.text


def _get_attachments(message: BaseMessage) -> list[Any]:
    blocks = message.content if isinstance(message.content, list) else []
    return [block for block in blocks if isinstance(block, dict) and block.get("type") != "text"]


_CONTENT_READER = ContentReader[Any](_get_text, _get_attachments, lambda message: message.id)


def _find_restored_successes(stored: Sequence[BaseMessage], answered_ids: Collection[str]) -> set[str]:
    successes = set()
    for message in stored:
        for tool_call_id, metadata in message.response_metadata.get(REPLAY_KEY, {}).items():
            if metadata["success"] and tool_call_id in answered_ids:
                successes.add(metadata["success"])  # the call_id
    return successes


def _may_be_denial(result: ToolMessage) -> bool:
    """Whether no fenced function is known to have produced the result, as when a user refuses to approve the call."""
    return FENCED_RESULT not in result.response_metadata or NO_FENCED_CALL in result.response_metadata


def _get_possible_denials(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    results = [item for item in messages if isinstance(item, ToolMessage) and item.tool_call_id == tool_call_id]
    return [result.content for result in results] if any(map(_may_be_denial, results)) else []


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})
