"""Put a chat history, and the messages that epochfence added to it, in the order to send to the model.

Frameworks store additions at the end, but providers require each tool result directly after its call. After a crash
during a booking:

    stored:   user, assistant(call), user, tool result
    arranged: user, assistant(call), tool result, bridge, user

The *bridge* is a filler assistant message, since some providers reject a user message right after a tool result. A
*restored* call was lost from the history and added back from the log. A *notice* is text added for the model. The
*tail* is everything after the model's last message. See `rules` for the full list of requirements. A tool result has
the kind ANSWER, and `answers` is its tool_call_id.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Generic

from epochfence.agents.history.rules import CLOSING, OPENING, AskedCall, Item, Message, MessageKind


@dataclass
class _Segment(Generic[Item]):
    """One model reply and all messages up to the next reply."""

    reply: list[Message[Item]] = field(default_factory=list)
    results: list[Message[Item]] = field(default_factory=list)
    bridge: Message[Item] | None = None
    inputs: list[Message[Item]] = field(default_factory=list)
    notices: list[Message[Item]] = field(default_factory=list)
    restored: list[Message[Item]] = field(default_factory=list)
    stale_count: int = 0
    """How many `restored` messages were added for a failed request that a newer user message has replaced.

    In `user A, restored call, user B`, the model never replied to A, so the call now belongs to an earlier turn.
    """
    next_stale_count: int = 0
    """The value that `stale_count` takes if another user message follows."""
    delimiters: dict[MessageKind, Message[Item]] = field(default_factory=dict)
    unanswered: list[AskedCall] = field(default_factory=list)
    has_moved_result: bool = False
    """A result was stored out of order. No provider accepts that, so the model has not read this segment as stored."""

    @property
    def has_user_after_result(self) -> bool:
        return bool(self.results) and any(message.kind is MessageKind.USER for message in self.inputs)

    def add(self, message: Message[Item]) -> None:
        """Add any message other than a model reply or a tool result."""
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:  # restored from this turn, or from an earlier one
                self.restored.append(message)
                # A streaming run may store restored calls before the user message they were added for. That message
                # must not make them stale, so count them only if their request is already in the segment.
                has_user = any(added.kind is MessageKind.USER for added in self.inputs)
                if has_user or (self.results and self.bridge is None):
                    self.next_stale_count = len(self.restored)
            case MessageKind.OPENING | MessageKind.CLOSING:  # the texts that enclose the EARLIER calls
                self.delimiters[message.kind] = message
                self.next_stale_count = len(self.restored)
            case MessageKind.BRIDGE:
                self.bridge = message
            case MessageKind.NOTE:
                self.notices.append(message)
            case MessageKind.USER:
                self.inputs.append(message)
                self.stale_count = self.next_stale_count
                self.next_stale_count = len(self.restored)
            case _:
                self.inputs.append(message)


TextItemFactory = Callable[[str, str], Item]
"""Builds a framework message from a role ("user" or "assistant") and a text."""


def arrange_messages(
    messages: Iterable[Message[Item]], bridge: Message[Item], make_text_item: TextItemFactory[Item] | None = None
) -> list[Message[Item]]:
    """Return the messages in the order to send, with notices attached.

    This is idempotent, and independent of the order in which the framework stored a turn's additions. Every process
    therefore builds the same request, and messages that the model has replied to never move.

    `bridge` is inserted if a result moves ahead of a user message and no bridge is stored there. Without
    `make_text_item`, all restored calls go last.
    """
    request: list[Message[Item]] = []
    for segment in _split_into_segments(messages):
        body = list(segment.results)
        if segment.has_user_after_result and (segment.bridge is not None or segment.has_moved_result):
            body.append(segment.bridge or bridge)
        body += segment.inputs
        request += segment.reply
        request += _insert_restored_calls(_attach_notices(body, segment.notices), segment, make_text_item)
    return request


def _insert_restored_calls(
    body: list[Message[Item]], segment: _Segment[Item], make_text_item: TextItemFactory[Item] | None
) -> list[Message[Item]]:
    """Place restored calls around the last user message. If it was trimmed away, drop the earlier calls."""
    if make_text_item is None:
        return [*body, *segment.restored]
    fresh = segment.restored[segment.stale_count :]
    stale = segment.restored[: segment.stale_count]
    earlier = stale + [message for message in fresh if message.kind is MessageKind.EARLIER]
    current = [message for message in fresh if message.kind is MessageKind.RESTORED]
    user_indexes = [index for index, message in enumerate(body) if message.kind is MessageKind.USER]
    if not earlier or not user_indexes:
        return [*body, *current]
    stored = segment.delimiters
    opening = stored.get(MessageKind.OPENING) or Message(MessageKind.OPENING, make_text_item("user", OPENING))
    closing = stored.get(MessageKind.CLOSING) or Message(MessageKind.CLOSING, make_text_item("assistant", CLOSING))
    return [*body[: user_indexes[-1]], opening, *earlier, closing, *body[user_indexes[-1] :], *current]


def find_unanswered_calls(messages: Iterable[Message[Item]]) -> list[AskedCall]:
    """Return the calls that have no result, oldest first."""
    return [call for segment in _split_into_segments(messages) for call in segment.unanswered]


def needs_bridge(messages: Iterable[Message[Item]]) -> bool:
    last_segment = _split_into_segments(messages)[-1]
    return last_segment.has_user_after_result and last_segment.bridge is None


def get_tail(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    reply_indexes = [index for index, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    return messages[reply_indexes[-1] + 1 :] if reply_indexes else messages


def find_unread_result_ids(messages: Sequence[Message[Item]]) -> set[str]:
    """Return the tool_call_ids of the results in the tail, or none if the tail also has a user message."""
    tail = get_tail(messages)
    if any(message.kind is MessageKind.USER for message in tail):
        return set()
    return {message.answers for message in tail if message.answers is not None}


def _split_into_segments(messages: Iterable[Message[Item]]) -> list[_Segment[Item]]:
    segments = [_Segment[Item]()]
    segments_by_pending_id: dict[str | None, list[_Segment[Item]]] = defaultdict(list)
    is_in_reply = False
    for message in messages:
        if message.kind is MessageKind.MODEL and not is_in_reply:
            segments.append(_Segment())
        is_in_reply = message.kind is MessageKind.MODEL and message.is_part  # the reply may span several messages
        segment = segments[-1]
        match message.kind:
            case MessageKind.MODEL:
                segment.reply.append(message)
                segment.unanswered += message.calls
                for call in message.calls:
                    segments_by_pending_id[call.tool_call_id].append(segment)
            case MessageKind.ANSWER if segments_by_pending_id[message.answers]:
                # Models reuse ids, so a result belongs to the latest call that is still pending.
                _attach_result(segments_by_pending_id[message.answers].pop(), message, segment)
            case MessageKind.ANSWER if not segment.inputs:
                segment.results.append(message)
            case _:
                segment.add(message)
    return segments


def _attach_result(call_segment: _Segment[Item], result: Message[Item], current_segment: _Segment[Item]) -> None:
    call_segment.results.append(result)
    answered = next(call for call in call_segment.unanswered if call.tool_call_id == result.answers)
    call_segment.unanswered.remove(answered)
    if current_segment is not call_segment or current_segment.inputs:
        call_segment.has_moved_result = True


def _attach_notices(body: list[Message[Item]], notices: list[Message[Item]]) -> list[Message[Item]]:
    """Attach notices to the last user or tool message. If there is none, keep them as separate messages."""
    candidates = [index for index, message in enumerate(body) if message.kind in (MessageKind.USER, MessageKind.ANSWER)]
    if not notices or not candidates:
        return [*body, *notices]
    index = candidates[-1]
    target = replace(body[index], note="\n".join(notice.note for notice in notices))
    return [*body[:index], target, *body[index + 1 :]]
