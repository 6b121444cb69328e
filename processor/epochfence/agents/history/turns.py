"""Identify the current chat *turn*: a user message and everything up to the model's final reply.

Each call is logged with its turn, to tell whether a later request is a retry ("Book seat 12" again) or a new request.
Only the application knows that, so it names its turns, with the options `turn` (the id) and `after` (the last turn
whose reply it has stored). A framework's message id would not do, because a resent message gets a new one.

Each agent run of a named turn has an `ExclusiveRun`, which stops it once it is superseded.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import EllipsisType
from typing import Any, Self

from epochfence.agents.history.rules import ContentReader, Item, Message, MessageKind
from epochfence.agents.history.text_digests import TurnDigests, hash_turns
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun
from epochfence.calls.conversation.turn_order import TurnId, hash_turn_id, validate_turn_id
from epochfence.calls.ledgers import TurnMark
from epochfence.calls.ledgers.request_metadata import build_turn_metadata
from epochfence.errors import UsageError, require_type


def create_run(turn: object, *, exclusive: bool) -> ExclusiveRun | None:
    """Return the state of a new agent run, or None if it has no turn id. Raises UsageError."""
    require_type(bool, exclusive=exclusive)
    if turn is None and exclusive:
        raise UsageError("exclusive needs turn: also pass turn=, the id of the current user message")
    return None if turn is None else ExclusiveRun(is_exclusive=exclusive)


def create_run_from_options(options: Mapping[str, Any] | None) -> ExclusiveRun | None:
    """Like `create_run`, for the mapping in which a framework carries a run's options."""
    options = options or {}
    return create_run(options.get("turn"), exclusive=options.get("exclusive", False))


@dataclass(frozen=True)
class TurnIds:
    turn: str
    after: str | None = None
    """The id of the last turn whose reply the application has stored, if there is one."""
    has_after: bool = True
    """False if the application has left `after` out, so that any earlier turn may be stored or lost."""
    run: ExclusiveRun | None = None

    @classmethod
    def declared(cls, turn: object, after: object, run: ExclusiveRun | None = None) -> Self | None:
        """Validate the `turn` and `after` options. Return None if both are unset. Raises UsageError."""
        after_id = None if after is None or after is ... else validate_turn_id("after", after)
        if turn is None and after_id is not None:
            raise UsageError("after needs turn: also pass turn=, the id of the current user message")
        if turn is None and run is not None:
            raise UsageError("exclusive_run needs turn: also pass turn=, the id of the current user message")
        if turn is None:
            return None
        return cls(validate_turn_id("turn", turn), after_id, has_after=after is not ..., run=run)

    @classmethod
    def of_run(cls, options: Mapping[str, Any] | None, run: ExclusiveRun | None = None) -> Self | None:
        """Read `turn` and `after` from an agent run's options. Return None without `turn`."""
        if not options or options.get("turn") is None:
            return None
        return cls.declared(options["turn"], options.get("after", ...), run)

    def mark(self, conversation: str, agent: str) -> TurnMark:
        """Build the log entry that marks the start of this turn."""
        previous_turn = self.after and hash_turn_id(conversation, self.after)
        return TurnMark(hash_turn_id(conversation, self.turn), agent, previous_turn, is_declared=True)


@dataclass(frozen=True)
class Turn:
    """The current turn of a history."""

    ids: TurnIds | None
    """None only in a run that needs no ids, such as a sub-agent's."""
    is_unanswered: bool = False
    """Whether the model has yet to reply to the user message."""
    has_restored_calls: bool = False
    """Whether lost calls have already been put back into the history after the user message."""
    hash_texts: Callable[[str], list[TurnDigests]] = lambda conversation: []
    """Reads the entire history. See `text_digests`."""
    unanswered_before: int = 0
    """How many user messages directly precede this turn's, with no reply between them."""

    @property
    def run(self) -> ExclusiveRun | None:
        return None if self.ids is None else self.ids.run

    def to_fields(self, conversation: str) -> dict[str, Any]:
        """Return what to log with each call."""
        return {} if self.ids is None else build_turn_metadata(hash_turn_id(conversation, self.ids.turn))


def turn_of(
    messages: Iterable[tuple[MessageKind, str]],
    *,
    turn: TurnId | None = None,
    after: TurnId | EllipsisType | None = ...,
    exclusive_run: ExclusiveRun | None = None,
) -> Turn | None:
    """Return the current turn, given each message's (kind, text) and the application's ids.

    Return None if there is neither an id nor a user message.
    """
    wrapped = [Message(kind, text) for kind, text in messages]
    return find_current_turn(wrapped, ContentReader(lambda text: text), TurnIds.declared(turn, after, exclusive_run))


def find_current_turn(
    messages: Sequence[Message[Item]], content: ContentReader[Item], ids: TurnIds | None = None
) -> Turn | None:
    """Like `turn_of`, for wrapped messages."""
    later_kinds = set[MessageKind]()
    newest_first = reversed(messages)
    for message in newest_first:
        if message.kind is MessageKind.USER:
            return Turn(
                ids,
                is_unanswered=MessageKind.MODEL not in later_kinds,
                has_restored_calls=MessageKind.RESTORED in later_kinds,
                hash_texts=partial(hash_turns, messages, content),
                unanswered_before=_count_unanswered(newest_first, content),
            )
        later_kinds.add(message.kind)
    # There may be no user message if the provider stores the history.
    return None if ids is None else Turn(ids)


def _count_unanswered(newest_first: Iterator[Message[Item]], content: ContentReader[Item]) -> int:
    """An empty message is no reply. Applications store one before the reply is streamed into it."""
    count = 0
    for message in newest_first:
        is_reply = message.kind is MessageKind.MODEL and (content.text(message.item) or "").strip()
        if is_reply or message.kind is MessageKind.ANSWER:
            break
        count += message.kind is MessageKind.USER
    return count
