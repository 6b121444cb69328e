"""Choose the notes that explain replayed calls to the model.

A call lost in a crash is *replayed*: a generated AIMessage requests it again, and the tool node returns its logged
result. That message's metadata has a note for each call, such as "book(seat=12) was done".
"""

from collections.abc import Sequence
from typing import Any

from epochfence.agents.history.langchain_history import MessageSnapshot
from epochfence.agents.history.langchain_messages import (
    HAS_OTHER_RESULT,
    NOTE_TEXT,
    REPLAY_KEY,
)
from epochfence.agents.history.rules import MessageKind
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import BaseMessage


def list_new_replays(snapshot: MessageSnapshot) -> list[BaseMessage]:
    """Return the calls and results that were replayed since the model's last reply."""
    return snapshot.select_since_last_reply(MessageKind.RESTORED, MessageKind.EARLIER)


def list_notes_for_ambiguous_replays(snapshot: MessageSnapshot) -> list[str]:
    # A call that predates the latest user message could be mistaken for the response to it.
    notes = list_replay_notes(snapshot.select_since_last_reply(MessageKind.EARLIER))
    already_said = "\n".join(snapshot.history.said) if notes else ""
    new_notes = [note for note in notes if note not in already_said]
    # If the application has saved "Stopped" as the call's result, its replay would look like a second call.
    this_turn = _list_metadata(snapshot.select_since_last_reply(MessageKind.RESTORED))
    return new_notes + [metadata[NOTE_TEXT] for metadata in this_turn if metadata.get(HAS_OTHER_RESULT)]


def list_replay_notes(replayed: Sequence[BaseMessage]) -> list[str]:
    return [metadata[NOTE_TEXT] for metadata in _list_metadata(replayed)]


def _list_metadata(replayed: Sequence[BaseMessage]) -> list[dict[str, Any]]:
    return [
        message.response_metadata[REPLAY_KEY][call["id"]]
        for message in replayed
        for call in getattr(message, "tool_calls", ())
    ]
