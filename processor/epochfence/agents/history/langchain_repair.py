"""Repair the messages of a LangChain chat for one model request, so that they agree with the log of tool calls.

Suppose that `book` succeeds, and the process dies before LangGraph saves the result. The model would book again. So
each time the model node executes, `FenceMiddleware` looks up what the messages are missing, and calls:

1. `start_replay`. A lost call is *replayed*: requested again, so that the tool node returns its logged result through
   the other middleware. If there is such a call, the model node stops here, and executes again after the tool node.
2. `build_model_input`, which adds whatever is still missing, and moves each result directly after its call.
3. `commit` after the model's reply, to store the messages as they were sent.

A *notice* is a text that tells the model about a call, such as "book(seat=12) was done". Of the snapshot's messages,
the *unread* ones follow the model's last reply, and the *recent* ones are the tail that may still need repair.
"""

from collections.abc import Collection, Sequence
from operator import is_
from typing import Any

from epochfence.agents.history import ordering, rules
from epochfence.agents.history.langchain_history import MessageSnapshot
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    HAS_OTHER_RESULT,
    NOTICE_TEXT,
    REPLAY_KEY,
    WrappedMessage,
    to_messages,
    unwrap_message,
    wrap_messages,
)
from epochfence.agents.history.langchain_replay import ReplayTracker, build_replay_message, group_by_turn
from epochfence.agents.history.langgraph_streams import hide_from_message_stream
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, RemoveMessage, ToolMessage
    from langchain_core.runnables import RunnableConfig
    from langgraph.graph.message import REMOVE_ALL_MESSAGES

_REPLAYED_THIS_TURN = MessageKind.RESTORED
_REPLAYED_EARLIER_TURN = MessageKind.EARLIER  # the original call predates the latest user message


class HistoryRepair:
    """Adds the `missing` calls, results and notice to a snapshot of the graph state's messages."""

    def __init__(self, snapshot: MessageSnapshot, replays: ReplayTracker, missing: Restored) -> None:
        self.snapshot = snapshot
        self.new_bookmark = missing.bookmark  # the log position that the repaired messages reflect
        self._replays = replays
        self._missing = missing.with_lines(_explain_replayed_calls(snapshot))
        self._rejected_by_provider: list[BaseMessage] = []
        self._is_unchanged = _are_identical(self._repair(snapshot.recent), snapshot.recent)

    def start_replay(self, excluded_tools: Collection[str] = ()) -> AIMessage | None:
        """Return a message that requests the lost calls again, or None if there is nothing to replay."""
        return self._replays.start(self._missing, self.snapshot.messages, excluded_tools)

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        """Return the messages to send. `messages` differs from the snapshot if other middleware has filtered it."""
        if self._is_unchanged and _are_identical(messages, self.snapshot.messages):
            return list(messages)
        messages = to_messages(messages)
        # Earlier requests have repaired everything before the model reply at `start`. Skip that part if it is intact.
        start = self.snapshot.recent_start
        if messages[: start + 1] != self.snapshot.messages[: start + 1]:
            start = 0
        return [*messages[:start], *self._repair(messages[start:])]

    def replace_calls_with_notice(self) -> bool:
        """Prepare a second attempt after the provider rejected the added calls. Return False if that is impossible."""
        replayed = self.snapshot.select_unread(_REPLAYED_THIS_TURN, _REPLAYED_EARLIER_TURN)
        has_added_calls = bool(replayed or self._missing.calls)
        if self._rejected_by_provider or not self.snapshot.is_editable or not has_added_calls:
            return False
        self._rejected_by_provider = replayed
        self._is_unchanged = False
        self._missing = self._missing.as_note().with_lines(_collect_notices(replayed))
        return True

    def commit(self) -> list[Any]:
        """Record that the model has replied, and return the update that makes the state's messages match its input."""
        snapshot = self.snapshot
        self._replays.clear()
        snapshot.record_model_reply()
        if not snapshot.is_editable:  # the graph's reducer can only append
            added = _build_missing_messages(wrap_messages(snapshot.messages), self._missing, snapshot.config)
            return [message.item for message in added]
        if self._is_unchanged:
            return []
        old = snapshot.recent
        new = self._repair(old)
        # The `add_messages` reducer can only replace by id or append, so reordering means rewriting the entire list.
        if [message.id for message in old] != [message.id for message in new[: len(old)]]:
            remove_all = hide_from_message_stream(RemoveMessage(id=REMOVE_ALL_MESSAGES), snapshot.config)
            return [remove_all, *snapshot.messages[: snapshot.recent_start], *new]
        changed = [after for before, after in zip(old, new, strict=False) if after is not before]
        return [*changed, *new[len(old) :]]

    def _repair(self, messages: Sequence[BaseMessage]) -> list[Any]:
        rejected_ids = [message.id for message in self._rejected_by_provider]
        # `ordering` works on framework-independent wrappers, whose `item` is the LangChain message.
        wrapped = [message for message in wrap_messages(messages) if message.item.id not in rejected_ids]
        # The bridge is a filler reply, since some providers reject a user message right after a tool result.
        bridge = Message(MessageKind.BRIDGE, self._build_text_message("assistant", rules.BRIDGE))
        wrapped += _build_missing_messages(wrapped, self._missing, self.snapshot.config)
        return list(map(unwrap_message, ordering.arrange_messages(wrapped, bridge, self._build_text_message)))

    def _build_text_message(self, role: str, text: str) -> Any:
        return hide_from_message_stream(HumanMessage(text) if role == "user" else AIMessage(text), self.snapshot.config)


class NoRepair(HistoryRepair):
    """Leaves the messages unchanged, for `FenceMiddleware(restore="nothing")`."""

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        return list(messages)

    def commit(self) -> list[Any]:
        return []


def _explain_replayed_calls(snapshot: MessageSnapshot) -> list[str]:
    """Return notices for the calls just replayed that the model could misread, such as those of an earlier turn."""
    notices = _collect_notices(snapshot.select_unread(_REPLAYED_EARLIER_TURN))
    visible_text = "\n".join(snapshot.history.said) if notices else ""
    new_notices = [notice for notice in notices if notice not in visible_text]
    # If the history already shows the call as "Stopped", its replay would look like a second call.
    this_turn = _list_replay_metadata(snapshot.select_unread(_REPLAYED_THIS_TURN))
    return new_notices + [metadata[NOTICE_TEXT] for metadata in this_turn if metadata.get(HAS_OTHER_RESULT)]


def _collect_notices(replayed: Sequence[BaseMessage]) -> list[str]:
    return [metadata[NOTICE_TEXT] for metadata in _list_replay_metadata(replayed)]


def _list_replay_metadata(replayed: Sequence[BaseMessage]) -> list[dict[str, Any]]:
    return [
        message.response_metadata[REPLAY_KEY][call["id"]]
        for message in replayed
        for call in getattr(message, "tool_calls", ())
    ]


def _are_identical(messages: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(messages) == len(others) and all(map(is_, messages, others))


def _build_missing_messages(
    messages: list[WrappedMessage], missing: Restored, config: RunnableConfig
) -> list[WrappedMessage]:
    """Return the messages to append to `messages`.

    Providers require a result for every tool call, so a call for which the log has none gets a placeholder.

    The history lacks the results in `missing.in_place`, and both call and result for `missing.calls`.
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


def _build_result(call: MissedCall, missing: Restored) -> ToolMessage:
    """Return the call's error, or else its description. The real result is withheld, as no middleware has seen it."""
    if call.error is not None:
        return _build_tool_message(call.name, call.tool_call_id, str(call.error), is_error=True)
    return _build_tool_message(call.name, call.tool_call_id, missing.left_out(call), is_error=False)


def _build_tool_message(name: str, tool_call_id: str, text: str, *, is_error: bool) -> ToolMessage:
    status = "error" if is_error else "success"
    metadata = {FENCED_RESULT: True}
    return ToolMessage(text, name=name, tool_call_id=tool_call_id, status=status, response_metadata=metadata)
