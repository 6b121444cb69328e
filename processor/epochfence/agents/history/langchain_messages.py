"""Restore lost tool calls and add notices to a LangChain message history.

A call is *lost* if the log has it but the history lacks its result, as after a crash. A restored result must pass
through all other middleware (for redaction, say), but one middleware cannot invoke another's hooks. So the result is
replayed through the graph:

1. Instead of calling the model, the model node returns a *replay message*: an AIMessage that requests the lost calls.
2. The graph routes them to the tools. Each fenced tool returns its recorded result without running.
3. The model node runs again, reorders the messages (see `rules`), adds the notice and calls the model.

A result is restored *in place* if the history still has the original call. The *bookmark* is a cursor into the
conversation's log, saved in the graph state and on each model reply. `History` describes the messages to the
`restoring` module, which returns the additions as `Restored`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from itertools import islice, takewhile
from operator import is_
from typing import Any, TypeAlias
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakSet

from epochfence.agents.fence import Fence
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.langgraph_runs import get_or_create_run
from epochfence.agents.history.langgraph_streams import hide_from_message_stream
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.text_turns import build_text_turn
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn, is_exclusive
from epochfence.agents.restoring import BOOKMARK, History, Restored
from epochfence.agents.scope.call_sites import current_model_call
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.errors import extra
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.lazy_list import LazyList

with extra("langchain"):
    from langchain_core.messages import (
        AIMessage,
        BaseMessage,
        HumanMessage,
        RemoveMessage,
        ToolMessage,
        convert_to_messages,
    )
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer
    from langgraph.graph.message import REMOVE_ALL_MESSAGES

WrappedMessage: TypeAlias = Message[Any]

FENCED_RESULT = "epochfence_answered"
"""Metadata key on a ToolMessage that passed through the fence."""

NO_FENCED_CALL = "epochfence_no_fenced_call"
"""Also set if the tool called no fenced function, for example because the user denied it inside the tool."""

_REPLAY = "epochfence_restored"
"""Metadata key on a replay message. Its value maps each tool_call_id to a dict:

"note" (the notice text), "in_place", "success" (the call_id, if it succeeded) and "closed" (`MissedCall.is_closed`).
"""

_MAX_AGENTS = 1024
_KIND_BY_TYPE = {
    "human": MessageKind.USER,
    "HumanMessageChunk": MessageKind.USER,
    "ai": MessageKind.MODEL,
    "AIMessageChunk": MessageKind.MODEL,
}

_PENDING_REPLAYS: "WeakKeyDictionary[Fence, BoundedDict[object, dict[str, MissedCall]]]" = WeakKeyDictionary()
"""Calls between steps 1 and 3, by fence, agent and tool_call_id.

They are held here because their results must not enter the graph state before the hooks have run.
"""

_REPLAYED_IDS_BY_RUN: "WeakKeyDictionary[ExclusiveRun, set[str]]" = WeakKeyDictionary()
_STARTED_RUNS: "WeakSet[object]" = WeakSet()


# ---- one request to the model ---------------------------------------------------------------------------------------


class ModelNodeRun:
    """One execution of the model node. Fetch the additions for `history` and pass them to `set_additions` first."""

    def __init__(self, fence: Fence, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self._stored = _to_messages(get_messages(state))
        self._stable_count = _count_stable_prefix(self._stored)
        self._config = config
        self._pending_replays = _PENDING_REPLAYS.setdefault(fence, BoundedDict(_MAX_AGENTS))
        self._agent_key = _get_agent_key(config)
        self._rejected: list[BaseMessage] = []
        """Restored messages that the model provider rejected."""
        self._run_key = _get_run_key()
        is_first_request = self._run_key not in _STARTED_RUNS
        bookmark = _get_bookmark(state)
        if is_first_request and TurnIds.of_run(config.get("configurable"), None):
            # Use the bookmark on the messages: an edit may have removed some that the state's bookmark covers.
            bookmark = None
        history = _build_history(self._stored, bookmark, config, tools, self._stable_count)
        # A user's denial resumes the graph as a new run, so it can only precede a run's first request.
        if not is_first_request:
            history = replace(history, bypassed=())
        self.history = replace(history, begins_run=is_first_request and not self._filter_tail(MessageKind.RESTORED))
        self.additions = Restored()
        self._is_unchanged = False
        """Whether the stored messages can be sent as they are."""

    def set_additions(self, additions: Restored) -> None:
        """Store the additions, plus the notices still due for calls that were just replayed."""
        notices = _collect_notices(self._filter_tail(MessageKind.EARLIER))
        history_text = "\n".join(self.history.said) if notices else ""
        linking_notices = _collect_notices(self._filter_tail(MessageKind.RESTORED), only_closed=True)
        self.additions = additions.with_lines(
            [*(notice for notice in notices if notice not in history_text), *linking_notices]
        )
        recent = self._stored[self._stable_count :]
        self._is_unchanged = _are_identical(self._arrange(recent), recent)

    def _filter_tail(self, *kinds: MessageKind) -> list[BaseMessage]:
        tail = history_rules.get_tail(_wrap_messages(self._stored[self._stable_count :]))
        return [message.item for message in tail if message.kind in kinds]

    def _build_text_message(self, role: str, text: str) -> Any:
        return hide_from_message_stream(HumanMessage(text) if role == "user" else AIMessage(text), self._config)

    def start_replay(self, return_direct_tools: Collection[str] = ()) -> AIMessage | None:
        """Step 1: return the replay message, or None if there is nothing to replay.

        Each call is replayed at most once. If that yields no result, or if its tool would end the run, the model gets a
        description of the call instead of the result.
        """
        pending = self._pending_replays.get(self._agent_key, {})
        replayed_ids: Collection[str] = pending
        run = find_exclusive_run(self._config)
        if run is not None:
            # Ignore replays started by a superseded run. Count this run's own, and those whose results are the last
            # messages in the state, as happens after an interrupt.
            results: Any = takewhile(lambda message: message.type == "tool", reversed(self._stored))
            replayed_ids = pending.keys() & {
                *_REPLAYED_IDS_BY_RUN.get(run, ()),
                *(result.tool_call_id for result in results),
            }
        lost = [
            call for call in (*self.additions.in_place, *self.additions.calls) if call.tool_call_id not in replayed_ids
        ]
        calls = [call for call in lost if call.error is None and call.name not in return_direct_tools]
        if not calls:
            return None
        calls = _group_by_turn(calls)[0]
        self._pending_replays[self._agent_key] = pending | {call.tool_call_id: call for call in calls}
        if run is not None:
            _REPLAYED_IDS_BY_RUN.setdefault(run, set()).update(call.tool_call_id for call in calls)
        return _build_replay_message(calls, self.additions.in_place)

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        """Step 3: return the messages to send. Other middleware may have filtered `messages`."""
        if self._is_unchanged and _are_identical(messages, self._stored):
            return list(messages)
        messages = _to_messages(messages)
        has_same_prefix = messages[: self._stable_count + 1] == self._stored[: self._stable_count + 1]
        stable_count = self._stable_count if has_same_prefix else 0
        return [*messages[:stable_count], *self._arrange(messages[stable_count:])]

    def _arrange(self, recent: Sequence[BaseMessage]) -> list[Any]:
        """Merge the additions into the messages after the stable prefix."""
        wrapped = _wrap_messages(recent)
        accepted = [message for message in wrapped if not _has_id_in(message.item, self._rejected)]
        bridge = Message(MessageKind.BRIDGE, hide_from_message_stream(AIMessage(history_rules.BRIDGE), self._config))
        arranged = history_rules.arrange_messages(
            [*accepted, *self._build_missing_messages(accepted)], bridge, self._build_text_message
        )
        return list(map(_unwrap_message, arranged))

    def fall_back_to_notice(self) -> bool:
        """Replace restored calls with a notice after the provider rejected them. Return False if that is impossible."""
        restored = self._filter_tail(MessageKind.RESTORED, MessageKind.EARLIER)
        if self._rejected or not self._is_editable or not (restored or self.additions.calls):
            return False
        self._rejected = restored
        self._is_unchanged = False
        self.additions = self.additions.as_note().with_lines(_collect_notices(restored))
        return True

    def finish(self) -> list[Any]:
        """Return the state update that makes the stored messages match what the model received."""
        self._pending_replays.pop(self._agent_key, None)
        if self._run_key is not None:
            _STARTED_RUNS.add(self._run_key)
        if not self._is_editable:
            return [message.item for message in self._build_missing_messages(_wrap_messages(self._stored))]
        if self._is_unchanged:
            return []
        old = self._stored[self._stable_count :]
        new = self._arrange(old)
        # The reducer can only replace by id or append, so reordering means rewriting the entire list.
        if [message.id for message in old] != [message.id for message in new[: len(old)]]:
            return [
                hide_from_message_stream(RemoveMessage(id=REMOVE_ALL_MESSAGES), self._config),
                *self._stored[: self._stable_count],
                *new,
            ]
        changed = [after for before, after in zip(old, new, strict=False) if after is not before]
        return [*changed, *new[len(old) :]]

    @property
    def _is_editable(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self._stored[self._stable_count :])

    def _build_missing_messages(self, messages: list[WrappedMessage]) -> list[WrappedMessage]:
        """Build the results, bridge, notice and calls still missing at step 3, in append order."""
        in_place = {call.tool_call_id: call for call in self.additions.in_place}
        added: list[BaseMessage] = []
        for tool_call in reversed(history_rules.find_unanswered_calls(messages)):
            if (call := in_place.pop(tool_call.tool_call_id, None)) is not None:
                added.append(self._build_fallback_result(call))
            else:
                added.append(
                    _build_tool_message(
                        tool_call.name, tool_call.tool_call_id, history_rules.get_placeholder_result(), is_error=True
                    )
                )
        if history_rules.needs_bridge([*messages, *_wrap_messages(added)]):
            added.append(AIMessage(history_rules.BRIDGE))
        if self.additions.note:
            added.append(HumanMessage(self.additions.note))
        for calls in _group_by_turn(self.additions.calls):
            added += [_build_replay_message(calls, ()), *map(self._build_fallback_result, calls)]
        return _wrap_messages([hide_from_message_stream(message, self._config) for message in added])

    def _build_fallback_result(self, call: MissedCall) -> ToolMessage:
        if call.error is not None:
            return _build_tool_message(call.name, call.tool_call_id, str(call.error), is_error=True)
        return _build_tool_message(call.name, call.tool_call_id, self.additions.left_out(call), is_error=False)


def _get_run_key() -> object:
    """Identify the graph run by its stream writer, as runs have no id. Return None outside a graph."""
    try:
        return get_stream_writer()
    except (KeyError, RuntimeError):
        return None


def is_replayed_call(state: Any, tool_call_id: str | None) -> bool:
    """Step 2: return whether a tool call comes from a replay message, in which case the tool must not run."""
    for message in reversed(get_messages(state)):
        if any(call["id"] == tool_call_id for call in getattr(message, "tool_calls", ())):
            return _REPLAY in message.response_metadata
    return False


def find_replayed_call(fence: Fence, config: RunnableConfig, tool_call_id: str | None) -> MissedCall | None:
    """Step 2: return the call with its recorded result, or None if another process started the replay."""
    return _PENDING_REPLAYS.get(fence, BoundedDict(0)).get(_get_agent_key(config), {}).get(tool_call_id or "")


def _group_by_turn(calls: Sequence[MissedCall]) -> list[list[MissedCall]]:
    """Split earlier-turn from current-turn calls, which go on opposite sides of the user message."""
    earlier = [call for call in calls if call.is_earlier]
    current = [call for call in calls if not call.is_earlier]
    return [group for group in (earlier, current) if group]


def _collect_notices(restored: Sequence[BaseMessage], *, only_closed: bool = False) -> list[str]:
    replay_metadata = [
        message.response_metadata[_REPLAY][call["id"]]
        for message in restored
        for call in getattr(message, "tool_calls", ())
    ]
    return [metadata["note"] for metadata in replay_metadata if metadata.get("closed") or not only_closed]


def _build_replay_message(calls: Sequence[MissedCall], in_place: Sequence[MissedCall]) -> AIMessage:
    in_place_ids = {call.tool_call_id for call in in_place}
    tool_calls = [{"name": call.name, "args": call.arguments, "id": call.tool_call_id} for call in calls]
    replay_metadata = {}
    for call in calls:
        success = call.call_id if call.error is None else None
        replay_metadata[call.tool_call_id] = {
            "note": call.note,
            "in_place": call.tool_call_id in in_place_ids,
            "success": success,
            "closed": call.is_closed,
        }
    return AIMessage("", tool_calls=tool_calls, response_metadata={_REPLAY: replay_metadata})


def _build_tool_message(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    return ToolMessage(
        text, name=name, tool_call_id=tool_call_id, status=status, response_metadata={FENCED_RESULT: True}
    )


def _are_identical(messages: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(messages) == len(others) and all(map(is_, messages, others))


def _has_id_in(message: BaseMessage, others: Sequence[BaseMessage]) -> bool:
    return any(message.id == other.id for other in others)


# ---- message conversion ----------------------------------------------------------------------------------------------


def get_messages(state: Any) -> Sequence[Any]:
    """Return the messages of a graph state, which may be a list, a dict or an object."""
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
    repairs = {result.tool_call_id: result for result in results if result.tool_call_id not in answered}
    if not repairs:
        return state
    messages = []
    for message in stored:
        messages.append(message)
        for call in getattr(message, "invalid_tool_calls", ()):
            if repair := repairs.pop(call["id"], None):
                repair.id = repair.id or str(uuid4())
                messages.append(repair)
    return {**state, "messages": messages}


def _to_messages(messages: Sequence[Any]) -> list[BaseMessage]:
    if all(issubclass(cls, BaseMessage) for cls in set(map(type, messages))):
        return list(messages)
    return convert_to_messages(messages)


def _count_stable_prefix(messages: Sequence[Any]) -> int:
    """Count the leading messages that `finish` already stored in final order, so that they can be skipped.

    These precede the last reply that has a bookmark. Return 0 if the application has since broken their order.
    """
    bookmark_indexes = (
        index for index in reversed(range(len(messages))) if messages[index].response_metadata.get(BOOKMARK)
    )
    stable_count = next(bookmark_indexes, 0)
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


def _wrap_messages(messages: Sequence[BaseMessage]) -> list[WrappedMessage]:
    wrapped: list[WrappedMessage] = []
    replay_metadata: Mapping[str, Any] = {}
    for index, message in enumerate(messages):
        if isinstance(message, AIMessage):
            replay_metadata = message.response_metadata.get(_REPLAY, {})
        if isinstance(message, AIMessage) and replay_metadata:
            wrapped += _prune_replay_message(message, messages[index + 1 :])
        elif not isinstance(message, ToolMessage) or message.tool_call_id not in replay_metadata:
            wrapped.append(_wrap_message(message))
        elif _is_restored_result(message):
            result = _mark_fenced(message)
            in_place = replay_metadata[message.tool_call_id]["in_place"]
            kind = history_rules.classify_restored_id(message.tool_call_id)
            wrapped.append(_wrap_message(result) if in_place else Message(kind, result))
    return wrapped


def _wrap_message(message: BaseMessage) -> WrappedMessage:
    if isinstance(message, ToolMessage):
        return Message(MessageKind.ANSWER, message, answers=message.tool_call_id)
    text = ""
    if isinstance(message.content, str):
        text = message.content
    if isinstance(message, AIMessage):
        calls = [AskedCall(call["id"], call["name"], call["args"]) for call in message.tool_calls if call["id"]]
        calls += [AskedCall(call["id"], call["name"] or "", {}) for call in message.invalid_tool_calls if call["id"]]
        return Message(history_rules.classify_text(MessageKind.MODEL, text), message, calls)
    if not isinstance(message, HumanMessage):
        return Message(MessageKind.OTHER, message)
    kind = history_rules.classify_text(MessageKind.USER, text)
    return Message(kind, message, note=text if kind is MessageKind.NOTE else "")


def _prune_replay_message(replay_message: AIMessage, following: Sequence[BaseMessage]) -> list[WrappedMessage]:
    """Drop the calls that got no result or were restored in place. Return [] if none remain."""
    answered = set()
    for message in following:
        if isinstance(message, AIMessage):
            break
        if isinstance(message, ToolMessage) and _is_restored_result(message):
            answered.add(message.tool_call_id)
    replay_metadata = replay_message.response_metadata[_REPLAY]
    remaining_ids = {
        tool_call_id for tool_call_id, metadata in replay_metadata.items() if not metadata["in_place"]
    } & answered
    calls = [call for call in replay_message.tool_calls if call["id"] in remaining_ids]
    if not calls:
        return []
    if len(calls) < len(replay_message.tool_calls):
        replay_message = replay_message.model_copy(update={"tool_calls": calls})
    return [Message(history_rules.classify_restored_id(calls[0]["id"]), replay_message)]


def _is_restored_result(message: ToolMessage) -> bool:
    """Exclude errors from other middleware, such as a denial: they say nothing about a call that already ran."""
    return message.status != "error" or FENCED_RESULT in message.response_metadata


def _mark_fenced(result: ToolMessage) -> ToolMessage:
    if FENCED_RESULT in result.response_metadata:
        return result
    return result.model_copy(update={"response_metadata": result.response_metadata | {FENCED_RESULT: True}})


def _unwrap_message(message: WrappedMessage) -> Any:
    if not message.note or message.kind is MessageKind.NOTE:
        return message.item
    content = message.item.content
    if isinstance(content, str):
        return message.item.model_copy(update={"content": history_rules.append_notice(content, message.note)})
    return message.item.model_copy(update={"content": [*content, {"type": "text", "text": message.note}]})


# ---- building a History ----------------------------------------------------------------------------------------------


def build_history(state: Any, config: RunnableConfig) -> History:
    """Describe a graph state. If a subgraph or client kept only the messages, use the bookmark stored on them."""
    return _build_history(_to_messages(get_messages(state)), _get_bookmark(state), config, None, 0)


def _get_bookmark(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


def _build_history(
    stored: list[BaseMessage],
    bookmark: str | None,
    config: RunnableConfig,
    tools: Collection[str] | None,
    stable_count: int,
) -> History:
    if stable_count and bookmark not in (None, stored[stable_count].response_metadata[BOOKMARK]):
        stable_count = 0
    wrapped = _wrap_messages(stored[stable_count:])
    messages = [message.item for message in wrapped]
    bookmarks = [
        (index, candidate)
        for index, message in enumerate(messages)
        if (candidate := message.response_metadata.get(BOOKMARK))
    ]
    if bookmarks and not bookmark:
        bookmark = bookmarks[-1][1]
    bookmark_index = max((index for index, candidate in bookmarks if candidate == bookmark), default=None)
    after_bookmark = messages[bookmark_index:]
    is_only_in_state = bookmark is not None and bookmark_index is None

    tool_by_id = {call["id"]: call["name"] for message in after_bookmark for call in getattr(message, "tool_calls", ())}
    namespace = _get_namespace(config)
    # Treat the calls of parallel agents as answered, so that they are not restored into this history.
    answered = [
        (tool_call_id, name)
        for call_namespace, tool_call_id, name in get_step_calls(config)
        if call_namespace != namespace
    ]
    for message in after_bookmark:
        if isinstance(message, ToolMessage) and not history_rules.is_placeholder_result(message.text):
            answered.append((message.tool_call_id, message.name or tool_by_id.get(message.tool_call_id, "")))

    unanswered = history_rules.find_unanswered_calls(wrapped)
    successes = _find_restored_successes(stored[stable_count:], {tool_call_id for tool_call_id, _ in answered})
    return History(
        get_thread_id(config),
        bookmark,
        answered,
        LazyList(partial(_list_texts, stored, stable_count, messages)),
        LazyList(partial(_list_tool_call_ids, stored, stable_count, messages)),
        tools,
        unanswered,
        successes=successes,
        turn=_find_turn(stored, config),
        inserts_earlier_calls=True,
        messages=() if is_only_in_state else wrapped[bookmark_index:],
        answers_to=partial(_get_unverified_results, after_bookmark),
        bypassed={
            result_id
            for result_id in history_rules.find_unread_result_ids(wrapped)
            if _get_unverified_results(after_bookmark, result_id)
        },
        list_calls=partial(_list_calls, stored),
    )


def _list_texts(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    texts = [_get_text(message) for message in stored[:stable_count] if message.type in ("human", "tool")]
    return texts + [_get_text(message) for message in recent if isinstance(message, HumanMessage | ToolMessage)]


def _list_tool_call_ids(stored: Sequence[Any], stable_count: int, recent: Sequence[Any]) -> list[str]:
    """List all tool_call_ids. In the stable prefix every call has a result, so the results supply the ids."""
    ids = [message.tool_call_id for message in stored[:stable_count] if message.type == "tool"]
    replies = [message for message in recent if isinstance(message, AIMessage)]
    return ids + [call["id"] or "" for reply in replies for call in reply.tool_calls]


def _list_calls(stored: Sequence[Any]) -> list[tuple[str, str]]:
    replies = [message.item for message in _wrap_messages(stored) if isinstance(message.item, AIMessage)]
    return [(call["id"] or "", call["name"]) for reply in replies for call in reply.tool_calls]


def find_turn(state: Any, config: RunnableConfig) -> Turn | None:
    try:
        messages = _to_messages(get_messages(state))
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
    return replace(
        turn, texts=cache(lambda: build_text_turn([*_iter_exchanges_reversed(messages)][::-1], _CONTENT_READER))
    )


def find_exclusive_run(config: RunnableConfig) -> ExclusiveRun | None:
    options = config.get("configurable", {})
    return get_or_create_run(get_thread_id(config), str(options["turn"])) if is_exclusive(options) else None


def _iter_exchanges_reversed(messages: Sequence[BaseMessage]) -> Iterator[WrappedMessage]:
    """Yield each user message and the model's last reply to it, newest first."""
    has_reply = False
    for message in reversed(messages):
        kind = _KIND_BY_TYPE.get(message.type)
        if kind is None or (kind is MessageKind.MODEL and (has_reply or _REPLAY in message.response_metadata)):
            continue
        if not isinstance(message.content, str) or history_rules.classify_text(kind, message.content) is kind:
            has_reply = kind is MessageKind.MODEL
            yield Message(kind, message)


def _get_text(message: BaseMessage) -> str:
    return message.content if isinstance(message.content, str) else message.text


def _get_attachments(message: BaseMessage) -> list[Any]:
    blocks = message.content if isinstance(message.content, list) else []
    return [block for block in blocks if isinstance(block, dict) and block.get("type") != "text"]


_CONTENT_READER = ContentReader[Any](_get_text, _get_attachments, lambda message: message.id)


def _find_restored_successes(stored: Sequence[BaseMessage], answered_ids: Collection[str]) -> set[str]:
    """Return the call_ids of successful calls that were replayed into the history."""
    successes = set()
    for message in stored:
        for tool_call_id, metadata in message.response_metadata.get(_REPLAY, {}).items():
            if metadata["success"] and tool_call_id in answered_ids:
                successes.add(metadata["success"])
    return successes


def _may_be_denial(result: ToolMessage) -> bool:
    return FENCED_RESULT not in result.response_metadata or NO_FENCED_CALL in result.response_metadata


def _get_unverified_results(messages: Sequence[BaseMessage], tool_call_id: str) -> list[Any]:
    """Return the contents of a call's results, or [] if all are known to come from a fenced call."""
    results = [
        message for message in messages if isinstance(message, ToolMessage) and message.tool_call_id == tool_call_id
    ]
    if not any(map(_may_be_denial, results)):
        return []
    return [result.content for result in results]


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})


# ---- agents that share a thread -------------------------------------------------------------------------------------


def get_thread_id(config: RunnableConfig) -> str | None:
    thread = config.get("configurable", {}).get("thread_id")
    if thread is None:
        return None
    return str(thread)


def _get_namespace(config: RunnableConfig) -> str:
    """Return the path of the node's subgraph, or "" for the root graph."""
    return config.get("configurable", {}).get("checkpoint_ns", "").rpartition("|")[0]


def _get_agent_key(config: RunnableConfig) -> tuple[str | None, str]:
    return get_thread_id(config), _get_namespace(config)


def record_call(config: RunnableConfig, tool_call_id: str, name: str) -> None:
    """Register a call so that parallel agents on the same thread do not treat it as lost."""
    get_step_calls(config).append((_get_namespace(config), tool_call_id, name))


def get_step_calls(config: RunnableConfig) -> list[tuple[str, str, str]]:
    """Return the (namespace, tool_call_id, tool) of each subgraph call so far in the root graph's current step."""
    step = config.get("configurable", {}).get("checkpoint_map", {}).get("")
    if _get_namespace(config) and step and current_model_call() is None:
        return _get_shared_call_list(get_thread_id(config), step)
    return []


@lru_cache(maxsize=4096)
def _get_shared_call_list(thread: str | None, checkpoint_id: str) -> list[tuple[str, str, str]]:
    """Return one mutable list per step. The cache serves as a bounded defaultdict."""
    return []
