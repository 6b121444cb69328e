"""Repair the messages of a LangChain chat for one model request, so that they agree with the log of tool calls.

Each time the model node executes, `FenceMiddleware` looks up what the messages lack, say after a crash, and calls:

1. `start_replay`. A lost call is *replayed*: requested again, so that the tool node returns its logged result through
   the other middleware. If there is such a call, the model node stops here, and executes again after the tool node.
2. `build_model_input`, which adds whatever is still missing, and moves each result directly after its call.
3. `commit` after the model's reply, to store the messages as they were sent.

If the provider rejects the added calls, they are replaced with a *note*, a text such as "book(seat=12) was done".
Only the snapshot's `recent` messages need repair, because earlier requests have repaired the rest.
"""

from collections.abc import Collection, Sequence
from operator import is_
from typing import Any

from epochfence.agents.frameworks.langchain.additions import build_missing_messages
from epochfence.agents.frameworks.langchain.history import MessageSnapshot
from epochfence.agents.frameworks.langchain.langgraph_streams import hide_from_message_stream
from epochfence.agents.frameworks.langchain.messages import (
    HAS_OTHER_RESULT,
    NOTE_TEXT,
    REPLAY_KEY,
    to_messages,
    unwrap_message,
    wrap_messages,
)
from epochfence.agents.frameworks.langchain.replay import ReplayTracker
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, RemoveMessage
    from langgraph.graph.message import REMOVE_ALL_MESSAGES


class HistoryRepair:
    """Applies `additions` (lost calls, lost results and a note) to a snapshot of the graph state's messages."""

    def __init__(self, snapshot: MessageSnapshot, replays: ReplayTracker, additions: Restored) -> None:
        self.snapshot = snapshot
        self.new_bookmark = additions.bookmark  # the log position that the repaired messages reflect
        self._replays = replays
        self._additions = additions.with_lines(_list_notes_for_ambiguous_replays(snapshot))
        self._rejected_by_provider: list[BaseMessage] = []
        self._is_unchanged = _are_identical(self._repair(snapshot.recent), snapshot.recent)

    def start_replay(self, excluded_tools: Collection[str] = ()) -> AIMessage | None:
        """Return a message that requests the lost calls again, or None if there is nothing to replay."""
        return self._replays.start(self._additions, self.snapshot.messages, excluded_tools)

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

    def replace_calls_with_note(self) -> bool:
        """Prepare a second attempt after the provider rejected the added calls. Return False if that is impossible."""
        replayed = self.snapshot.select_since_last_reply(MessageKind.RESTORED, MessageKind.EARLIER)
        has_added_calls = bool(replayed or self._additions.calls)
        if self._rejected_by_provider or not self.snapshot.is_editable or not has_added_calls:
            return False
        self._rejected_by_provider = replayed
        self._is_unchanged = False
        self._additions = self._additions.as_note().with_lines(_list_replay_notes(replayed))
        return True

    def commit(self) -> list[Any]:
        """Record that the model has replied, and return the update that makes the state's messages match its input."""
        snapshot = self.snapshot
        self._replays.clear()
        snapshot.record_model_reply()
        if not snapshot.is_editable:  # the graph's reducer can only append
            added = build_missing_messages(wrap_messages(snapshot.messages), self._additions, snapshot.config)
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
        # Some providers reject a user message right after a tool result.
        filler = Message(MessageKind.BRIDGE, self._build_text_message("assistant", rules.FILLER_REPLY))
        wrapped += build_missing_messages(wrapped, self._additions, self.snapshot.config)
        return list(map(unwrap_message, ordering.arrange_messages(wrapped, filler, self._build_text_message)))

    def _build_text_message(self, role: str, text: str) -> Any:
        return hide_from_message_stream(HumanMessage(text) if role == "user" else AIMessage(text), self.snapshot.config)


class NoRepair(HistoryRepair):
    """Leaves the messages unchanged, for `FenceMiddleware(restore="nothing")`."""

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        return list(messages)

    def commit(self) -> list[Any]:
        return []


def _are_identical(messages: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(messages) == len(others) and all(map(is_, messages, others))


def _list_notes_for_ambiguous_replays(snapshot: MessageSnapshot) -> list[str]:
    # A call that predates the latest user message could be mistaken for the response to it.
    notes = _list_replay_notes(snapshot.select_since_last_reply(MessageKind.EARLIER))
    already_said = "\n".join(snapshot.history.said) if notes else ""
    new_notes = [note for note in notes if note not in already_said]
    # If the application has saved "Stopped" as the call's result, its replay would look like a second call.
    this_turn = _list_metadata(snapshot.select_since_last_reply(MessageKind.RESTORED))
    return new_notes + [metadata[NOTE_TEXT] for metadata in this_turn if metadata.get(HAS_OTHER_RESULT)]


def _list_replay_notes(replayed: Sequence[BaseMessage]) -> list[str]:
    return [metadata[NOTE_TEXT] for metadata in _list_metadata(replayed)]


def _list_metadata(replayed: Sequence[BaseMessage]) -> list[dict[str, Any]]:
    return [
        message.response_metadata[REPLAY_KEY][call["id"]]
        for message in replayed
        for call in getattr(message, "tool_calls", ())
    ]
