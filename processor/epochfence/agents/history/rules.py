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

HEADING = "[This note is from the program, not from the user.]"

BRIDGE = "(This turn ended without a reply.)"

OPENING = f"{HEADING}\nThe next calls were made earlier in this conversation, and were missing from its history."
CLOSING = "(End of the earlier calls.)"

DO_NOT_REPEAT = " Do not repeat it."

_INTERRUPTED = "This call was interrupted. It is not known whether it was done, unless a later message says so."
_RESTORED_ID = re.compile("[RE][0-9a-f]{8}")
_PLAIN_ID = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_PLAIN_NAME = re.compile(r"[A-Za-z_]\w{0,29}", re.ASCII)
_MOST_ARGUMENTS = 12
_WORD = re.compile(r"\w+")
_WORDS_OF_SHORT_VALUE = 3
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
class _ModelTurn(Generic[Item]):
    """One model reply and all messages up to the next reply."""

    reply: list[Message[Item]] = field(default_factory=list)
    answers: list[Message[Item]] = field(default_factory=list)
    bridge: Message[Item] | None = None
    inputs: list[Message[Item]] = field(default_factory=list)
    notes: list[Message[Item]] = field(default_factory=list)
    restored: list[Message[Item]] = field(default_factory=list)
    overtaken: int = 0
    """How many `restored` messages were added for a failed request that a newer user message has replaced."""
    of_failed_request: int = 0
    """The value that `stale_count` takes if another user message follows."""
    frame: dict[MessageKind, Message[Item]] = field(default_factory=dict)
    unanswered: list[AskedCall] = field(default_factory=list)
    has_moved_answer: bool = False
    """A result was stored out of order. No provider accepts that, so adding a bridge cannot break rule 2."""

    @property
    def has_user_after_answer(self) -> bool:
        return bool(self.answers) and any(message.kind is MessageKind.USER for message in self.inputs)

    def add(self, message: Message[Item]) -> None:
        """Add any message other than a model reply or a tool result."""
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:
                self.restored.append(message)
                # A streaming run may store restored calls before the user message they were added for. That message
                # must not make them stale, so count them only if their request is already in the segment.
                has_user = any(each.kind is MessageKind.USER for each in self.inputs)
                if has_user or (self.answers and self.bridge is None):
                    self.of_failed_request = len(self.restored)
            case MessageKind.OPENING | MessageKind.CLOSING:
                self.frame[message.kind] = message
                self.of_failed_request = len(self.restored)
            case MessageKind.BRIDGE:
                self.bridge = message
            case MessageKind.NOTE:
                self.notes.append(message)
            case MessageKind.USER:
                self.inputs.append(message)
                self.overtaken = self.of_failed_request
                self.of_failed_request = len(self.restored)
            case _:
                self.inputs.append(message)


TextItem = Callable[[str, str], Item]
"""Builds a framework message from a role ("user" or "assistant") and a text."""


def arranged(
    messages: Iterable[Message[Item]], bridge: Message[Item], text_item: TextItem[Item] | None = None
) -> list[Message[Item]]:
    """Return the messages in the order to send, with notices attached (rules 1 and 4 to 6).

    This is idempotent, and independent of the order in which the framework stored a turn's additions. Every process
    therefore builds the same request, which upholds rule 2.

    `bridge` is inserted if a result moves ahead of a user message and no bridge is stored there. Without
    `make_text_item`, all restored calls go last.
    """
    request: list[Message[Item]] = []
    for turn in _turns_of(messages):
        body = list(turn.answers)
        if turn.has_user_after_answer and (turn.bridge is not None or turn.has_moved_answer):
            body.append(turn.bridge or bridge)
        body += turn.inputs
        request += turn.reply
        request += _with_restored(_with_notes(body, turn.notes), turn, text_item)
    return request


def _with_restored(
    body: list[Message[Item]], turn: _ModelTurn[Item], text_item: TextItem[Item] | None
) -> list[Message[Item]]:
    """Place restored calls around the last user message (rule 6). If it was trimmed away, drop the earlier calls."""
    if text_item is None:
        return [*body, *turn.restored]
    newer = turn.restored[turn.overtaken :]
    earlier = turn.restored[: turn.overtaken] + [message for message in newer if message.kind is MessageKind.EARLIER]
    present = [message for message in newer if message.kind is MessageKind.RESTORED]
    users = [at for at, message in enumerate(body) if message.kind is MessageKind.USER]
    if not earlier or not users:
        return [*body, *present]
    opening = turn.frame.get(MessageKind.OPENING) or Message(MessageKind.OPENING, text_item("user", OPENING))
    closing = turn.frame.get(MessageKind.CLOSING) or Message(MessageKind.CLOSING, text_item("assistant", CLOSING))
    return [*body[: users[-1]], opening, *earlier, closing, *body[users[-1] :], *present]


def unanswered(messages: Iterable[Message[Item]]) -> list[AskedCall]:
    """Return the calls that have no result, oldest first."""
    return [call for turn in _turns_of(messages) for call in turn.unanswered]


def lacks_bridge(messages: Iterable[Message[Item]]) -> bool:
    """Return whether the tail has a tool result and a user message, but no bridge."""
    open_end = _turns_of(messages)[-1]
    return open_end.has_user_after_answer and open_end.bridge is None


def open_end(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    """Return the messages after the model's last message."""
    replies = [at for at, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    if replies:
        return messages[replies[-1] + 1 :]
    return messages


def find_unread_answers(messages: Sequence[Message[Item]]) -> set[str]:
    """Return the tool_call_ids of the results in the tail, or none if the tail also has a user message."""
    unread = open_end(messages)
    if any(message.kind is MessageKind.USER for message in unread):
        return set()
    return {message.answers for message in unread if message.answers is not None}


def _turns_of(messages: Iterable[Message[Item]]) -> list[_ModelTurn[Item]]:
    turns = [_ModelTurn[Item]()]
    asking: dict[str | None, list[_ModelTurn[Item]]] = defaultdict(list)
    is_in_reply = False
    for message in messages:
        if message.kind is MessageKind.MODEL and not is_in_reply:
            turns.append(_ModelTurn())
        is_in_reply = message.kind is MessageKind.MODEL and message.is_part
        turn = turns[-1]
        match message.kind:
            case MessageKind.MODEL:
                turn.reply.append(message)
                turn.unanswered += message.calls
                for call in message.calls:
                    asking[call.tool_call_id].append(turn)
            case MessageKind.ANSWER if asking[message.answers]:
                # Models reuse ids, so a result belongs to the latest call that is still pending.
                _add_answer(asking[message.answers].pop(), message, turn)
            case MessageKind.ANSWER if not turn.inputs:
                turn.answers.append(message)
            case _:
                turn.add(message)
    return turns


def _add_answer(asked_in: _ModelTurn[Item], answer: Message[Item], stored_in: _ModelTurn[Item]) -> None:
    asked_in.answers.append(answer)
    asked_in.unanswered.remove(next(call for call in asked_in.unanswered if call.tool_call_id == answer.answers))
    if stored_in is not asked_in or stored_in.inputs:
        asked_in.has_moved_answer = True


def _with_notes(body: list[Message[Item]], notes: list[Message[Item]]) -> list[Message[Item]]:
    """Attach notices to the last user or tool message. If there is none, keep them as separate messages."""
    carriers = [at for at, message in enumerate(body) if message.kind in (MessageKind.USER, MessageKind.ANSWER)]
    if not notes or not carriers:
        return [*body, *notes]
    at = carriers[-1]
    carrier = replace(body[at], note="\n".join(note.note for note in notes))
    return [*body[:at], carrier, *body[at + 1 :]]


def kind_of_text(kind: MessageKind, text: str) -> MessageKind:
    """Recognize a stored message that epochfence generated by its text. Return `kind` for any other message."""
    if text == OPENING and kind is MessageKind.USER:
        return MessageKind.OPENING
    if text == CLOSING and kind is MessageKind.MODEL:
        return MessageKind.CLOSING
    if kind is MessageKind.USER and text.startswith(HEADING):
        return MessageKind.NOTE
    if text == BRIDGE and kind is MessageKind.MODEL:
        return MessageKind.BRIDGE
    return kind


# ---- ids of restored calls -------------------------------------------------------------------------------------------


def restored_id(call_id: str) -> str:
    """Derive a deterministic tool_call_id. Calls restored with an error use it directly."""
    return f"R{sha256(call_id.encode()).hexdigest()[:8]}"


def id_of_success(call_id: str) -> str:
    """Derive the tool_call_id for a restored success. Its presence shows that the completion was already reported."""
    return restored_id(f"the end of {call_id}")


def earlier_id(new_id: str) -> str:
    return f"E{new_id[1:]}"


def new_ids(call_id: str) -> tuple[str, ...]:
    """Return every generated tool_call_id that this call may have in a history."""
    ids = restored_id(call_id), id_of_success(call_id)
    return (*ids, *map(earlier_id, ids))


def kind_of_restored(tool_call_id: str | None) -> MessageKind:
    if is_restored_id(tool_call_id) and str(tool_call_id).startswith("E"):
        return MessageKind.EARLIER
    return MessageKind.RESTORED


def is_restored_id(tool_call_id: str | None) -> bool:
    return _RESTORED_ID.fullmatch(tool_call_id or "") is not None


def is_same_call(asked: AskedCall, logged: AskedCall) -> bool:
    """Match a model's call to a logged one, which omits unlogged arguments and includes defaults."""
    if (asked.tool_call_id, asked.name) != (logged.tool_call_id, logged.name):
        return False
    return _agree(asked.arguments, logged.arguments)


def _agree(asked: Any, logged: Any) -> bool:
    if isinstance(asked, Mapping) and isinstance(logged, Mapping):
        return all(_agree(asked[name], logged[name]) for name in asked.keys() & logged.keys())
    if isinstance(asked, list) and isinstance(logged, list):
        return len(asked) == len(logged) and all(map(_agree, asked, logged))
    return bool(asked == logged)


# ---- matching tool results -------------------------------------------------------------------------------------------


def shows(answer: Any, returned: Any) -> bool:
    """Return whether a result contains every word and number of the tool's return value, in any format (rule 7).

    A short value can match by accident ("booked" in "not booked"), so it may be surrounded by markup only.
    """
    expected = _words_in(_texts_in(returned))
    texts = list(_texts_in(answer))
    if not expected:
        return not _words_in(texts)
    if not expected <= _words_in(texts):
        return False
    if len(expected) > _WORDS_OF_SHORT_VALUE:
        return True
    others = _words_in(_MARKUP.sub(" ", text) for text in texts) - expected
    return others <= _BLOCK_TYPES


def _texts_in(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for part in value:
            yield from _texts_in(part)
    else:
        yield _ESCAPES.sub(lambda escaped: json.loads(f'"{escaped[0]}"'), without_notes(str(value)))


def _words_in(texts: Iterable[str]) -> set[str]:
    return {word for text in texts for word in _WORD.findall(text.lower())} - {"none", "null"}


# ---- notice text -----------------------------------------------------------------------------------------------------


def without_texts(tool: str, arguments: Mapping[str, Any]) -> str:
    """Format a call as `book(seat=12, name=…)`, showing only numbers, booleans and null (rule 3)."""
    shown = [f"{name}={_if_no_text(value)}" for name, value in arguments.items() if _PLAIN_NAME.fullmatch(name)]
    shown = shown[:_MOST_ARGUMENTS]
    if len(shown) < len(arguments):
        shown.append("…")
    return f"{tool}({', '.join(shown)})"


def _if_no_text(value: Any) -> str:
    if value is None or isinstance(value, int | float):
        return json.dumps(value)
    return "…"


def about(tool_call_id: str | None, sentence: str, calls: Sequence[tuple[str, str]] = ()) -> str:
    """Prefix a notice line with the id and position of the call it refers to, where known.

    Many models never see tool_call_ids, hence the position ("your 2nd-to-last call of book"). It counts from the end
    because trimming drops the oldest calls. `calls` has the (id, tool) of each call before the notice.
    """
    if tool_call_id is None or not _PLAIN_ID.fullmatch(tool_call_id):
        return sentence
    tools = [tool for each_id, tool in calls if each_id == tool_call_id]
    if len(tools) != 1 or not _PLAIN_ID.fullmatch(tools[0]):  # models reuse ids
        return f"Tool call {tool_call_id}: {sentence}"
    newest_first = [each_id for each_id, tool in reversed(calls) if tool == tools[0]]
    position = _name_position(newest_first.index(tool_call_id) + 1)
    return f"Tool call {tool_call_id}, your {position} call of {tools[0]} before this note: {sentence}"


def _name_position(from_end: int) -> str:
    if from_end == 1:
        return "last"
    suffix = "th" if from_end % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(from_end % 10, "th")
    return f"{from_end}{suffix}-to-last"


def as_earlier(sentence: str) -> str:
    """Reword a line for a call from an earlier turn. Repeating is allowed, as the user may now want a second call."""
    return f"Of an earlier turn, before the user's newest message: {sentence.replace(DO_NOT_REPEAT, '')}"


def of_earlier_try(tool_call_id: str | None, sentence: str) -> str:
    """Reword a line for a call that was made before the user's latest message was resent."""
    return about(tool_call_id, f"This message was sent before, and has led to this one call: {sentence}")


def note_of(lines: Sequence[str]) -> str:
    if not lines:
        return ""
    return "\n".join([HEADING, *lines])


def with_note(text: str, note: str) -> str:
    return f"{text}\n\n{note}"


def without_notes(text: str) -> str:
    r"""Strip notices from a stored message for display. Return "" if epochfence generated the entire message.

    Example:

        from epochfence.agents.adapter import without_notes

        stored = "Seat 14 instead\n\n[This note is from the program, not from the user.]\nbook(seat=12) was done."
        assert without_notes(stored) == "Seat 14 instead"
    """
    if text in (BRIDGE, CLOSING):
        return ""
    words, heading, _ = text.partition(HEADING)
    return words.removesuffix("\n\n") if heading else text


def stand_in() -> str:
    """Return the filler result for an interrupted call with no known effect. It never counts as a real result."""
    return _INTERRUPTED


def is_stand_in(text: str) -> bool:
    return text.startswith(_INTERRUPTED)
