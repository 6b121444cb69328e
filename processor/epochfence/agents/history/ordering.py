"""Put a chat history, and the messages that epochfence added to it, in the order to send to the model.

Suppose that an agent crashes during a booking, and the user writes again. epochfence supplies the missing tool result,
and the framework stores it at the end. But model providers require each result directly after its call:

    stored:   user, assistant(call), user, tool result
    arranged: user, assistant(call), tool result, filler, user

The filler is an assistant message, needed because some providers reject a user message right after a tool result.

The history is cut into *segments*, one for each model reply. Each is laid out as: reply, tool results, filler, user
messages and other inputs. `_RestoredCalls` then places the calls that were lost entirely and restored from the log.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Generic

from epochfence.agents.history.rules import CLOSING, OPENING, Item, Message, MessageKind, ModelToolCall

_TextItemFactory = Callable[[str, str], Item]
"""Builds a framework message from a role ("user" or "assistant") and a text."""


@dataclass
class _RestoredCalls(Generic[Item]):
    """Collects the restored calls and results between two model replies, in stored order.

    A call that was made for the latest user message goes after it. A call of an earlier turn would look like the
    response to that message there, so it goes in front, between two fixed texts that explain it:

        ..., OPENING, calls of earlier turns, CLOSING, last user message, ..., calls of the current turn

    A message has the kind EARLIER if its turn was already over when it was restored, and otherwise RESTORED. But a
    RESTORED call also becomes an earlier one if the model request fails and the user writes again. So each is stored
    with the number of the user message that it was restored for. A streaming framework may store the call ahead of that
    message:

        stored order                restored for
        user 1, call                1: the current turn
        call, user 1                1: the current turn
        user 1, call, user 2        1: an earlier turn
        call, user 1, user 2        1: an earlier turn
    """

    _user_message_count: int = 0
    _numbered: list[tuple[int, Message[Item]]] = field(default_factory=list)
    _awaiting_user_message: list[Message[Item]] = field(default_factory=list)
    _delimiters: dict[MessageKind, Message[Item]] = field(default_factory=dict)

    def add(self, message: Message[Item], *, is_for_next_user_message: bool) -> None:
        self._awaiting_user_message.append(message)
        if not is_for_next_user_message:
            self._assign_to_latest_user_message()

    def count_user_message(self) -> None:
        self._user_message_count += 1
        self._assign_to_latest_user_message()

    def add_delimiter(self, message: Message[Item]) -> None:
        """Add a stored OPENING or CLOSING. The calls before it cannot be for the user message that follows."""
        self._delimiters[message.kind] = message
        self._assign_to_latest_user_message()

    def _assign_to_latest_user_message(self) -> None:
        for message in self._awaiting_user_message:
            self._numbered.append((self._user_message_count, message))
        self._awaiting_user_message.clear()

    def insert_into(
        self, body: list[Message[Item]], make_text_item: _TextItemFactory[Item] | None
    ) -> list[Message[Item]]:
        """Return `body` with the calls. Without `make_text_item` there can be no delimiters, so all calls go last."""
        if not self._numbered and not self._awaiting_user_message:
            return body
        self._assign_to_latest_user_message()
        if make_text_item is None:
            return [*body, *(message for _, message in self._numbered)]
        earlier = []
        current = []
        for number, message in self._numbered:
            if message.kind is MessageKind.EARLIER or number < self._user_message_count:
                earlier.append(message)
            else:
                current.append(message)
        user_indexes = [index for index, message in enumerate(body) if message.kind is MessageKind.USER]
        if not earlier or not user_indexes:  # if the user message was trimmed away, so are the calls before it
            return [*body, *current]
        stored = self._delimiters
        opening = stored.get(MessageKind.OPENING) or Message(MessageKind.OPENING, make_text_item("user", OPENING))
        closing = stored.get(MessageKind.CLOSING) or Message(MessageKind.CLOSING, make_text_item("assistant", CLOSING))
        return [*body[: user_indexes[-1]], opening, *earlier, closing, *body[user_indexes[-1] :], *current]


@dataclass
class _Segment(Generic[Item]):
    """One model reply and all messages up to the next reply."""

    reply: list[Message[Item]] = field(default_factory=list)
    results: list[Message[Item]] = field(default_factory=list)
    filler: Message[Item] | None = None
    inputs: list[Message[Item]] = field(default_factory=list)
    notes: list[Message[Item]] = field(default_factory=list)
    unanswered: list[ModelToolCall] = field(default_factory=list)
    restored: _RestoredCalls[Item] = field(default_factory=_RestoredCalls)
    has_moved_result: bool = False
    """A result was stored out of order. No provider accepts that, so the model has not read this segment as stored."""

    @property
    def has_user_message(self) -> bool:
        return any(message.kind is MessageKind.USER for message in self.inputs)

    @property
    def has_user_after_result(self) -> bool:
        return bool(self.results) and self.has_user_message

    @property
    def has_prompt(self) -> bool:
        """Whether the model has something to reply to. A filler after results means that a user message is to come."""
        return self.has_user_message or (bool(self.results) and self.filler is None)

    def add(self, message: Message[Item]) -> None:
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:  # restored for this turn or an earlier one
                self.restored.add(message, is_for_next_user_message=not self.has_prompt)
            case MessageKind.OPENING | MessageKind.CLOSING:  # fixed texts around restored calls
                self.restored.add_delimiter(message)
            case MessageKind.BRIDGE:
                self.filler = message
            case MessageKind.NOTE:
                self.notes.append(message)
            case MessageKind.USER:
                self.inputs.append(message)
                self.restored.count_user_message()
            case _:
                self.inputs.append(message)


def arrange_messages(
    messages: Iterable[Message[Item]], filler: Message[Item], make_text_item: _TextItemFactory[Item] | None = None
) -> list[Message[Item]]:
    """Return the messages in the order to send, with notes attached.

    This is idempotent, and independent of the order in which the framework stored a turn's additions. Every process
    therefore builds the same request, and messages that the model has replied to never move.

    `filler` is inserted if a result moves ahead of a user message and no filler is stored there. Without
    `make_text_item`, all restored calls go last.
    """
    request: list[Message[Item]] = []
    for segment in _split_into_segments(messages):
        body = list(segment.results)
        # If no result moved and no filler is stored, the model may have read the segment as it is. Leave it unchanged.
        if segment.has_user_after_result and (segment.filler is not None or segment.has_moved_result):
            body.append(segment.filler or filler)
        body += segment.inputs
        request += segment.reply
        request += segment.restored.insert_into(_attach_notes(body, segment.notes), make_text_item)
    return request


def find_unanswered_calls(messages: Iterable[Message[Item]]) -> list[ModelToolCall]:
    """Return the calls that have no result, oldest first."""
    return [call for segment in _split_into_segments(messages) for call in segment.unanswered]


def order_for_answering(messages: Iterable[Message[Item]]) -> list[int]:
    """Return the indexes of the unanswered calls, in the order in which their results must be appended.

    If an id repeats, a result goes to the latest reply that awaits one, and to the first such call in that reply.
    """
    segments = _split_into_segments(messages)
    reply_numbers = [number for number, segment in enumerate(segments) for _ in segment.unanswered]
    return sorted(range(len(reply_numbers)), key=lambda index: -reply_numbers[index])


def find_addressable_calls(messages: Sequence[Message[Item]]) -> list[ModelToolCall]:
    """Return, for each id, the unanswered call that its next result goes to. For adapters that add results by id."""
    calls = find_unanswered_calls(messages)
    if len(calls) <= 1:
        return calls
    index_by_id = {calls[index].tool_call_id: index for index in reversed(order_for_answering(messages))}
    return [calls[index] for index in sorted(index_by_id.values())]


def needs_filler(messages: Iterable[Message[Item]]) -> bool:
    """Return whether the adapter should store a filler before the next model request."""
    last_segment = _split_into_segments(messages)[-1]
    return last_segment.has_user_after_result and last_segment.filler is None


def get_tail(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    """Return the messages after the model's last one."""
    reply_indexes = [index for index, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    return messages[reply_indexes[-1] + 1 :] if reply_indexes else messages


def find_result_ids_since_last_reply(messages: Sequence[Message[Item]]) -> set[str]:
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


def _attach_notes(body: list[Message[Item]], notes: list[Message[Item]]) -> list[Message[Item]]:
    """Attach notes to the last user or tool message. If there is none, keep them as separate messages."""
    if not notes:
        return body
    candidates = [index for index, message in enumerate(body) if message.kind in (MessageKind.USER, MessageKind.ANSWER)]
    if not candidates:
        return [*body, *notes]
    index = candidates[-1]
    target = replace(body[index], note="\n".join(note.note for note in notes))
    return [*body[:index], target, *body[index + 1 :]]
