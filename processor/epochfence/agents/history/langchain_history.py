"""Summarize a LangGraph state as a `History`, the framework-independent input to the search for lost tool calls.

Suppose that `book` succeeds, but the process dies before the graph saves the result. The model would book again,
unless the call is *restored*: copied from epochfence's log into the messages.

Each model reply carries a *bookmark*, the log position up to which the messages are known to be complete. A `History`
consists mainly of that bookmark and the tool results after it. Any other call logged after the bookmark was lost.

The bookmark is also saved in the state, if the graph's schema allows. A request examines only the recent messages:

    user, reply, result, ..., user, | last bookmarked reply, result, user
    already repaired                | recent
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakSet

from epochfence.agents.history import ordering, rules
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    NO_FENCED_CALL,
    REPLAY_KEY,
    SUCCESSFUL_CALL_ID,
    WrappedMessage,
    get_messages,
    to_messages,
    wrap_messages,
)
from epochfence.agents.history.langchain_turns import find_turn_in_messages, get_text, has_turn_ids
from epochfence.agents.history.langgraph_runs import get_namespace, get_step_calls, get_thread_id
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.errors import extra
from epochfence.system.lazy_list import LazyList

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer


_INVOCATIONS_WITH_REPLY: "WeakSet[object]" = WeakSet()


class MessageSnapshot:
    """The state's `messages`, and `history`, their framework-independent summary.

    One graph *invocation* (`invoke` or `stream`) usually executes the model node several times. Until the model's first
    reply, the messages are less trustworthy, because the application may have edited them since the last invocation.
    """

    def __init__(self, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self.config = config
        self.messages = to_messages(get_messages(state))
        self.recent_start = _find_recent_start(self.messages)  # the messages before this index need no repair
        self._invocation_key = _get_invocation_key()
        self.history = self._build_history(state, tools)

    @property
    def recent(self) -> list[BaseMessage]:
        return self.messages[self.recent_start :]

    @property
    def is_editable(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self.recent)

    def select_unread(self, *kinds: MessageKind) -> list[BaseMessage]:
        """Return the messages of these kinds that follow the model's last reply."""
        return [message.item for message in ordering.get_tail(wrap_messages(self.recent)) if message.kind in kinds]

    def record_model_reply(self) -> None:
        if self._invocation_key is not None:
            _INVOCATIONS_WITH_REPLY.add(self._invocation_key)

    def _build_history(self, state: Any, tools: Collection[str] | None) -> History:
        has_model_replied = self._invocation_key in _INVOCATIONS_WITH_REPLY
        # The bookmark is the log position that the messages reflect. An application that passes its own ids for chat
        # turns may remove messages, as when a user edits one. The state's bookmark is then too far ahead, and None
        # selects the one saved on the last remaining reply.
        may_be_truncated = not has_model_replied and has_turn_ids(self.config)
        bookmark = None if may_be_truncated else _get_state_bookmark(state)
        return _describe_messages(
            self.messages,
            bookmark,
            self.config,
            tools,
            self.recent_start,
            # If lost calls were just restored to the messages, the model node has already executed once to do that.
            is_first_request=not has_model_replied and not self.select_unread(MessageKind.RESTORED),
            # Asking the user to approve a tool call ends an invocation, so no denial can appear in the middle of one.
            may_have_denials=not has_model_replied,
        )


def _get_invocation_key() -> object:
    """An invocation has no id, so identify it by its stream writer. Return None outside a graph."""
    try:
        return get_stream_writer()
    except (KeyError, RuntimeError):
        return None


def build_history(state: Any, config: RunnableConfig) -> History:
    return _describe_messages(to_messages(get_messages(state)), _get_state_bookmark(state), config)


def _describe_messages(
    messages: list[BaseMessage],
    bookmark: str | None,
    config: RunnableConfig,
    tools: Collection[str] | None = None,
    recent_start: int = 0,
    *,
    is_first_request: bool = False,
    may_have_denials: bool = True,
) -> History:
    """Summarize what the model has seen. In the field names of `History`, an "answer" is a tool result.

    - `bookmark`: if None, use that of the last bookmarked reply.
    - `tools`: the names of the model's tools, or None to allow any.
    - `recent_start`: the index of the last bookmarked reply, if known. Older messages are then read only on demand.
    - `is_first_request`: whether this graph invocation is executing the model node for the first time.
    - `may_have_denials`: whether a new tool result may really be a user's denial of approval.
    """
    if recent_start and bookmark not in (None, messages[recent_start].response_metadata[BOOKMARK]):
        recent_start = 0  # the bookmark is not that reply's, so the older messages must be searched for it
    # Wrapping classifies each message and drops duplicate calls. `item` is the LangChain message.
    wrapped = wrap_messages(messages[recent_start:])
    recent = [message.item for message in wrapped]
    location = _locate_bookmark(recent, bookmark)
    since_bookmark = recent[location.message_index :]
    seen_results = _list_seen_results(since_bookmark, config)
    return History(
        conversation=get_thread_id(config),
        bookmark=location.bookmark,
        answered=seen_results,
        said=LazyList(partial(_list_visible_texts, messages, recent_start, recent)),  # not to be repeated to the model
        tool_call_ids=LazyList(partial(_list_tool_call_ids, messages, recent_start, recent)),
        tools=tools,
        unanswered=ordering.find_unanswered_calls(wrapped),
        successes=_find_restored_success_ids(messages[recent_start:], seen_results),
        turn=find_turn_in_messages(messages, config),  # identifies the latest user message
        inserts_earlier_calls=True,  # a lost call that predates that message is inserted before it
        # Only rollbacks read this. If there is a bookmark, they require the first message to carry it.
        messages=() if location.is_only_in_state else wrapped[location.message_index :],
        # Results that may have bypassed the tool are verified against the log: a getter, and the ids of the new ones.
        answers_to=partial(_get_unverified_results, since_bookmark),
        bypassed=_find_unverified_result_ids(since_bookmark, wrapped) if may_have_denials else (),
        begins_run=is_first_request,
        list_calls=partial(_list_calls, messages),
    )


def _list_seen_results(messages: Sequence[BaseMessage], config: RunnableConfig) -> list[tuple[str, str]]:
    """Return (tool_call_id, tool) for each result, except the placeholders that interrupted calls were given."""
    tool_by_id = {call["id"]: call["name"] for message in messages for call in getattr(message, "tool_calls", ())}
    namespace = get_namespace(config)
    # Parallel agents, each in its own LangGraph namespace, log their calls in the same conversation. Count those calls
    # as seen, or they would look lost and be restored into this agent's messages.
    seen = [(call.tool_call_id, call.tool) for call in get_step_calls(config) if call.namespace != namespace]
    for message in messages:
        if isinstance(message, ToolMessage) and not rules.is_placeholder_result(message.text):
            seen.append((message.tool_call_id, message.name or tool_by_id.get(message.tool_call_id, "")))
    return seen


def _list_visible_texts(messages: Sequence[Any], recent_start: int, recent: Sequence[Any]) -> list[str]:
    texts = [get_text(message) for message in messages[:recent_start] if message.type in ("human", "tool")]
    return texts + [get_text(message) for message in recent if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(messages: Sequence[Any], recent_start: int, recent: Sequence[Any]) -> list[str]:
    """List the ids that a restored call must not reuse. Every older call has a result, which supplies its id."""
    ids = [message.tool_call_id for message in messages[:recent_start] if message.type == "tool"]
    replies = [message for message in recent if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(messages: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in wrap_messages(messages) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def _find_restored_success_ids(messages: Sequence[BaseMessage], seen_results: list[tuple[str, str]]) -> set[str]:
    """Return the log's call_ids of the successful calls that are already restored, so that none is restored twice.

    Calls are restored by a generated AIMessage that requests them again, and describes them under REPLAY_KEY. One
    counts only if its result was saved too.
    """
    result_ids = {tool_call_id for tool_call_id, _ in seen_results}
    successes = set()
    for message in messages:
        for tool_call_id, metadata in message.response_metadata.get(REPLAY_KEY, {}).items():
            successful_call_id = metadata[SUCCESSFUL_CALL_ID]
            if successful_call_id and tool_call_id in result_ids:
                successes.add(successful_call_id)
    return successes


def _get_unverified_results(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    """Return the contents of a call's results if any of them may not come from the tool, otherwise [].

    An application can write a result itself, such as "Stopped" or a user's denial, although the booking went through.
    Such results are therefore compared with the log.
    """
    results = [item for item in messages if isinstance(item, ToolMessage) and item.tool_call_id == tool_call_id]
    return [result.content for result in results] if any(map(_is_unverified, results)) else []


def _is_unverified(result: ToolMessage) -> bool:
    """A result is verified if it passed through `FenceMiddleware` and a `@fenced` function produced it."""
    return FENCED_RESULT not in result.response_metadata or NO_FENCED_CALL in result.response_metadata


def _find_unverified_result_ids(messages: Sequence[BaseMessage], wrapped: Sequence[WrappedMessage]) -> set[str]:
    """Return the tool_call_ids of the unverified results that the model has yet to read."""
    unread_ids = ordering.find_unread_result_ids(wrapped)
    return {tool_call_id for tool_call_id in unread_ids if _get_unverified_results(messages, tool_call_id)}


class _BookmarkLocation(NamedTuple):
    """A bookmark, and the index of the message that carries it (0 if none does)."""

    bookmark: str | None
    message_index: int
    is_only_in_state: bool = False


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})


def _get_state_bookmark(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


def _locate_bookmark(messages: Sequence[BaseMessage], bookmark: str | None) -> _BookmarkLocation:
    """Find the last message with this bookmark, or with any bookmark if none is given."""
    for index in reversed(range(len(messages))):
        candidate = messages[index].response_metadata.get(BOOKMARK)
        if candidate and (not bookmark or candidate == bookmark):
            return _BookmarkLocation(candidate, message_index=index)
    return _BookmarkLocation(bookmark, message_index=0, is_only_in_state=bookmark is not None)


def _find_recent_start(messages: Sequence[Any]) -> int:
    """Return the index of the last bookmarked reply, or 0 if all messages must be examined.

    The application may have edited the older messages. They can be skipped only if each tool call is still directly
    followed by its result, and every other message has an id and a usual type.
    """
    newest_first = reversed(range(len(messages)))
    recent_start = next((index for index in newest_first if messages[index].response_metadata.get(BOOKMARK)), 0)
    ids_awaiting_result: list[str] = []
    # vars() is faster than attribute access on a Pydantic model.
    for fields in map(vars, islice(messages, recent_start)):
        kind = fields["type"]
        if kind == "tool" and fields["tool_call_id"] in ids_awaiting_result:
            ids_awaiting_result.remove(fields["tool_call_id"])
        elif ids_awaiting_result or not fields["id"] or kind not in ("ai", "human", "system"):
            return 0
        elif kind == "ai":
            for call in fields["tool_calls"]:
                ids_awaiting_result.append(call["id"])
            for call in fields["invalid_tool_calls"]:
                ids_awaiting_result.append(call["id"])
    return 0 if ids_awaiting_result else recent_start
