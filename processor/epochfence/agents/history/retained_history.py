"""The messages that an application keeps when a user edits or regenerates one, and the tool calls that they show.

`rewind_position` compares them with the log, to undo all later calls. A turn is a user message and the response to it.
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
"""ANSWER is a tool result. RESTORED is a lost call or result that epochfence added back from the log."""


@dataclass(frozen=True)
class RetainedHistory:
    """The retained messages. A `ToolCallKey` is (tool_call_id, tool name). Models reuse ids, so keys are counted."""

    digests: HistoryDigests | None
    """None if there is no user message."""
    result_counts: Counter[ToolCallKey]
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if there is one. Empty if the adapter does not supply messages."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmark_position: int | None = None
    """Set if a reply carries a *bookmark*: the position up to which the model had seen the log when it replied."""

    @property
    def dialogue(self) -> list[Message[Any]]:
        return [message for message in self.messages if message.kind in _DIALOGUE_KINDS]

    @property
    def last_retained(self) -> TurnDigests:
        return self.digests.last_retained if self.digests else TurnDigests(turn_digest="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        """The last retained turn. A trailing user message starts no such turn, as it will be rerun."""
        user_indexes = [index for index, message in enumerate(self.dialogue[:-1]) if message.kind is MessageKind.USER]
        return self.dialogue[max(user_indexes, default=0) :]

    @property
    def ends_at_last_shown_call(self) -> bool:
        """True if the last reply has the bookmark, or if there are no messages or digests to search by."""
        if self.bookmark_position is None:
            return self.digests is None and not self.messages
        # `messages[0]` has the bookmark. One user message may follow, to be rerun. Two would mean another retained
        # turn.
        later_kinds = [message.kind for message in self.messages[1:]]
        return MessageKind.MODEL not in later_kinds and later_kinds.count(MessageKind.USER) <= 1

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is MessageKind.ANSWER
        if not self.result_counts or self.digests is None:
            return False
        # The model has responded, but without text, so its last message was a tool call.
        return not self.digests.awaits_reply and not self.digests.current.reply


def count_requested_calls(messages: Iterable[Message[Any]]) -> Counter[ToolCallKey]:
    replies = (message for message in messages if message.kind is MessageKind.MODEL)
    return Counter((call.tool_call_id, call.name) for reply in replies for call in reply.calls)


def count_completed_calls(dialogue: Sequence[Message[Any]]) -> Counter[ToolCallKey]:
    """Count the calls followed by a result or a later message. Calls still pending at the end are excluded."""
    completed: Counter[ToolCallKey] = Counter()
    pending: Counter[ToolCallKey] = Counter()
    for message in dialogue:
        if message.calls:
            pending.update(count_requested_calls([message]))
            continue
        for tool_call_id, tool in list(pending):
            if message.answers in (None, tool_call_id):  # None: the message is not a tool result
                completed[tool_call_id, tool] += pending.pop((tool_call_id, tool))
    return completed
