"""Describe the messages that an application retains when a user edits or regenerates one, and the calls they show.

All later calls must be undone, so these messages are compared with the log, where a conversation's calls are numbered
by *position*. A *turn* is a user message and the response to it. A `ToolCallKey` is (tool_call_id, tool name). Models
reuse ids, so keys are counted.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.logged_turns import LoggedModelCall, ToolCallKey
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests

_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)
"""RESTORED is a call or result that the history had lost, and that epochfence added back from the log."""


@dataclass(frozen=True)
class RetainedHistory:
    digests: HistoryDigests | None
    """Hashes of each turn's text, of which `current` is the newest. None if there is no user message."""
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
        """The last retained turn. An unanswered user message at the end does not count: it is about to be rerun."""
        return self.digests.last_retained if self.digests else TurnDigests(turn_digest="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        user_indexes = [index for index, message in enumerate(self.dialogue[:-1]) if message.kind is MessageKind.USER]
        return self.dialogue[max(user_indexes, default=0) :]

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is MessageKind.ANSWER
        if not self.result_counts or self.digests is None:
            return False
        # The model has responded, but without text, so its last message was a tool call.
        return not self.digests.is_unanswered and not self.digests.current.reply


def find_last_shown_position(calls: Iterable[LoggedModelCall], call_counts: Counter[ToolCallKey], default: int) -> int:
    """Return the position of the last logged call that the history shows, going by `call_counts`.

    A reused key matches its oldest call, so this is a lower bound. One tool call of the model can make several logged
    calls. They share a `model_call_id`, and use up only one count together.
    """
    remaining = call_counts.copy()
    shown_model_call_ids = set()
    position = default
    for call in calls:
        _, tool = call.tool_call_key
        # A call that epochfence added back to the history may have a generated id there, instead of the model's.
        restored_keys = [(restored_id, tool) for restored_id in list_restored_ids(call.call_id)]
        key = next((key for key in (*restored_keys, call.tool_call_key) if remaining[key]), None)
        if key is not None and call.model_call_id not in shown_model_call_ids:
            remaining[key] -= 1
            shown_model_call_ids.add(call.model_call_id)
        if call.model_call_id in shown_model_call_ids:
            position = call.position
    return position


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
