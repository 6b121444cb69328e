"""The messages that an application retains when a user edits or regenerates one.

    user        "Book seat 12"      the last retained *turn*: a user message and the response to it
    assistant   book(seat=12)
    tool        "booked"            that call's result
    assistant   "Done"
    user        "Add a vegan meal"  just edited; its turn will be rerun

`rewind_position` looks for that last turn in the log, by its tool calls or its text, to undo all later calls.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.logged_turns import ToolCallKey
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests

_NON_SYSTEM_KINDS = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)
"""Includes tool results, and lost calls that were restored from the log. Excludes instructions."""


@dataclass(frozen=True)
class RetainedHistory:
    """The retained messages. A `ToolCallKey` is (tool_call_id, tool name). Models reuse ids, so keys are counted."""

    digests: HistoryDigests | None
    """Hashes of each turn's user text and reply, since the log stores no text. None without a user message."""
    result_counts: Counter[ToolCallKey]
    """How many results each call has."""
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if any. Optional: a custom adapter may supply only the two fields above."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmark_position: int | None = None
    """Set if a reply carries a *bookmark*: the position up to which the model had seen the log when it replied."""

    @property
    def non_system_messages(self) -> list[Message[Any]]:
        return [message for message in self.messages if message.kind in _NON_SYSTEM_KINDS]

    @property
    def last_turn_digests(self) -> TurnDigests:
        """The hashes of the last retained turn ("Book seat 12"), or empty strings if there is none."""
        return self.digests.last_retained if self.digests else TurnDigests(turn_digest="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        """Everything from the start of the last retained turn: in the example, all five messages."""
        messages = self.non_system_messages
        user_indexes = [index for index, message in enumerate(messages[:-1]) if message.kind is MessageKind.USER]
        return messages[max(user_indexes, default=0) :]

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or its result. The turn's remaining calls are then undone."""
        if messages := self.non_system_messages:
            return bool(messages[-1].calls) or messages[-1].kind is MessageKind.ANSWER
        if not self.result_counts or self.digests is None:
            return False
        # Without messages, go by the hashes: a reply that has no text was a tool call.
        return not self.digests.awaits_reply and not self.digests.current.reply


def count_requested_calls(messages: Iterable[Message[Any]]) -> Counter[ToolCallKey]:
    replies = (message for message in messages if message.kind is MessageKind.MODEL)
    return Counter((call.tool_call_id, call.name) for reply in replies for call in reply.calls)


def count_completed_calls(messages: Sequence[Message[Any]]) -> Counter[ToolCallKey]:
    """Count the calls followed by their result or a later message. Calls still pending at the end are excluded."""
    completed: Counter[ToolCallKey] = Counter()
    pending: Counter[ToolCallKey] = Counter()
    for message in messages:
        if message.calls:
            pending.update(count_requested_calls([message]))
            continue
        has_chat_moved_on = message.answers is None  # the message is neither a call nor a result
        for tool_call_id, tool in list(pending):
            if has_chat_moved_on or message.answers == tool_call_id:
                completed[tool_call_id, tool] += pending.pop((tool_call_id, tool))
    return completed
