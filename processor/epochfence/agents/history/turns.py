"""Identify the current chat *turn*: a user message and everything up to the model's final reply.

Each call is logged with its turn, to tell whether a later request is a retry ("Book seat 12" again) or a new request.
A turn is identified in one of two ways:

- The application *declares* it, with the options `turn` (its id) and `after` (the id of the last stored turn).
- Otherwise, by digests of the text. The framework's message id is logged too, so that a rollback can refer to the turn.
  But it cannot identify a retry: a resent message gets a new id, and an edited one may keep the old one.

A declared turn may also pass `exclusive=True`. Its agent run then gets an `ExclusiveRun`, which stops the chat's older
agent runs from starting calls.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Self

from epochfence.agents.history.rules import ContentReader, Item, Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, hash_history
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.turn_order import TurnId, hash_turn_id, validate_turn_id
from epochfence.errors import UsageError, require_type
from epochfence.logger import Logger
from epochfence.protocol.conventions.ledgers import TurnMark
from epochfence.protocol.conventions.request_metadata import build_turn_metadata

log = Logger()


@cache
def _warn_missing_after() -> None:
    log.warning(
        "a run has the option `turn` without `after`, so it is not used as a turn id",
        what_to_do=(
            "if `turn` is a turn id, also pass `after`: the id of the newest stored turn, or None for a first turn"
        ),
    )


@cache
def _warn_unused_exclusive() -> None:
    log.warning(
        "the option `exclusive` of a run is not used, so an overlapping run can repeat its calls",
        what_to_do="pass exclusive=True together with both `turn` and `after`",
    )


def create_exclusive_run(*, exclusive: bool) -> ExclusiveRun | None:
    require_type(bool, exclusive=exclusive)
    return ExclusiveRun() if exclusive else None


def is_exclusive(options: Mapping[str, Any] | None) -> bool:
    """Check a run's `exclusive` option. Invalid use only warns, as the application may have its own such option."""
    if not options or not options.get("exclusive"):
        return False
    if options["exclusive"] is True and options.get("turn") is not None and "after" in options:
        return True
    _warn_unused_exclusive()
    return False


@dataclass(frozen=True)
class TurnIds:
    turn: str
    after: str | None = None
    """The id of the last turn that the application has stored. Meaningful only if `is_declared`."""
    is_declared: bool = False
    run: ExclusiveRun | None = None
    """The current agent run, if only the newest run in a conversation may start calls."""

    @classmethod
    def declared(cls, turn: object, after: object, run: ExclusiveRun | None = None) -> Self | None:
        """Validate the `turn` and `after` options. Return None if both are unset. Raises UsageError."""
        if turn is None and after is not None:
            raise UsageError("after needs turn: also pass turn=, the id of the current user message")
        if turn is None and run is not None:
            raise UsageError("exclusive needs turn: also pass turn=, the id of the current user message")
        if turn is None:
            return None
        turn_id = validate_turn_id("turn", turn)
        after_id = None if after is None else validate_turn_id("after", after)
        return cls(turn_id, after_id, is_declared=True, run=run)

    @classmethod
    def of_run(
        cls, options: Mapping[str, Any] | None, own_id: str | None, run: ExclusiveRun | None = None
    ) -> Self | None:
        """Read `turn` and `after` from an agent run's options, or else use `own_id`, the framework's id for the turn.

        Both keys are required, because an application may use either name for an unrelated option.
        """
        if options and options.get("turn") is not None:
            if "after" in options:
                return cls.declared(options["turn"], options["after"], run)
            _warn_missing_after()
        return cls(own_id) if own_id else None

    def mark(self, conversation: str, agent: str) -> TurnMark:
        """Build the log entry that marks the start of this turn."""
        previous_turn = self.after and hash_turn_id(conversation, self.after)
        return TurnMark(hash_turn_id(conversation, self.turn), agent, previous_turn, self.is_declared)


@dataclass(frozen=True)
class Turn:
    """The current turn of a history."""

    ids: TurnIds | None
    is_unanswered: bool = False
    """Whether the model has yet to reply to the user message."""
    texts: Callable[[], HistoryDigests | None] = lambda: None
    """Computes the text digests. Lazy, because it reads the entire history."""
    has_restored_calls: bool = False
    """Whether lost calls have already been put back into the history after the user message."""

    @property
    def is_declared(self) -> bool:
        return self.ids is not None and self.ids.is_declared

    @property
    def run(self) -> ExclusiveRun | None:
        return None if self.ids is None else self.ids.run

    def to_fields(self, conversation: str) -> dict[str, Any]:
        """Return what to log with each call: the turn's id and, unless declared, digests of the user message."""
        turn_id = None if self.ids is None else hash_turn_id(conversation, self.ids.turn)
        metadata = build_turn_metadata(turn_id, is_declared=self.is_declared)
        if not self.is_declared and (digests := self.texts()):
            metadata |= digests.without_older_turns().with_salt(conversation).to_call_metadata()
        return metadata


def turn_of(
    messages: Iterable[tuple[MessageKind, str]],
    *,
    turn: TurnId | None = None,
    after: TurnId | None = None,
    exclusive_run: ExclusiveRun | None = None,
) -> Turn | None:
    """Return the current turn, given each message's (kind, text) and optionally the application's ids.

    Return None if there is neither an id nor a user message.
    """
    wrapped = [Message(kind, text) for kind, text in messages]
    return find_current_turn(wrapped, ContentReader(lambda text: text), TurnIds.declared(turn, after, exclusive_run))


def find_current_turn(
    messages: Sequence[Message[Item]], content: ContentReader[Item], ids: TurnIds | None = None
) -> Turn | None:
    """Like `turn_of`, for wrapped messages."""
    later_kinds = set[MessageKind]()
    for message in reversed(messages):
        if message.kind is MessageKind.USER:
            get_digests = cache(partial(hash_history, messages, content))
            is_unanswered = MessageKind.MODEL not in later_kinds
            return Turn(ids, is_unanswered, get_digests, has_restored_calls=MessageKind.RESTORED in later_kinds)
        later_kinds.add(message.kind)
    # There may be no user message if the provider stores the history. Only declared ids work without its text.
    return Turn(ids) if ids is not None and ids.is_declared else None


def hash_for_log(turn: Turn | None, conversation: str) -> HistoryDigests | None:
    """Return the digests of the history's text, salted like those in the log. None if it has no user message."""
    digests = None if turn is None else turn.texts()
    return None if digests is None else digests.with_salt(conversation)


def with_last_tool_call(turn: Turn, latest: Turn) -> Turn:
    """Return `turn` with the digest of the last tool call id taken from `latest`, a later view of the same turn.

    If the user says "Yes" twice, only that digest tells the turns apart. A `Turn` built before its calls ran lacks it.
    """

    def get_digests() -> HistoryDigests | None:
        digests, latest_digests = turn.texts(), latest.texts()
        if digests is None or latest_digests is None:
            return digests
        return replace(digests, current=digests.current._replace(tool_call=latest_digests.current.tool_call))

    return replace(turn, texts=get_digests)
