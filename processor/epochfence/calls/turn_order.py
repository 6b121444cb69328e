"""Orders the chat turns of a conversation by their ids, as pure functions.

1. A call belongs to the turn that its entry names, or that has adopted it. Any other belongs to the turn that began
   last, unless a model has made it after the end of that turn.
2. A turn comes after the one that the application has declared as its `after`.
3. Turns that rule 2 does not relate are ordered by their beginnings.

Turns can overlap, and a retry can come late. So the calls after a turn need not be the last entries.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, NamedTuple, TypeAlias
from uuid import UUID

from epochfence.calls.call_log import Numbered
from epochfence.errors import UsageError
from epochfence.protocol.conventions.ledgers import CallRequested, CallTakenBack, ConversationEntry, TurnMark

TurnId: TypeAlias = str | int | UUID

TURN_ID: Final = "turn_id"
DECLARED: Final = "declared"
"""Fields of a call's entry, with the meanings of `TurnMark.turn` and `TurnMark.is_declared`."""


def checked_id(name: str, given: object) -> str:
    """An id as a text. Raises UsageError."""
    if not isinstance(given, TurnId) or isinstance(given, bool):
        raise UsageError(f"{name} must be the id of a turn: a str, an int or a UUID, not a {type(given).__name__}")
    if given == "":
        raise UsageError(f"{name} is empty: it must be the id of a turn")
    return str(given)


def digest_of(conversation: str, turn: str) -> str:
    """The form of a turn's id in the log."""
    return sha256(f"{conversation}\n{turn}".encode(errors="surrogatepass")).hexdigest()[:16]


class _Request(NamedTuple):
    number: int
    call_id: str
    turn: str | None
    began: int
    """The number of the entry with which this try of its turn began."""


class TurnOrder:
    """The turns of one agent in a conversation. All ids are digests."""

    def __init__(self, entries: Iterable[Numbered[ConversationEntry]], agent: str) -> None:
        self._began: dict[str, int] = {}
        self._after: dict[str, str] = {}
        self._requests: list[_Request] = []
        self._taken_back: dict[str, int] = {}
        self._newest: str | None = None
        self._has_newest_ended = False
        self._has_declared = False
        self._has_model_call = False
        self.has_ids_from_start = True
        """False if a model has made a call before the present kind of ids was used."""
        for numbered in entries:
            entry = numbered.entry
            if entry.agent == agent and isinstance(entry, TurnMark):
                self._add_mark(numbered.number, entry)
            elif entry.agent == agent and isinstance(entry, CallRequested):
                self._add_request(numbered.number, entry)
            elif isinstance(entry, CallTakenBack):
                self._taken_back[entry.call_id] = numbered.number

    def _add_mark(self, number: int, mark: TurnMark) -> None:
        is_new = mark.turn not in self._began
        if mark.after is not None and mark.after != mark.turn:
            self._began.setdefault(mark.after, number - 1)  # a turn from before the first id
            if is_new or (not mark.is_end and mark.turn not in self._up_to(mark.after)):
                self._after[mark.turn] = mark.after
        if not mark.is_end or (is_new and mark.is_declared):
            self._begin(number, mark.turn, is_declared=mark.is_declared)
        if mark.is_end and mark.turn == self._newest:
            self._has_newest_ended = True
        for at, request in enumerate(self._requests if mark.adopts else ()):
            if request.call_id in mark.adopts:
                self._requests[at] = request._replace(turn=mark.turn, began=number)

    def _begin(self, number: int, turn: str, *, is_declared: bool) -> None:
        if is_declared and not self._has_declared and self._has_model_call:
            self.has_ids_from_start = False
        self._has_declared |= is_declared
        self._began[turn] = number
        self._newest = turn
        self._has_newest_ended = False

    def _add_request(self, number: int, request: CallRequested) -> None:
        """Rule 1. A framework's id that has not begun is that of a resumed run, so it names no turn."""
        turn = request.note.get(TURN_ID)
        is_by_model = "path" in request.note
        if turn is not None and turn not in self._began and request.note.get(DECLARED):
            self._begin(number, turn, is_declared=True)
        if turn is None and is_by_model and self._has_newest_ended:
            self._newest = None
        if turn not in self._began:
            turn = self._newest
        if is_by_model and not self._began:
            self.has_ids_from_start = False
        self._has_model_call |= is_by_model
        self._requests.append(_Request(number, request.call_id, turn, number if turn is None else self._began[turn]))

    def _up_to(self, turn: str | None) -> Iterator[str]:
        """Rule 2: a turn and those before it, newest first."""
        while turn is not None:
            yield turn
            turn = self._after.get(turn)

    def requests_after(self, kept: str | None) -> set[int] | None:
        """The numbers of the requests after a turn, or of all turns' for None. None if the log lacks that turn.

        A request is left out if a kept turn has repeated its call afterwards, or has begun after its undo.
        """
        if not self._began or (kept is not None and kept not in self._began):
            return None
        if kept is None:
            first = min(self._began.values())
            return {request.number for request in self._requests if request.turn or request.number > first}
        earlier = set(self._up_to(kept))
        later = {turn for turn in self._after.keys() - earlier if kept in self._up_to(turn)}
        numbers = set()
        needed = set()
        for request in reversed(self._requests):
            began_later = request.turn not in earlier and request.began > self._began[kept]
            was_undone = request.number < self._taken_back.get(request.call_id, 0) < self._began[kept]
            if request.turn not in later and not began_later:
                needed.add(request.call_id)
            elif request.call_id not in needed and not was_undone:
                numbers.add(request.number)
        return numbers
