"""The rules of a model's history, as pure functions. An adapter translates its framework's messages, and nothing more.

1. Each call is answered directly after its message. An unanswered call is answered in place.
2. A history that a model has answered is never moved or changed. All else is added at its open end, which is the part
   after the model's newest message.
3. A text of a tool or of its arguments stands only in the role of a tool, after the framework's hooks for tool output.
   So a note names a call by its tool, its position, its id and its numbers, and never has its answer.
4. A note is no message of its own. It is appended to the newest message of the user or of a tool, so it cannot displace
   the user's request, and no stream shows it as the model's words.
5. Ids and order fit OpenAI, Anthropic, Gemini and Mistral. A new id has nine letters and digits. A message of the
   model, the bridge, stands between a tool's answer and the user's message.
6. A restored call of the present turn comes after the user's message. A call of an earlier turn comes before it,
   between an opening and a closing message, so that it does not look like the answer to that message.
7. An application may close a stopped call with a text of its own. So an answer from a turn that did not end counts
   only if it shows the call's outcome. So does a user's denial.

`arranged` applies rules 1 and 4 to 6. It gives the same request from every order in which a framework may store the
additions of one turn, and it does not change its own result. This is how rule 2 holds in each process.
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
"""The first line of a note."""

BRIDGE = "(This turn ended without a reply.)"
"""The text of a bridge."""

OPENING = f"{HEADING}\nThe next calls were made earlier in this conversation, and were missing from its history."
CLOSING = "(End of the earlier calls.)"
"""The texts around the calls of earlier turns, in the roles of the user and the model."""

DO_NOT_REPEAT = " Do not repeat it."

_INTERRUPTED = "This call was interrupted. It is not known whether it was done, unless a later message says so."
_RESTORED_ID = re.compile("[RE][0-9a-f]{8}")
_PLAIN_ID = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_PLAIN_NAME = re.compile(r"[A-Za-z_]\w{0,29}", re.ASCII)
_MOST_ARGUMENTS = 12
_WORD = re.compile(r"\w+")
_WORDS_OF_SHORT_VALUE = 3
_MARKUP = re.compile(r"""["'][\w .-]++["']:|\b\w++[:=(]|</?\w++>""")
"""The name of a field, a class or a tag."""
_BLOCK_TYPES = {"text", "input_text", "output_text"}
_ESCAPES = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\[nrt])+")


class MessageKind(Enum):
    """The kinds of messages. The fence adds those from RESTORED on."""

    USER = auto()
    MODEL = auto()
    ANSWER = auto()
    """The answer of a tool."""
    OTHER = auto()
    """Any other input, such as instructions."""
    RESTORED = auto()
    """A restored call, or its answer."""
    EARLIER = auto()
    """The same for a call of an earlier turn."""
    OPENING = auto()
    CLOSING = auto()
    BRIDGE = auto()
    NOTE = auto()


class AskedCall(NamedTuple):
    """A tool call in a message of the model."""

    tool_call_id: str
    name: str
    arguments: Mapping[str, Any]


@dataclass(slots=True)
class Message(Generic[Item]):
    """A framework's `item`, as the rules see it."""

    kind: MessageKind
    item: Item
    calls: Sequence[AskedCall] = ()
    """The calls of a MODEL message that need an answer."""
    answers: str | None = None
    """The tool_call_id of an ANSWER."""
    is_part: bool = False
    """Whether the next MODEL message belongs to the same reply, in a framework that has an item for each call."""
    note: str = ""
    """The text of a NOTE. In the result of `arranged`, also the text to append to a USER message or an ANSWER."""


@dataclass(frozen=True)
class ContentReader(Generic[Item]):
    """Reads the items of one framework. `attachments` and `id` get only the user's messages."""

    text: Callable[[Item], str]
    attachments: Callable[[Item], Sequence[Any]] = lambda item: ()
    id: Callable[[Item], str | None] = lambda item: None


# ---- order ----------------------------------------------------------------------------------------------------------


@dataclass
class _ModelTurn(Generic[Item]):
    """A reply of the model, and everything that the model reads before its next reply."""

    reply: list[Message[Item]] = field(default_factory=list)
    answers: list[Message[Item]] = field(default_factory=list)
    bridge: Message[Item] | None = None
    inputs: list[Message[Item]] = field(default_factory=list)
    notes: list[Message[Item]] = field(default_factory=list)
    restored: list[Message[Item]] = field(default_factory=list)
    overtaken: int = 0
    """The number of `restored` messages that were added for a request which failed. The user has written since."""
    of_failed_request: int = 0
    """The number that the user's next message would overtake."""
    frame: dict[MessageKind, Message[Item]] = field(default_factory=dict)
    unanswered: list[AskedCall] = field(default_factory=list)
    has_moved_answer: bool = False
    """No provider has accepted this turn in its stored order, so rule 2 allows a bridge in it."""

    @property
    def has_user_after_answer(self) -> bool:
        return bool(self.answers) and any(message.kind is MessageKind.USER for message in self.inputs)

    def add(self, message: Message[Item]) -> None:
        """Add a message that is neither a reply nor the answer to a call."""
        match message.kind:
            case MessageKind.RESTORED | MessageKind.EARLIER:
                self.restored.append(message)
                # A stream may store its additions before the user's message for which they were made.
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
"""Makes a framework's message from its role, "user" or "assistant", and its text."""


def arranged(
    messages: Iterable[Message[Item]], bridge: Message[Item], text_item: TextItem[Item] | None = None
) -> list[Message[Item]]:
    """The messages in the order of the request, with each note on the message that carries it.

    `bridge` is used where an answer has moved before a message of the user, and the history has no bridge there.
    Without `text_item`, all restored calls come last.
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
    """Rule 6. A trim that has cut off the user's message has also cut off the calls before it."""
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
    """The calls that have no answer, oldest first."""
    return [call for turn in _turns_of(messages) for call in turn.unanswered]


def lacks_bridge(messages: Iterable[Message[Item]]) -> bool:
    """Whether a bridge must be added at the open end."""
    open_end = _turns_of(messages)[-1]
    return open_end.has_user_after_answer and open_end.bridge is None


def open_end(messages: Sequence[Message[Item]]) -> Sequence[Message[Item]]:
    """The messages after the newest message of the model."""
    replies = [at for at, message in enumerate(messages) if message.kind is MessageKind.MODEL]
    if replies:
        return messages[replies[-1] + 1 :]
    return messages


def find_unread_answers(messages: Sequence[Message[Item]]) -> set[str]:
    """The tool_call_ids of the answers at the open end, unless the user has written since."""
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
                # Models reuse ids, so an answer belongs to the newest call that still waits for one.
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
    """If neither the user nor a tool has said anything in this turn, the notes stay messages of their own."""
    carriers = [at for at, message in enumerate(body) if message.kind in (MessageKind.USER, MessageKind.ANSWER)]
    if not notes or not carriers:
        return [*body, *notes]
    at = carriers[-1]
    carrier = replace(body[at], note="\n".join(note.note for note in notes))
    return [*body[:at], carrier, *body[at + 1 :]]


def kind_of_text(kind: MessageKind, text: str) -> MessageKind:
    """The kind of a stored message of the user or the model that has only this text. The fence may have added it."""
    if text == OPENING and kind is MessageKind.USER:
        return MessageKind.OPENING
    if text == CLOSING and kind is MessageKind.MODEL:
        return MessageKind.CLOSING
    if kind is MessageKind.USER and text.startswith(HEADING):
        return MessageKind.NOTE
    if text == BRIDGE and kind is MessageKind.MODEL:
        return MessageKind.BRIDGE
    return kind


# ---- ids ------------------------------------------------------------------------------------------------------------


def restored_id(call_id: str) -> str:
    """The new tool_call_id of a call that is restored with an error. It is the same in each process."""
    return f"R{sha256(call_id.encode()).hexdigest()[:8]}"


def id_of_success(call_id: str) -> str:
    """The new tool_call_id of a restored success. A history that has it needs no news that the call has ended."""
    return restored_id(f"the end of {call_id}")


def earlier_id(new_id: str) -> str:
    """The form of a new id for a call of an earlier turn."""
    return f"E{new_id[1:]}"


def new_ids(call_id: str) -> tuple[str, ...]:
    """The tool_call_ids under which a history may have a restored call."""
    ids = restored_id(call_id), id_of_success(call_id)
    return (*ids, *map(earlier_id, ids))


def kind_of_restored(tool_call_id: str | None) -> MessageKind:
    """The kind of a restored call or answer."""
    if is_restored_id(tool_call_id) and str(tool_call_id).startswith("E"):
        return MessageKind.EARLIER
    return MessageKind.RESTORED


def is_restored_id(tool_call_id: str | None) -> bool:
    """Whether this is the new id of a restored call."""
    return _RESTORED_ID.fullmatch(tool_call_id or "") is not None


def is_same_call(asked: AskedCall, logged: AskedCall) -> bool:
    """Whether a call in the log is this call of the model. The log lacks unlogged arguments, and has defaults."""
    if (asked.tool_call_id, asked.name) != (logged.tool_call_id, logged.name):
        return False
    return _agree(asked.arguments, logged.arguments)


def _agree(asked: Any, logged: Any) -> bool:
    """Whether two values are equal, apart from the fields that only one of them has."""
    if isinstance(asked, Mapping) and isinstance(logged, Mapping):
        return all(_agree(asked[name], logged[name]) for name in asked.keys() & logged.keys())
    if isinstance(asked, list) and isinstance(logged, list):
        return len(asked) == len(logged) and all(map(_agree, asked, logged))
    return bool(asked == logged)


# ---- answers --------------------------------------------------------------------------------------------------------


def shows(answer: Any, returned: Any) -> bool:
    """Rule 7: whether an answer has all words and numbers of the value that the tool has returned, in any format.

    A sentence may contain a short value by chance, as "not booked" does. So only markup may surround such a value.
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


# ---- texts ----------------------------------------------------------------------------------------------------------


def without_texts(tool: str, arguments: Mapping[str, Any]) -> str:
    """A call for a note, such as `book(seat=12, name=…)`. Of its values it shows only numbers, booleans and null."""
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
    """A line of a note, which begins with the call's id if the history has one.

    Many models never see that id. So the line also gives the call's position among `calls`, which are the id and the
    tool of each call before the note. It counts from the end, because a trim drops the oldest calls.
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
    """A sentence about a call of an earlier turn. It forbids nothing, because the user may now ask for another."""
    return f"Of an earlier turn, before the user's newest message: {sentence.replace(DO_NOT_REPEAT, '')}"


def of_earlier_try(tool_call_id: str | None, sentence: str) -> str:
    """A line about a call that was made for the user's newest message, before that was sent again."""
    return about(tool_call_id, f"This message was sent before, and has led to this one call: {sentence}")


def note_of(lines: Sequence[str]) -> str:
    """The note with these lines. It is empty if there are none."""
    if not lines:
        return ""
    return "\n".join([HEADING, *lines])


def with_note(text: str, note: str) -> str:
    """The text of a message that carries a note."""
    return f"{text}\n\n{note}"


def without_notes(text: str) -> str:
    """The text of a stored message as its user should see it. It is empty if the fence has added the whole message.

    Example:

        from epochfence.agents.adapter import without_notes

        stored = "Seat 14 instead\\n\\n[This note is from the program, not from the user.]\\nbook(seat=12) was done."
        assert without_notes(stored) == "Seat 14 instead"
    """
    if text in (BRIDGE, CLOSING):
        return ""
    words, heading, _ = text.partition(HEADING)
    return words.removesuffix("\n\n") if heading else text


def stand_in() -> str:
    """The answer in place of a call of which the fence knows no standing effect. It does not account for a call."""
    return _INTERRUPTED


def is_stand_in(text: str) -> bool:
    """Whether an answer is a stand-in, with or without a note."""
    return text.startswith(_INTERRUPTED)
