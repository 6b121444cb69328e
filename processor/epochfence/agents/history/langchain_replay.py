"""Puts tool results that a crash has lost back into a LangChain message history.

Suppose that `book_flight` succeeds, and the process dies before LangGraph saves the result. The model would book again.
epochfence's log still has the result, but it cannot simply be inserted: it must pass through the application's other
middleware (for redaction, say), and one middleware cannot invoke another's hooks. So it is *replayed* through the
graph.

Each time the model node executes, the middleware in `agents/langchain.py` creates a `ModelNodeRun`, compares its
`history` with the log, and passes what is missing to `set_additions`. Then:

1. If calls are missing, `start_replay` builds an AIMessage that requests them. The node returns this *replay message*
   instead of calling the model.
2. The graph routes it to the tools. There `is_replayed_call` and `find_replayed_call` make each tool return its
   recorded result without running.
3. The model node executes again, with nothing left to replay. `build_model_input` puts the messages in a valid order
   for the model. After the model's reply, `finish` returns the state update that stores this order.

Whatever cannot be shown as a tool result is described to the model in a *notice*, an added text message. If the
provider rejects the replayed calls in step 3, `fall_back_to_notice` turns them into a notice for a second attempt.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import takewhile
from operator import is_
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from epochfence.agents.fence import Fence
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.langchain_history import describe_messages, get_bookmark
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    REPLAY_KEY,
    WrappedMessage,
    count_stable_prefix,
    get_messages,
    to_messages,
    unwrap_message,
    wrap_messages,
)
from epochfence.agents.history.langgraph_runs import find_exclusive_run, get_agent_key
from epochfence.agents.history.langgraph_streams import hide_from_message_stream
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turns import TurnIds
from epochfence.agents.restoring import History, HistoryAdditions
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.errors import extra
from epochfence.system.bounded_dict import BoundedDict

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, RemoveMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer
    from langgraph.graph.message import REMOVE_ALL_MESSAGES


_MAX_AGENTS = 1024

# Keys of the metadata that a replay message stores about each of its calls.
_NOTICE = "note"
_HAS_OTHER_RESULT = "closed"

# The kinds of a replay message and its results. A turn begins with a user message.
_REPLAYED_FROM_THIS_TURN = MessageKind.RESTORED
_REPLAYED_FROM_EARLIER_TURN = MessageKind.EARLIER

_PENDING_REPLAYS: "WeakKeyDictionary[Fence, BoundedDict[object, dict[str, MissedCall]]]" = WeakKeyDictionary()
"""Calls between steps 1 and 3, by fence, agent and tool_call_id.

They are held here because their results must not enter the graph state before the hooks have run.
"""

_REPLAYED_IDS_BY_EXCLUSIVE_RUN: "WeakKeyDictionary[ExclusiveRun, set[str]]" = WeakKeyDictionary()
"""An *exclusive run* is one that is stopped when a newer run of its conversation starts."""
_GRAPH_RUNS_WITH_REPLY: "WeakSet[object]" = WeakSet()


class ModelNodeRun:
    """One execution of the model node. A graph run (one `invoke` or `stream`) usually has several."""

    def __init__(self, fence: Fence, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self._stored = to_messages(get_messages(state))
        self._stable_count = count_stable_prefix(self._stored)
        """How many leading messages an earlier execution has put in final order. Only `_recent` is rearranged."""
        self._config = config
        self._pending_replays = _PENDING_REPLAYS.setdefault(fence, BoundedDict(_MAX_AGENTS))
        self._agent_key = get_agent_key(config)
        self._graph_run_key = _get_graph_run_key()
        self.history = self._describe_history(state, tools)

        # Updated by `set_additions` and `fall_back_to_notice`.
        self.additions = HistoryAdditions()
        self._can_send_as_stored = False
        self._rejected_replays: list[BaseMessage] = []

    @property
    def _recent(self) -> list[BaseMessage]:
        return self._stored[self._stable_count :]

    def _describe_history(self, state: Any, tools: Collection[str] | None) -> History:
        """Describe the stored messages in the framework-independent form that is compared with the log."""
        has_model_replied = self._graph_run_key in _GRAPH_RUNS_WITH_REPLY
        bookmark = self._choose_bookmark(state, has_model_replied=has_model_replied)
        history = describe_messages(self._stored, bookmark, self._config, tools, self._stable_count)
        if has_model_replied:
            # An unverified result may be a user's refusal to approve a call. Asking for approval ends a graph
            # run and the user's response starts a new one, so no refusal can appear in the middle of a run.
            return replace(history, bypassed=(), begins_run=False)
        follows_replay = bool(self._filter_since_last_reply(_REPLAYED_FROM_THIS_TURN))
        return replace(history, begins_run=not follows_replay)

    def _choose_bookmark(self, state: Any, *, has_model_replied: bool) -> str | None:
        """Return the log position that the history reflects, or None to use the one saved on its last model reply.

        An application that passes turn ids may remove messages between graph runs, as when a user edits one. The
        position in the graph state is then too far ahead.
        """
        may_be_truncated = not has_model_replied and _has_turn_ids(self._config)
        return None if may_be_truncated else get_bookmark(state)

    def set_additions(self, additions: HistoryAdditions) -> None:
        """Store what the history lacks. Call this before any other method."""
        self.additions = additions.with_notice_lines(self._collect_due_notices())
        self._can_send_as_stored = _are_identical(self._arrange(self._recent), self._recent)

    def _collect_due_notices(self) -> list[str]:
        """Return the notices about calls that were just replayed, which step 1 saved on the replay message.

        The history no longer lacks these calls, but two kinds still need an explanation:

        - A call from an earlier turn, unless the history already has its notice.
        - A call from this turn that the history also has with another result, such as "Stopped". Without a notice, it
          would look like two calls.
        """
        notices = _collect_notices(self._filter_since_last_reply(_REPLAYED_FROM_EARLIER_TURN))
        user_and_tool_text = "\n".join(self.history.visible_texts) if notices else ""
        due = [notice for notice in notices if notice not in user_and_tool_text]
        from_this_turn = _list_replay_metadata(self._filter_since_last_reply(_REPLAYED_FROM_THIS_TURN))
        return due + [metadata[_NOTICE] for metadata in from_this_turn if metadata.get(_HAS_OTHER_RESULT)]

    def _filter_since_last_reply(self, *kinds: MessageKind) -> list[BaseMessage]:
        tail = ordering.get_tail(wrap_messages(self._recent))
        return [message.item for message in tail if message.kind in kinds]

    def _build_text_message(self, role: str, text: str) -> Any:
        return hide_from_message_stream(HumanMessage(text) if role == "user" else AIMessage(text), self._config)

    def start_replay(self, return_direct_tools: Collection[str] = ()) -> AIMessage | None:
        """Step 1: return the replay message, or None if there is nothing to replay."""
        pending = self._pending_replays.get(self._agent_key, {})
        exclusive_run = find_exclusive_run(self._config)
        replayed_ids = self._find_replayed_ids(pending, exclusive_run)
        calls = _select_calls_to_replay(self.additions, replayed_ids, return_direct_tools)
        if not calls:
            return None
        self._pending_replays[self._agent_key] = pending | {call.tool_call_id: call for call in calls}
        if exclusive_run is not None:
            _REPLAYED_IDS_BY_EXCLUSIVE_RUN.setdefault(exclusive_run, set()).update(call.tool_call_id for call in calls)
        return _build_replay_message(calls, self.additions.recovered_results)

    def _find_replayed_ids(self, pending: dict[str, MissedCall], exclusive_run: ExclusiveRun | None) -> Collection[str]:
        """Return the tool_call_ids that have had their one replay. Normally these are all the pending ones.

        An older exclusive run may have been stopped between steps 1 and 2, and its replay must then be repeated. So a
        replay counts only if this run started it, or if its result ends the history, as after a LangGraph interrupt.
        """
        if exclusive_run is None:
            return pending
        results: Any = takewhile(lambda message: message.type == "tool", reversed(self._stored))
        trailing_ids = {result.tool_call_id for result in results}
        return pending.keys() & trailing_ids.union(_REPLAYED_IDS_BY_EXCLUSIVE_RUN.get(exclusive_run, ()))

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        """Step 3: return the messages to send. Other middleware may have filtered `messages`."""
        if self._can_send_as_stored and _are_identical(messages, self._stored):
            return list(messages)
        messages = to_messages(messages)
        # The stable messages end just before a model reply. Compare that reply too, to confirm the boundary.
        has_same_prefix = messages[: self._stable_count + 1] == self._stored[: self._stable_count + 1]
        stable_count = self._stable_count if has_same_prefix else 0
        return [*messages[:stable_count], *self._arrange(messages[stable_count:])]

    def _arrange(self, recent: Sequence[BaseMessage]) -> list[Any]:
        wrapped = wrap_messages(recent)
        accepted = [message for message in wrapped if not _has_id_in(message.item, self._rejected_replays)]
        # The bridge is a filler reply, since some providers reject a user message right after a tool result.
        bridge = Message(MessageKind.BRIDGE, hide_from_message_stream(AIMessage(rules.BRIDGE), self._config))
        messages = accepted + self._build_missing_messages(accepted)
        arranged = ordering.arrange_messages(messages, bridge, self._build_text_message)
        return list(map(unwrap_message, arranged))

    def fall_back_to_notice(self) -> bool:
        """Replace replayed calls with a notice after the provider rejected them. Return False if that is impossible."""
        replayed = self._filter_since_last_reply(_REPLAYED_FROM_THIS_TURN, _REPLAYED_FROM_EARLIER_TURN)
        if self._rejected_replays or not self._is_editable or not (replayed or self.additions.calls):
            return False
        self._rejected_replays = replayed
        self._can_send_as_stored = False
        self.additions = self.additions.with_calls_as_notice().with_notice_lines(_collect_notices(replayed))
        return True

    def finish(self) -> list[Any]:
        """Return the state update that makes the stored messages match what the model received."""
        self._pending_replays.pop(self._agent_key, None)
        if self._graph_run_key is not None:
            _GRAPH_RUNS_WITH_REPLY.add(self._graph_run_key)
        if not self._is_editable:
            return [message.item for message in self._build_missing_messages(wrap_messages(self._stored))]
        if self._can_send_as_stored:
            return []
        old = self._recent
        new = self._arrange(old)
        # The reducer can only replace by id or append, so reordering means rewriting the entire list.
        if [message.id for message in old] != [message.id for message in new[: len(old)]]:
            remove_all = hide_from_message_stream(RemoveMessage(id=REMOVE_ALL_MESSAGES), self._config)
            return [remove_all, *self._stored[: self._stable_count], *new]
        changed = [after for before, after in zip(old, new, strict=False) if after is not before]
        return [*changed, *new[len(old) :]]

    @property
    def _is_editable(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self._recent)

    def _build_missing_messages(self, messages: list[WrappedMessage]) -> list[WrappedMessage]:
        """Build the messages that no replay has supplied, in append order.

        Providers require a result for every tool call, so a call for which the log has none gets a placeholder.
        """
        recovered_results = {call.tool_call_id: call for call in self.additions.recovered_results}
        added: list[BaseMessage] = []
        for tool_call in reversed(ordering.find_unanswered_calls(messages)):
            if (call := recovered_results.pop(tool_call.tool_call_id, None)) is not None:
                added.append(self._build_fallback_result(call))
            else:
                text = rules.get_placeholder_result()
                added.append(_build_tool_message(tool_call.name, tool_call.tool_call_id, text, is_error=True))
        if ordering.needs_bridge([*messages, *wrap_messages(added)]):
            added.append(AIMessage(rules.BRIDGE))
        if self.additions.notice:
            added.append(HumanMessage(self.additions.notice))
        for calls in _group_by_turn(self.additions.calls):
            added += [_build_replay_message(calls, recovered_results=()), *map(self._build_fallback_result, calls)]
        return wrap_messages([hide_from_message_stream(message, self._config) for message in added])

    def _build_fallback_result(self, call: MissedCall) -> ToolMessage:
        """Return the call's error, or else its description. The real result is withheld, as no hook has seen it."""
        if call.error is not None:
            return _build_tool_message(call.name, call.tool_call_id, str(call.error), is_error=True)
        return _build_tool_message(
            call.name, call.tool_call_id, self.additions.describe_without_result(call), is_error=False
        )


def _has_turn_ids(config: RunnableConfig) -> bool:
    return bool(TurnIds.from_options(config.get("configurable"), message_id=None))


def _get_graph_run_key() -> object:
    """Identify the graph run by its stream writer, as runs have no id. Return None outside a graph."""
    try:
        return get_stream_writer()
    except (KeyError, RuntimeError):
        return None


def is_replayed_call(state: Any, tool_call_id: str | None) -> bool:
    """Step 2: return whether a tool call comes from a replay message, in which case the tool must not run."""
    for message in reversed(get_messages(state)):
        if any(call["id"] == tool_call_id for call in getattr(message, "tool_calls", ())):
            return REPLAY_KEY in message.response_metadata
    return False


def find_replayed_call(fence: Fence, config: RunnableConfig, tool_call_id: str | None) -> MissedCall | None:
    """Step 2: return the call with its recorded result, or None if another process started the replay."""
    return _PENDING_REPLAYS.get(fence, BoundedDict(0)).get(get_agent_key(config), {}).get(tool_call_id or "")


def _select_calls_to_replay(
    additions: HistoryAdditions, replayed_ids: Collection[str], return_direct_tools: Collection[str]
) -> list[MissedCall]:
    """Select the successful calls for one replay message. The node's next execution replays any other group.

    Each call is replayed at most once, and never if its tool would end the graph run. Whatever is still missing in
    step 3 gets `_build_fallback_result`.
    """
    missing = [*additions.recovered_results, *additions.calls]
    not_replayed = [call for call in missing if call.tool_call_id not in replayed_ids]
    replayable = [call for call in not_replayed if call.error is None and call.name not in return_direct_tools]
    return _group_by_turn(replayable)[0] if replayable else []


def _group_by_turn(calls: Sequence[MissedCall]) -> list[list[MissedCall]]:
    """Split earlier-turn from current-turn calls, which go on opposite sides of the user message."""
    earlier = [call for call in calls if call.is_from_earlier_turn]
    current = [call for call in calls if not call.is_from_earlier_turn]
    return [group for group in (earlier, current) if group]


def _list_replay_metadata(replayed: Sequence[BaseMessage]) -> list[dict[str, Any]]:
    return [
        message.response_metadata[REPLAY_KEY][call["id"]]
        for message in replayed
        for call in getattr(message, "tool_calls", ())
    ]


def _collect_notices(replayed: Sequence[BaseMessage]) -> list[str]:
    return [metadata[_NOTICE] for metadata in _list_replay_metadata(replayed)]


def _build_replay_message(calls: Sequence[MissedCall], recovered_results: Sequence[MissedCall]) -> AIMessage:
    in_place_ids = {call.tool_call_id for call in recovered_results}
    tool_calls = [{"name": call.name, "args": call.arguments, "id": call.tool_call_id} for call in calls]
    replay_metadata = {}
    for call in calls:
        success = call.call_id if call.error is None else None
        replay_metadata[call.tool_call_id] = {
            _NOTICE: call.notice,
            "in_place": call.tool_call_id in in_place_ids,
            "success": success,
            _HAS_OTHER_RESULT: call.has_other_result,
        }
    return AIMessage("", tool_calls=tool_calls, response_metadata={REPLAY_KEY: replay_metadata})


def _build_tool_message(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    metadata = {FENCED_RESULT: True}
    return ToolMessage(text, name=name, tool_call_id=tool_call_id, status=status, response_metadata=metadata)


def _are_identical(messages: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(messages) == len(others) and all(map(is_, messages, others))


def _has_id_in(message: BaseMessage, others: Sequence[BaseMessage]) -> bool:
    return any(message.id == other.id for other in others)
