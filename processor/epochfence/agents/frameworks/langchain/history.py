"""Build the `History` of a LangGraph state, the framework-independent input to the search for lost tool calls.

A call is *lost* if the log has its result and the messages do not, as after a crash. Each model reply carries a
*bookmark*, the log position up to which nothing is lost. Only the *recent* messages matter, from the last bookmark on:

    reply   search(), book(), pay()    `book` is unanswered: the log may have its result
    tool    search: "12 is free"       answered
    tool    pay: "denied"              written by the application, so it bypassed the tool and may be wrong

If its schema allows, the state keeps a copy of the latest bookmark. That copy survives when replies are removed, as by
summarization, so it is normally preferred.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakSet

from epochfence.agents.frameworks.langchain.bookmarks import find_recent_start, get_state_bookmark, locate_bookmark
from epochfence.agents.frameworks.langchain.langgraph_runs import (
    get_agent_key,
    get_namespace,
    get_parallel_agent_calls,
    get_thread_id,
)
from epochfence.agents.frameworks.langchain.messages import (
    WrappedMessage,
    find_replayed_success_ids,
    get_messages,
    may_have_bypassed_tool,
    to_messages,
    wrap_messages,
)
from epochfence.agents.frameworks.langchain.turns import find_turn_in_messages, get_text, has_turn_ids
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.provider_messages import group_results, pair_results
from epochfence.agents.history.result_attribution import SavedResult
from epochfence.agents.history.rules import MessageKind, ModelToolCall
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer


_INVOCATIONS_WITH_REPLY: "WeakSet[object]" = WeakSet()
Item = TypeVar("Item")


class LazyList(Sequence[Item]):
    """A read-only sequence that calls `factory` on first access and caches the result."""

    def __init__(self, factory: Callable[[], list[Item]]) -> None:
        self._factory = factory
        self._items: list[Item] | None = None

    def _load(self) -> list[Item]:
        if self._items is None:
            self._items = self._factory()
        return self._items

    def __len__(self) -> int:
        return len(self._load())

    def __getitem__(self, index: Any) -> Any:
        return self._load()[index]

    def __iter__(self) -> Iterator[Item]:
        return iter(self._load())

    def __contains__(self, item: object) -> bool:
        return item in self._load()


class MessageSnapshot:
    """The state's `messages`, and `history`, their framework-independent summary.

    One graph *invocation* (`invoke` or `stream`) usually executes the model node several times. Until the model's first
    reply, the messages are less trustworthy, because the application may have edited them since the last invocation.
    """

    def __init__(self, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self.config = config
        self.messages = to_messages(get_messages(state))
        self.recent_start = find_recent_start(self.messages)
        self._invocation_key = _get_invocation_key()
        self.history = self._build_history_for_model_request(state, tools)

    @property
    def recent(self) -> list[BaseMessage]:
        return self.messages[self.recent_start :]

    @property
    def is_editable(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self.recent)

    def select_since_last_reply(self, *kinds: MessageKind) -> list[BaseMessage]:
        """Return the messages of these kinds that follow the model's last reply."""
        return [message.item for message in ordering.get_tail(wrap_messages(self.recent)) if message.kind in kinds]

    def record_model_reply(self) -> None:
        """The model node calls this after each reply, for the later snapshots of the same invocation."""
        if self._invocation_key is not None:
            _INVOCATIONS_WITH_REPLY.add(self._invocation_key)

    def _build_history_for_model_request(self, state: Any, tools: Collection[str] | None) -> History:
        has_model_replied = self._invocation_key in _INVOCATIONS_WITH_REPLY
        # The application may remove the newest messages, as when a user edits one.
        # The state's bookmark is then too far ahead, and None selects that of the last remaining reply.
        may_be_truncated = not has_model_replied and has_turn_ids(self.config)
        bookmark = None if may_be_truncated else get_state_bookmark(state)
        return _build_history(
            self.messages,
            bookmark,
            self.config,
            tools,
            self.recent_start,
            # If lost calls were just restored to the messages, the model node has already executed once to do that.
            is_first_request=not has_model_replied and not self.select_since_last_reply(MessageKind.RESTORED),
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
    """Build the history outside a model request, to end a turn."""
    return _build_history(to_messages(get_messages(state)), get_state_bookmark(state), config)


def _build_history(
    messages: list[BaseMessage],
    bookmark: str | None,
    config: RunnableConfig,
    tools: Collection[str] | None = None,
    recent_start: int = 0,
    *,
    is_first_request: bool = False,
    may_have_denials: bool = True,
) -> History:
    """Build the history of what the model has seen.

    - `bookmark`: if None, use that of the last bookmarked reply.
    - `tools`: the names of the model's tools, or None to allow any.
    - `recent_start`: the index of the last bookmarked reply, if known. Older messages are then read only on demand.
    - `may_have_denials`: whether a new tool result may really be a user's denial of approval.
    """
    if recent_start and bookmark not in (None, messages[recent_start].response_metadata[BOOKMARK]):
        recent_start = 0  # the bookmark is not that reply's, so the older messages must be searched for it
    # Wrapping classifies each message and drops duplicate calls. `item` is the LangChain message.
    wrapped = wrap_messages(messages[recent_start:])
    deduplicated = [message.item for message in wrapped]
    location = locate_bookmark(deduplicated, bookmark)
    since_bookmark = deduplicated[location.message_index :]
    pairable = list(map(_with_all_calls, wrapped[location.message_index :]))
    answered = _list_answered_or_parallel_calls(_drop_repeated_results(pairable), config)
    return History(
        conversation=get_thread_id(config),
        bookmark=location.bookmark,
        turn=find_turn_in_messages(messages, config),
        begins_run=is_first_request,
        run_key=get_agent_key(config),
        # What the model already knows, and must not be told twice.
        answered=answered,
        has_older_answers=location.is_only_in_state and is_first_request,  # the last reply may have been removed
        said=LazyList(partial(_list_user_and_tool_texts, messages, recent_start, deduplicated)),
        successes=find_replayed_success_ids(messages[recent_start:], answered),  # wrapping drops some restored calls
        tool_call_ids=LazyList(partial(_list_tool_call_ids, messages, recent_start, deduplicated)),
        list_calls=partial(_list_calls, messages),
        # What to verify against the log.
        bypassed=_find_bypassed_ids(since_bookmark, wrapped) if may_have_denials else (),
        answers_to=partial(_get_results_if_bypassed, since_bookmark),
        list_answers=partial(_list_results_if_ambiguous, pairable, answered if is_first_request else ()),
        # How to restore a lost call.
        tools=tools,
        unanswered=ordering.find_addressable_calls(wrapped),
        inserts_earlier_calls=True,  # if it predates the user's latest message, put it before that message
    )


def _with_all_calls(message: WrappedMessage) -> WrappedMessage:
    """Wrapping leaves out the calls with an empty id, whose results can still be paired in order."""
    calls = getattr(message.item, "tool_calls", ())
    if all(call["id"] for call in calls):
        return message
    return replace(message, calls=[ModelToolCall(call["id"] or "", call["name"], call["args"]) for call in calls])


def _drop_repeated_results(wrapped: Sequence[WrappedMessage]) -> list[BaseMessage]:
    repeats = {id(result.item) for result in pair_results(wrapped, {}) if result.is_repeat}
    return [message.item for message in wrapped if id(message.item) not in repeats]


def _list_answered_or_parallel_calls(messages: Sequence[BaseMessage], config: RunnableConfig) -> list[tuple[str, str]]:
    """Return (tool_call_id, tool) for each result, except the placeholders that interrupted calls were given."""
    tool_by_id = {call["id"]: call["name"] for message in messages for call in getattr(message, "tool_calls", ())}
    namespace = get_namespace(config)
    # Parallel agents, each in its own LangGraph namespace, log their calls in the same conversation. Count those calls
    # as seen, or they would look lost and be restored into this agent's messages.
    seen = [(call.tool_call_id, call.tool) for call in get_parallel_agent_calls(config) if call.namespace != namespace]
    for message in messages:
        if isinstance(message, ToolMessage) and not rules.is_placeholder_result(message.text):
            seen.append((message.tool_call_id, message.name or tool_by_id.get(message.tool_call_id, "")))
    return seen


def _list_user_and_tool_texts(messages: Sequence[Any], recent_start: int, deduplicated: Sequence[Any]) -> list[str]:
    texts = [get_text(message) for message in messages[:recent_start] if message.type in ("human", "tool")]
    return texts + [get_text(message) for message in deduplicated if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(messages: Sequence[Any], recent_start: int, deduplicated: Sequence[Any]) -> list[str]:
    """List the ids that a restored call must not reuse. Every older call has a result, which supplies its id."""
    ids = [message.tool_call_id for message in messages[:recent_start] if message.type == "tool"]
    replies = [message for message in deduplicated if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(messages: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in wrap_messages(messages) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def _get_results_if_bypassed(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    """Return the contents of a call's results if any of them may not come from the tool, otherwise [].

    An application can write a result itself, such as "Stopped" or a user's denial, although the booking went through.
    Such results are therefore compared with the log.
    """
    results = [item for item in messages if isinstance(item, ToolMessage) and item.tool_call_id == tool_call_id]
    return [result.content for result in results] if any(map(may_have_bypassed_tool, results)) else []


def _list_results_if_ambiguous(
    wrapped: Sequence[WrappedMessage], unverified: Sequence[tuple[str, str]], tool_call_id: str, tool: str
) -> list[SavedResult]:
    """Return the tool's results, if several calls have the id and the application may have edited the messages.

    `unverified` has (tool_call_id, tool) for each result that predates this invocation. A parallel agent's result or a
    restored one is counted there too, but has no call to be paired with. The others are then not verified either.
    """
    if sum(message.answers == tool_call_id for message in wrapped) <= 1:
        return []
    results = group_results(wrapped, {}).get((tool_call_id, tool), [])
    is_bypassed = bool(_get_results_if_bypassed([message.item for message in wrapped], tool_call_id))
    return results if is_bypassed or len(results) == unverified.count((tool_call_id, tool)) else []


def _find_bypassed_ids(messages: Sequence[BaseMessage], wrapped: Sequence[WrappedMessage]) -> set[str]:
    """Return the tool_call_ids of the results since the model's last reply that may have bypassed the tool."""
    unread_ids = ordering.find_result_ids_since_last_reply(wrapped)
    return {tool_call_id for tool_call_id in unread_ids if _get_results_if_bypassed(messages, tool_call_id)}
