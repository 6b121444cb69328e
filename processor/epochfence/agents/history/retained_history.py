"""The messages that an application retains when a user edits or regenerates one.

    user        "Book seat 12"      the last retained *turn*: a user message and the response to it
    assistant   book(seat=12)
    tool        "booked"            answers that call
    assistant   "Done"
    user        "Add a vegan meal"  just edited; its turn will be rerun

`rewind_position` looks for that last turn in the log, by its tool calls or its text, to undo all later calls.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.logged_turns import (
    ToolCallKey,
)
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests

_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)
"""Includes tools' answers, and lost calls that were restored from the log. Excludes instructions."""


@dataclass(frozen=True)
class RetainedHistory:
    """The retained messages. A `ToolCallKey` is (tool_call_id, tool name). Models reuse ids, so keys are counted."""

    digests: HistoryDigests | None
    """Hashes of each turn's user text and reply, since the log stores no text. None without a user message."""
    result_counts: Counter[ToolCallKey]
    """How often each call is answered. A framework adapter supplies this even if it supplies no `messages`."""
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if there is one."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmark_position: int | None = None
    """Set if a reply carries a *bookmark*: the position up to which the model had seen the log when it replied."""

    @property
    def dialogue(self) -> list[Message[Any]]:
        return [message for message in self.messages if message.kind in _DIALOGUE_KINDS]

    @property
    def last_turn_digests(self) -> TurnDigests:
        """The hashes of the last retained turn. They are empty strings if there is no such turn."""
        return self.digests.last_retained if self.digests else TurnDigests(turn_digest="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        """The last retained turn. A trailing user message starts no such turn, as it will be rerun."""
        user_indexes = [index for index, message in enumerate(self.dialogue[:-1]) if message.kind is MessageKind.USER]
        return self.dialogue[max(user_indexes, default=0) :]

    @property
    def has_turn_to_search_for(self) -> bool:
        """False if the bookmark already locates the last turn in the log, or if there is nothing to search by."""
        if self.bookmark_position is None:
            return self.digests is not None or bool(self.messages)
        # `messages[0]` has the bookmark. A single user message after it will be rerun, so it is no retained turn.
        later_kinds = [message.kind for message in self.messages[1:]]
        return MessageKind.MODEL in later_kinds or later_kinds.count(MessageKind.USER) > 1

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or its answer. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is MessageKind.ANSWER
        if not self.result_counts or self.digests is None:
            return False
        # Without messages, go by the newest turn's hashes: a response that has no text was a tool call.
        has_model_responded = not self.digests.awaits_reply
        has_reply_text = bool(self.digests.current.reply)
        return has_model_responded and not has_reply_text


def count_requested_calls(messages: Iterable[Message[Any]]) -> Counter[ToolCallKey]:
    replies = (message for message in messages if message.kind is MessageKind.MODEL)
    return Counter((call.tool_call_id, call.name) for reply in replies for call in reply.calls)


def count_completed_calls(dialogue: Sequence[Message[Any]]) -> Counter[ToolCallKey]:
    """Count the calls followed by an answer or a later message. Calls still pending at the end are excluded."""
    completed: Counter[ToolCallKey] = Counter()
    pending: Counter[ToolCallKey] = Counter()
    for message in dialogue:
        if message.calls:
            pending.update(count_requested_calls([message]))
            continue
        answered_call_id = message.answers
        for tool_call_id, tool in list(pending):
            if answered_call_id is None or answered_call_id == tool_call_id:
                completed[tool_call_id, tool] += pending.pop((tool_call_id, tool))
    return completed
