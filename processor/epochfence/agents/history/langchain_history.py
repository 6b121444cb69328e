"""Summarize a LangGraph state as a `History`, which `restoring` compares with the log to find lost tool calls.

Suppose that `book` succeeds, but the process dies before the graph saves the result. The model would book again,
unless the call is *restored*: copied from the log into the messages. To find such calls without comparing the whole
conversation, a *bookmark* records the log position up to which the messages are known to be complete.

1. When the model replies, the adapter stores the bookmark on the reply (`with_bookmark`). The graph state can hold one
   as well (`get_bookmark`).
2. Before the next model request, `langchain_replay` calls `describe_messages`. That finds the bookmarked reply, and
   lists the tool results that follow it.
3. `restoring` reads the log from the bookmark on, and returns the calls that are missing from that list.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from epochfence.agents.history import ordering, rules
from epochfence.agents.history.history_factory import create_history
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    NO_FENCED_CALL,
    REPLAY_KEY,
    get_messages,
    to_messages,
    wrap_messages,
)
from epochfence.agents.history.langchain_turns import find_turn_in_messages, get_text
from epochfence.agents.history.langgraph_runs import get_namespace, get_step_calls, get_thread_id
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.errors import extra
from epochfence.system.lazy_list import LazyList

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig


def build_history(state: Any, config: RunnableConfig) -> History:
    """Describe a graph state. If a subgraph or client kept only the messages, use the bookmark stored on them."""
    return describe_messages(to_messages(get_messages(state)), get_bookmark(state), config, tools=None, stable_count=0)


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})


def get_bookmark(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


class _Bookmarked(NamedTuple):
    """A bookmark, and the index of the first message that it does not cover."""

    bookmark: str | None
    start: int
    is_only_in_state: bool = False


def describe_messages(
    stored: list[BaseMessage],
    bookmark: str | None,
    config: RunnableConfig,
    tools: Collection[str] | None,
    stable_count: int,
) -> History:
    """Build the History. `tools` has the names of the model's tools, or is None to allow any.

    This runs before every model request, so it avoids reading the first `stable_count` messages, in which the caller
    has found nothing to repair. That count is either 0 or the index of the last bookmarked reply.

        stored:  user, reply, result, ..., user, | bookmarked reply, result, user
                 stable: read only on demand     | recent
    """
    if stable_count and bookmark not in (None, stored[stable_count].response_metadata[BOOKMARK]):
        stable_count = 0  # the bookmark is not that reply's, so the older messages must be searched for it
    # Wrapping classifies each message, and drops the calls that an attempt to restore them left without a result.
    recent_wrapped = wrap_messages(stored[stable_count:])
    recent = [message.item for message in recent_wrapped]
    bookmark, start, is_bookmark_only_in_state = _locate_bookmark(recent, bookmark)
    after_bookmark = recent[start:]
    answered = _list_answered_calls(after_bookmark, config)
    return create_history(
        conversation=get_thread_id(config),
        bookmark=bookmark,
        seen_results=answered,
        visible_texts=LazyList(partial(_list_texts, stored, stable_count, recent)),
        tool_call_ids=LazyList(partial(_list_tool_call_ids, stored, stable_count, recent)),
        tools=tools,
        unanswered_calls=ordering.find_unanswered_calls(recent_wrapped),
        restored_success_ids=_find_restored_successes(
            stored[stable_count:], {tool_call_id for tool_call_id, _ in answered}
        ),
        turn=find_turn_in_messages(stored, config),
        inserts_earlier_calls=True,  # a lost call that predates the latest user message is inserted before it
        # A rollback to this state uses `messages` to find where the state ends in the log. If there is a bookmark, it
        # assumes that the first message carries it.
        messages=() if is_bookmark_only_in_state else recent_wrapped[start:],
        # The results to check against the log, and the ids of those among them that the model has yet to read.
        get_unverified_results=partial(_get_unverified_results, after_bookmark),
        unverified_result_ids=_select_unverified(after_bookmark, ordering.find_unread_result_ids(recent_wrapped)),
        list_calls=partial(_list_calls, stored),
    )


def _locate_bookmark(messages: Sequence[BaseMessage], bookmark: str | None) -> _Bookmarked:
    """Find the last message with this bookmark, or with any bookmark if none is given."""
    for index in reversed(range(len(messages))):
        candidate = messages[index].response_metadata.get(BOOKMARK)
        if candidate and (not bookmark or candidate == bookmark):
            return _Bookmarked(candidate, start=index)
    return _Bookmarked(bookmark, start=0, is_only_in_state=bookmark is not None)


def _list_answered_calls(messages: Sequence[BaseMessage], config: RunnableConfig) -> list[tuple[str, str]]:
    """Return (tool_call_id, tool) for each result, except the placeholders that interrupted calls were given."""
    tool_by_id = {call["id"]: call["name"] for message in messages for call in getattr(message, "tool_calls", ())}
    namespace = get_namespace(config)
    # Parallel agents, each in its own LangGraph namespace, log their calls in the same conversation. Count those calls
    # as answered, or they would look lost and be restored into this agent's messages.
    answered = [(call.tool_call_id, call.tool) for call in get_step_calls(config) if call.namespace != namespace]
    for message in messages:
        if isinstance(message, ToolMessage) and not rules.is_placeholder_result(message.text):
            answered.append((message.tool_call_id, message.name or tool_by_id.get(message.tool_call_id, "")))
    return answered


def _list_texts(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    """List the texts in which `restoring` looks for its earlier notices to the model, so as not to repeat them."""
    texts = [get_text(message) for message in stored[:stable_count] if message.type in ("human", "tool")]
    return texts + [get_text(message) for message in recent if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    """List the ids that a restored call must not reuse. Every stable call has a result, which supplies its id."""
    ids = [message.tool_call_id for message in stored[:stable_count] if message.type == "tool"]
    replies = [message for message in recent if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(stored: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in wrap_messages(stored) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def _find_restored_successes(stored: Sequence[BaseMessage], answered_ids: Collection[str]) -> set[str]:
    """Return the log's call_ids of the successful calls that are already restored, so that none is restored twice.

    Calls are restored by a generated AIMessage that requests them again, and describes them under REPLAY_KEY. One
    counts only if its result was saved too.
    """
    successes = set()
    for message in stored:
        for tool_call_id, metadata in message.response_metadata.get(REPLAY_KEY, {}).items():
            successful_call_id = metadata["success"]
            if successful_call_id and tool_call_id in answered_ids:
                successes.add(successful_call_id)
    return successes


def _is_unverified(result: ToolMessage) -> bool:
    """Whether the adapter's tags fail to show that a `@fenced` function produced the result."""
    return FENCED_RESULT not in result.response_metadata or NO_FENCED_CALL in result.response_metadata


def _get_unverified_results(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    """Return the contents of a call's results if any of them may not come from the tool, otherwise [].

    An application can write a result itself, such as "Stopped" or a user's denial, although the booking went through.
    Such results are therefore compared with the log.
    """
    results = [item for item in messages if isinstance(item, ToolMessage) and item.tool_call_id == tool_call_id]
    return [result.content for result in results] if any(map(_is_unverified, results)) else []


def _select_unverified(messages: Sequence[BaseMessage], tool_call_ids: Iterable[str]) -> set[str]:
    return {tool_call_id for tool_call_id in tool_call_ids if _get_unverified_results(messages, tool_call_id)}
