"""Work out which calls came after a chat turn, so that Edit or Regenerate can roll them back. No I/O.

The input is the conversation's ledger: its requests, and a `TurnMark` for the start and end of each turn. Turns can
overlap and retries can arrive late, so ledger order alone is not enough:

1. A call belongs to the turn named in its entry, or to the turn that adopted it. Otherwise it belongs to the most
   recently started turn, unless a model made it after that turn ended.
2. A turn follows the turn that the application declared as its `after`.
3. Turns not related by rule 2 are ordered by their start positions.

A *declared* turn id comes from the application; other ids come from the agent framework.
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
"""TURN_ID and DECLARED are request metadata keys that mirror `TurnMark.turn` and `TurnMark.is_declared`."""


def checked_id(name: str, given: object) -> str:
    """Return the turn id as a string, or raise UsageError naming the parameter `name`."""
    if not isinstance(given, TurnId) or isinstance(given, bool):
        raise UsageError(f"{name} must be the id of a turn: a str, an int or a UUID, not a {type(given).__name__}")
    if given == "":
        raise UsageError(f"{name} is empty: it must be the id of a turn")
    return str(given)


def digest_of(conversation: str, turn: str) -> str:
    """Return the digest that represents a turn id in the log."""
    return sha256(f"{conversation}\n{turn}".encode(errors="surrogatepass")).hexdigest()[:16]


class _Request(NamedTuple):
    number: int
    call_id: str
    turn: str | None
    began: int
    """The ledger position at which this attempt of its turn started."""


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
        """False if a model made a call before the current kind of turn id (declared or framework) was in use."""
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
            # The predecessor has no mark if it predates the use of turn ids.
            self._began.setdefault(mark.after, number - 1)
            # A retry may change its predecessor, unless that would create a cycle.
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
        """Assign a request to a turn (rule 1). An unknown framework id belongs to a resumed run and is ignored."""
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
        """Yield the turn and its declared predecessors, newest first."""
        while turn is not None:
            yield turn
            turn = self._after.get(turn)

    def requests_after(self, kept: str | None) -> set[int] | None:
        """Return the ledger positions of the requests after `kept_turn`, or None if that turn is unknown.

        `kept_turn=None` selects the requests of all turns. A request is excluded if a kept turn later repeated its
        call, or started after the call was undone.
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
