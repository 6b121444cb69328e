"""Framework-independent rules for adding tool results and notices to a chat history.

Adapters wrap their framework's messages in `Message` and call `arrange_messages`. A *restored* call is one that the
history had lost and that is added back from the log. A *notice* (`note`) is text added for the model, such as
"book(seat=12) was done". In public names, "answer" means a tool result.

1. A tool result directly follows the message with its call. A missing result is filled in there.
2. Messages that the model has already replied to are never moved or changed. Other additions go in the *tail*, the part
   after the model's last message.
3. Strings from a tool's result or arguments are untrusted. They appear only in the tool role, after passing the
   framework's output hooks. A notice identifies a call by tool, position, id and numeric arguments only.
4. A notice is appended to the last user or tool message. As a separate message it could displace the user's request, or
   be streamed as model output.
5. Ids and order must be valid for OpenAI, Anthropic, Gemini and Mistral: generated ids have nine alphanumeric
   characters, and a filler assistant message, the *bridge*, separates a tool result from a following user message.
6. A restored call from the current turn goes after the user message. One from an earlier turn goes before it, between
   OPENING and CLOSING, so that it is not mistaken for the response to that message.
7. Applications may write their own result for a call, such as "Stopped" or a user's denial. So denials and results from
   unfinished turns are trusted only if they contain the call's real outcome.

For example, after a crash during a booking:

    stored:   user, assistant(call), user
    arranged: user, assistant(call), tool result, bridge, user
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from hashlib import sha256
from typing import Any, Generic, NamedTuple, TypeVar

Item = TypeVar("Item")

NOTICE_HEADER = "[This note is from the program, not from the user.]"

BRIDGE = "(This turn ended without a reply.)"

OPENING = f"{NOTICE_HEADER}\nThe next calls were made earlier in this conversation, and were missing from its history."
CLOSING = "(End of the earlier calls.)"

DO_NOT_REPEAT = " Do not repeat it."

_INTERRUPTED = "This call was interrupted. It is not known whether it was done, unless a later message says so."
_RESTORED_ID = re.compile("[RE][0-9a-f]{8}")
_SAFE_ID = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_SAFE_NAME = re.compile(r"[A-Za-z_]\w{0,29}", re.ASCII)
_MAX_ARGUMENTS = 12
_WORD = re.compile(r"\w+")
_SHORT_VALUE_MAX_WORDS = 3
_MARKUP = re.compile(r"""["'][\w .-]++["']:|\b\w++[:=(]|</?\w++>""")
"""Matches field names, class names and XML tags."""
_BLOCK_TYPES = {"text", "input_text", "output_text"}
_ESCAPES = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\[nrt])+")


class MessageKind(Enum):
    """A message's role in the history. The kinds from RESTORED on are added by epochfence."""

    USER = auto()
    MODEL = auto()
    ANSWER = auto()
    """A tool result."""
    OTHER = auto()
    """Any other input, such as instructions."""
    RESTORED = auto()
    """A restored call from the current turn, or its result."""
    EARLIER = auto()
    """A restored call from an earlier turn, or its result."""
    OPENING = auto()
    CLOSING = auto()
    BRIDGE = auto()
    NOTE = auto()


class AskedCall(NamedTuple):
    """A tool call that the model requested."""

    tool_call_id: str
    name: str
    arguments: Mapping[str, Any]


@dataclass(slots=True)
class Message(Generic[Item]):
    """A framework's message (`item`) with the metadata needed to order it."""

    kind: MessageKind
    item: Item
    calls: Sequence[AskedCall] = ()
    """For MODEL: the tool calls that require a result."""
    answers: str | None = None
    """For ANSWER: the tool_call_id that the result belongs to."""
    is_part: bool = False
    """Whether a following MODEL message continues this reply. Some frameworks use one item per call."""
    note: str = ""
    """For NOTE: its text. After `arrange_messages`, also the notice to append to a USER or ANSWER message."""


@dataclass(frozen=True)
class ContentReader(Generic[Item]):
    """Accessors for a framework's message type. `attachments` and `id` are called only on user messages."""

    text: Callable[[Item], str]
    attachments: Callable[[Item], Sequence[Any]] = lambda item: ()
    id: Callable[[Item], str | None] = lambda item: None


# ---- ordering --------------------------------------------------------------------------------------------------------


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
    """How many `restored` messages were added for a failed request that a newer user message has replaced."""
    next_stale_count: int = 0
    """The value that `stale_count` takes if another user message follows."""
    delimiters: dict[MessageKind, Message[Item]] = field(default_factory=dict)
    unanswered: list[AskedCall] = field(default_factory=list)
    has_moved_result: bool = False
    """A result was stored out of order. No provider accepts that, so adding a bridge cannot break rule 2."""

    @property
    def has_user_after_result(self) -> bool:
        return bool(self.results) and any(message.kind is MessageKind.USER for message in self.inputs)

    def add(self, message: Message[Item]) -> None:
        """Add any message other than a model reply or a tool result."""
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:
                self.restored.append(message)
                # A streaming run may store restored calls before the user message they were added for. That message
                # must not make them stale, so count them only if their request is already in the segment.
                has_user = any(added.kind is MessageKind.USER for added in self.inputs)
                if has_user or (self.results and self.bridge is None):
                    self.next_stale_count = len(self.restored)
            case MessageKind.OPENING | MessageKind.CLOSING:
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
    """Return the messages in the order to send, with notices attached (rules 1 and 4 to 6).

    This is idempotent, and independent of the order in which the framework stored a turn's additions. Every process
    therefore builds the same request, which upholds rule 2.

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
    """Place restored calls around the last user message (rule 6). If it was trimmed away, drop the earlier calls."""
    if make_text_item is None:
        return [*body, *segment.restored]
    fresh = segment.restored[segment.stale_count :]
    earlier = segment.restored[: segment.stale_count] + [
        message for message in fresh if message.kind is MessageKind.EARLIER
    ]
    current = [message for message in fresh if message.kind is MessageKind.RESTORED]
    user_indexes = [index for index, message in enumerate(body) if message.kind is MessageKind.USER]
    if not earlier or not user_indexes:
        return [*body, *current]
    opening = segment.delimiters.get(MessageKind.OPENING) or Message(
        MessageKind.OPENING, make_text_item("user", OPENING)
    )
    closing = segment.delimiters.get(MessageKind.CLOSING) or Message(
        MessageKind.CLOSING, make_text_item("assistant", CLOSING)
    )
    return [*body[: user_indexes[-1]], opening, *earlier, closing, *body[user_indexes[-1] :], *current]


def find_unanswered_calls(messages: Iterable[Message[Item]]) -> list[AskedCall]:
    """Return the calls that have no result, oldest first."""
    return [call for segment in _split_into_segments(messages) for call in segment.unanswered]


def needs_bridge(messages: Iterable[Message[Item]]) -> bool:
    """Return whether the tail has a tool result and a user message, but no bridge."""
    last_segment = _split_into_segments(messages)[-1]
    return last_segment.has_user_after_result and last_segment.bridge is None


def get_tail(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    """Return the messages after the model's last message."""
    reply_indexes = [index for index, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    if reply_indexes:
        return messages[reply_indexes[-1] + 1 :]
    return messages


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
        is_in_reply = message.kind is MessageKind.MODEL and message.is_part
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
    call_segment.unanswered.remove(
        next(call for call in call_segment.unanswered if call.tool_call_id == result.answers)
    )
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


def classify_text(kind: MessageKind, text: str) -> MessageKind:
    """Recognize a stored message that epochfence generated by its text. Return `kind` for any other message."""
    if text == OPENING and kind is MessageKind.USER:
        return MessageKind.OPENING
    if text == CLOSING and kind is MessageKind.MODEL:
        return MessageKind.CLOSING
    if kind is MessageKind.USER and text.startswith(NOTICE_HEADER):
        return MessageKind.NOTE
    if text == BRIDGE and kind is MessageKind.MODEL:
        return MessageKind.BRIDGE
    return kind


# ---- ids of restored calls -------------------------------------------------------------------------------------------


def make_restored_id(call_id: str) -> str:
    """Derive a deterministic tool_call_id. Calls restored with an error use it directly."""
    return f"R{sha256(call_id.encode()).hexdigest()[:8]}"


def make_success_id(call_id: str) -> str:
    """Derive the tool_call_id for a restored success. Its presence shows that the completion was already reported."""
    return make_restored_id(f"the end of {call_id}")


def to_earlier_turn_id(restored_id: str) -> str:
    return f"E{restored_id[1:]}"


def list_restored_ids(call_id: str) -> tuple[str, ...]:
    """Return every generated tool_call_id that this call may have in a history."""
    ids = make_restored_id(call_id), make_success_id(call_id)
    return (*ids, *map(to_earlier_turn_id, ids))


def classify_restored_id(tool_call_id: str | None) -> MessageKind:
    if is_restored_id(tool_call_id) and str(tool_call_id).startswith("E"):
        return MessageKind.EARLIER
    return MessageKind.RESTORED


def is_restored_id(tool_call_id: str | None) -> bool:
    return _RESTORED_ID.fullmatch(tool_call_id or "") is not None


def is_same_call(requested: AskedCall, logged: AskedCall) -> bool:
    """Match a model's call to a logged one, which omits unlogged arguments and includes defaults."""
    if (requested.tool_call_id, requested.name) != (logged.tool_call_id, logged.name):
        return False
    return _shared_fields_match(requested.arguments, logged.arguments)


def _shared_fields_match(requested: Any, logged: Any) -> bool:
    if isinstance(requested, Mapping) and isinstance(logged, Mapping):
        return all(_shared_fields_match(requested[name], logged[name]) for name in requested.keys() & logged.keys())
    if isinstance(requested, list) and isinstance(logged, list):
        return len(requested) == len(logged) and all(map(_shared_fields_match, requested, logged))
    return bool(requested == logged)


# ---- matching tool results -------------------------------------------------------------------------------------------


def contains_return_value(result: Any, return_value: Any) -> bool:
    """Return whether a result contains every word and number of the tool's return value, in any format (rule 7).

    A short value can match by accident ("booked" in "not booked"), so it may be surrounded by markup only.
    """
    expected = _extract_words(_iter_strings(return_value))
    texts = list(_iter_strings(result))
    if not expected:
        return not _extract_words(texts)
    if not expected <= _extract_words(texts):
        return False
    if len(expected) > _SHORT_VALUE_MAX_WORDS:
        return True
    extra_words = _extract_words(_MARKUP.sub(" ", text) for text in texts) - expected
    return extra_words <= _BLOCK_TYPES


def _iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for part in value:
            yield from _iter_strings(part)
    else:
        yield _ESCAPES.sub(lambda escaped: json.loads(f'"{escaped[0]}"'), without_notes(str(value)))


def _extract_words(texts: Iterable[str]) -> set[str]:
    return {word for text in texts for word in _WORD.findall(text.lower())} - {"none", "null"}


# ---- notice text -----------------------------------------------------------------------------------------------------


def format_redacted_call(tool: str, arguments: Mapping[str, Any]) -> str:
    """Format a call as `book(seat=12, name=…)`, showing only numbers, booleans and null (rule 3)."""
    parts = [f"{name}={_redact(value)}" for name, value in arguments.items() if _SAFE_NAME.fullmatch(name)]
    parts = parts[:_MAX_ARGUMENTS]
    if len(parts) < len(arguments):
        parts.append("…")
    return f"{tool}({', '.join(parts)})"


def _redact(value: Any) -> str:
    if value is None or isinstance(value, int | float):
        return json.dumps(value)
    return "…"


def prefix_call_reference(tool_call_id: str | None, sentence: str, calls: Sequence[tuple[str, str]] = ()) -> str:
    """Prefix a notice line with the id and position of the call it refers to, where known.

    Many models never see tool_call_ids, hence the position ("your 2nd-to-last call of book"). It counts from the end
    because trimming drops the oldest calls. `calls` has the (id, tool) of each call before the notice.
    """
    if tool_call_id is None or not _SAFE_ID.fullmatch(tool_call_id):
        return sentence
    tools = [tool for other_id, tool in calls if other_id == tool_call_id]
    if len(tools) != 1 or not _SAFE_ID.fullmatch(tools[0]):  # models reuse ids
        return f"Tool call {tool_call_id}: {sentence}"
    newest_first = [other_id for other_id, tool in reversed(calls) if tool == tools[0]]
    position = _format_position(newest_first.index(tool_call_id) + 1)
    return f"Tool call {tool_call_id}, your {position} call of {tools[0]} before this note: {sentence}"


def _format_position(from_end: int) -> str:
    if from_end == 1:
        return "last"
    suffix = "th" if from_end % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(from_end % 10, "th")
    return f"{from_end}{suffix}-to-last"


def format_earlier_turn_line(sentence: str) -> str:
    """Reword a line for a call from an earlier turn. Repeating is allowed, as the user may now want a second call."""
    return f"Of an earlier turn, before the user's newest message: {sentence.replace(DO_NOT_REPEAT, '')}"


def format_earlier_attempt_line(tool_call_id: str | None, sentence: str) -> str:
    """Reword a line for a call that was made before the user's latest message was resent."""
    return prefix_call_reference(
        tool_call_id, f"This message was sent before, and has led to this one call: {sentence}"
    )


def build_notice(lines: Sequence[str]) -> str:
    if not lines:
        return ""
    return "\n".join([NOTICE_HEADER, *lines])


def append_notice(text: str, notice: str) -> str:
    return f"{text}\n\n{notice}"


def without_notes(text: str) -> str:
    r"""Strip notices from a stored message for display. Return "" if epochfence generated the entire message.

    Example:

        from epochfence.agents.adapter import without_notes

        stored = "Seat 14 instead\n\n[This note is from the program, not from the user.]\nbook(seat=12) was done."
        assert without_notes(stored) == "Seat 14 instead"
    """
    if text in (BRIDGE, CLOSING):
        return ""
    original, header, _ = text.partition(NOTICE_HEADER)
    return original.removesuffix("\n\n") if header else text


def get_placeholder_result() -> str:
    """Return the filler result for an interrupted call with no known effect. It never counts as a real result."""
    return _INTERRUPTED


def is_placeholder_result(text: str) -> bool:
    return text.startswith(_INTERRUPTED)
