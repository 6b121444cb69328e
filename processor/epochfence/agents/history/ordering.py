"""Put a chat history, and the messages that epochfence added to it, in the order to send to the model.

Suppose that an agent crashes during a booking, and the user writes again. epochfence supplies the missing tool result,
and the framework stores it at the end. But model providers require each result directly after its call:

    stored:   user, assistant(call), user, tool result
    arranged: user, assistant(call), tool result, bridge, user

The *bridge* is a filler assistant message, since some providers reject a user message right after a tool result.

Before each model request, the framework's adapter calls `arrange_messages`:

1. `_split_into_segments` cuts the history before each model reply, and files each result with the reply that called it.
2. Each segment is laid out as: reply, tool results, bridge, user messages and other inputs.
3. `_attach_notices` adds epochfence's texts for the model, such as "book(seat=12) was undone".
4. `RestoredCalls` places the calls that the history had lost entirely and that were restored from the log.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Generic

from epochfence.agents.history.restored_placement import RestoredCalls, TextItemFactory
from epochfence.agents.history.rules import AskedCall, Item, Message, MessageKind


@dataclass
class _Segment(Generic[Item]):
    """One model reply and all messages up to the next reply."""

    reply: list[Message[Item]] = field(default_factory=list)
    results: list[Message[Item]] = field(default_factory=list)
    bridge: Message[Item] | None = None
    inputs: list[Message[Item]] = field(default_factory=list)
    notices: list[Message[Item]] = field(default_factory=list)
    unanswered: list[AskedCall] = field(default_factory=list)
    restored: RestoredCalls[Item] = field(default_factory=RestoredCalls)
    has_moved_result: bool = False
    """A result was stored out of order. No provider accepts that, so the model has not read this segment as stored."""

    @property
    def has_user_after_result(self) -> bool:
        return bool(self.results) and any(message.kind is MessageKind.USER for message in self.inputs)

    @property
    def has_prompt(self) -> bool:
        """Whether the model has something to reply to. A bridge after results means that a user message is to come."""
        has_user = any(message.kind is MessageKind.USER for message in self.inputs)
        return has_user or (bool(self.results) and self.bridge is None)

    def add(self, message: Message[Item]) -> None:
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:  # restored for this turn or an earlier one
                self.restored.add(message, is_for_next_user_message=not self.has_prompt)
            case MessageKind.OPENING | MessageKind.CLOSING:  # fixed texts around restored calls
                self.restored.add_delimiter(message)
            case MessageKind.BRIDGE:
                self.bridge = message
            case MessageKind.NOTE:
                self.notices.append(message)
            case MessageKind.USER:
                self.inputs.append(message)
                self.restored.count_user_message()
            case _:
                self.inputs.append(message)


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
        # If no result moved and no bridge is stored, the model may have read the segment as it is. Leave it unchanged.
        if segment.has_user_after_result and (segment.bridge is not None or segment.has_moved_result):
            body.append(segment.bridge or bridge)
        body += segment.inputs
        request += segment.reply
        request += segment.restored.insert_into(_attach_notices(body, segment.notices), make_text_item)
    return request


def find_unanswered_calls(messages: Iterable[Message[Item]]) -> list[AskedCall]:
    """Return the calls that have no result, oldest first."""
    return [call for segment in _split_into_segments(messages) for call in segment.unanswered]


def needs_bridge(messages: Iterable[Message[Item]]) -> bool:
    """Return whether the adapter should store a bridge before the next model request."""
    last_segment = _split_into_segments(messages)[-1]
    return last_segment.has_user_after_result and last_segment.bridge is None


def get_tail(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    """Return the messages after the model's last one."""
    reply_indexes = [index for index, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    return messages[reply_indexes[-1] + 1 :] if reply_indexes else messages


def find_unread_result_ids(messages: Sequence[Message[Item]]) -> set[str]:
    """Return the tool_call_ids of the results in the tail, or none if the tail also has a user message."""
    tail = get_tail(messages)
    if any(message.kind is MessageKind.USER for message in tail):
        return set()
    return {message.answers for message in tail if message.answers is not None}  # tool_call_ids


def _split_into_segments(messages: Iterable[Message[Item]]) -> list[_Segment[Item]]:
    segments = [_Segment[Item]()]
    segments_by_pending_id: dict[str | None, list[_Segment[Item]]] = defaultdict(list)
    is_in_reply = False
    for message in messages:
        if message.kind is MessageKind.MODEL and not is_in_reply:
            segments.append(_Segment())
        is_in_reply = message.kind is MessageKind.MODEL and message.is_part  # the reply may span several messages
        segment = segments[-1]
        answered_call_id = message.answers
        match message.kind:
            case MessageKind.MODEL:
                segment.reply.append(message)
                segment.unanswered += message.calls
                for call in message.calls:
                    segments_by_pending_id[call.tool_call_id].append(segment)
            case MessageKind.ANSWER if segments_by_pending_id[answered_call_id]:
                # Models reuse ids, so a result belongs to the latest call that is still pending.
                _attach_result(segments_by_pending_id[answered_call_id].pop(), message, segment)
            case MessageKind.ANSWER if not segment.inputs:
                # No call awaits this tool result, so it keeps its place: among the results, or else among the inputs.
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
