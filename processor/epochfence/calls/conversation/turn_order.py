"""Work out which calls came after a chat turn, so that Edit or Regenerate can roll them back. No I/O.

A conversation logs each request for a call, and a `TurnMark` when a turn starts or ends. Turns can overlap, so position
alone is not enough. Here, a rollback to the end of turn A must undo 3 but keep 4:

    1 start of A | 2 start of B | 3 book_hotel (B) | 4 book_seat (A)

`TurnOrder` replays the entries to assign each request to a turn, and the rollback then calls `find_requests_after`. An
application can *declare* a turn's id and predecessor (`turn="B", after="A"`). Otherwise the agent framework supplies
the id. Turns that no chain of predecessors connects are ordered by where they start, with one exception. If B starts
while A runs, both end, and the next turn names A as its predecessor, then the application has not stored B after A. So
B comes before A.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import takewhile
from typing import NamedTuple, TypeAlias
from uuid import UUID

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.ledgers import CallRequested, CallRolledBack, ConversationEntry, TurnMark
from epochfence.errors import UsageError

TurnId: TypeAlias = str | int | UUID


def validate_turn_id(name: str, value: object) -> str:
    if not isinstance(value, TurnId) or isinstance(value, bool):
        raise UsageError(f"{name} must be the id of a turn: a str, an int or a UUID, not a {type(value).__name__}")
    if value == "":
        raise UsageError(f"{name} is empty: it must be the id of a turn")
    return str(value)


def hash_turn_id(conversation: str, turn: str) -> str:
    return sha256(f"{conversation}\n{turn}".encode(errors="surrogatepass")).hexdigest()[:16]


class _TurnRequest(NamedTuple):
    position: int
    call_id: str
    turn: str | None
    turn_start: int
    """The position at which this attempt of its turn started."""


class TurnOrder:
    """The turns of one agent in a conversation. All turn ids are digests.

    The *current* turn is the one that started last. The turn id on a request decides where it belongs:

        a known id                 that turn
        an unknown declared id     a new turn, which starts here
        an unknown framework id    the current turn, because frameworks issue a fresh id when they resume one
        no id                      the current turn, until that has ended and the model makes another call

    A hook may open a step before its turn's first model request, which marks the start. So a step between two turns
    belongs to the later one if it has that turn's id as its name.
    """

    def __init__(self, records: Iterable[LedgerRecord[ConversationEntry]], agent: str) -> None:
        self._start_by_turn: dict[str, int] = {}
        self._predecessor_by_turn: dict[str, str] = {}
        self._overtakers_by_turn: dict[str, set[str]] = {}
        """The turns that started while this one ran, and yet come before it."""
        self._declared_turns: set[str] = set()
        self._requests: list[_TurnRequest] = []
        self._rollback_position_by_id: dict[str, int] = {}
        # The state of the replay.
        self._current_turn: str | None = None
        self._has_current_ended = False
        self._steps_between_turns: list[tuple[int, str]] = []  # an index in `_requests`, and the step's hashed name
        self._end_by_turn: dict[str, int] = {}  # oldest first, without the turns that have started again
        self._possibly_stored: set[str] = set()
        """The ended turns that a later one has named, or whose application does not say what it stores."""
        self._first_declared_start: int | None = None
        self._first_model_call_position: int | None = None
        self._has_model_call_before_any_turn = False
        for record in records:
            entry = record.entry
            if entry.agent == agent and isinstance(entry, TurnMark):
                self._add_mark(record.number, entry)
            elif entry.agent == agent and isinstance(entry, CallRequested):
                self._add_request(record.number, entry)
            elif isinstance(entry, CallRolledBack):
                self._rollback_position_by_id[entry.call_id] = record.number

    @property
    def has_ids_from_start(self) -> bool:
        """Whether the turns cover all of the model's calls. If not, rolling back "all turns" is ambiguous.

        False if the model made a call before the first known turn, or before the application began to declare turns.
        """
        first_call, first_declared = self._first_model_call_position, self._first_declared_start
        began_declaring_late = first_call is not None and first_declared is not None and first_call < first_declared
        return not (self._has_model_call_before_any_turn or began_declaring_late)

    def _add_mark(self, position: int, mark: TurnMark) -> None:
        is_new_turn = mark.turn not in self._start_by_turn
        if mark.previous_turn is not None and mark.previous_turn != mark.turn:
            # A predecessor from before the use of turn ids has no mark, so place it just before this one.
            self._start_by_turn.setdefault(mark.previous_turn, position - 1)
            if is_new_turn or self._can_change_predecessor(mark):
                self._predecessor_by_turn[mark.turn] = mark.previous_turn
            if not mark.is_end and mark.previous_turn in self._end_by_turn:
                self._possibly_stored.add(mark.previous_turn)
                self._overtakers_by_turn[mark.previous_turn] = self._find_overtakers(mark.previous_turn)
        if mark.is_end:
            self._end_turn(position, mark)
        else:
            self._start_turn(position, mark.turn, is_declared=mark.is_declared)
        if mark.adopted_call_ids:
            self._adopt_requests(position, mark)

    def _can_change_predecessor(self, mark: TurnMark) -> bool:
        """A retried turn may name another predecessor when it starts, unless that would create a cycle."""
        return not mark.is_end and mark.turn not in self._iter_chain(mark.previous_turn)

    def _adopt_requests(self, position: int, mark: TurnMark) -> None:
        """Move into this turn the calls of its earlier attempt, which had no turn id. The retry relies on them."""
        for index, request in enumerate(self._requests):
            if request.call_id in mark.adopted_call_ids:
                self._requests[index] = request._replace(turn=mark.turn, turn_start=position)

    def _start_turn(self, position: int, turn: str, *, is_declared: bool) -> None:
        if is_declared:
            self._declared_turns.add(turn)
        if is_declared and self._first_declared_start is None:
            self._first_declared_start = position
        if is_declared and turn in self._start_by_turn and turn not in self._possibly_stored:
            self._continue_lost_try(position, turn)
        for index, name in self._steps_between_turns:
            if name == turn:
                self._requests[index] = self._requests[index]._replace(turn=turn, turn_start=position)
        self._steps_between_turns.clear()
        self._start_by_turn[turn] = position
        self._end_by_turn.pop(turn, None)
        self._current_turn = turn
        self._has_current_ended = False

    def _continue_lost_try(self, position: int, turn: str) -> None:
        """A lost turn is resent. Its calls are restored to the new try, so they take its place in the order."""
        for index, request in enumerate(self._requests):
            if request.turn == turn and request.turn_start == self._start_by_turn[turn]:
                self._requests[index] = request._replace(turn_start=position)

    def _start_declared_turn_if_new(self, position: int, turn: str) -> None:
        """Make up for a missing start mark."""
        if turn not in self._start_by_turn:
            self._start_turn(position, turn, is_declared=True)

    def _end_turn(self, position: int, mark: TurnMark) -> None:
        if mark.is_declared:
            self._start_declared_turn_if_new(position, mark.turn)
        if mark.turn == self._current_turn:
            self._has_current_ended = True
        self._end_by_turn.setdefault(mark.turn, position)
        if mark.unstored_turns is None:
            self._possibly_stored.add(mark.turn)

    def _find_overtakers(self, newest_stored: str) -> set[str]:
        """Return the ended turns that started while this one ran."""
        start, end = self._start_by_turn[newest_stored], self._end_by_turn[newest_stored]
        ended_since = takewhile(lambda turn: self._end_by_turn[turn] > start, reversed(self._end_by_turn))
        return {turn for turn in ended_since if start < self._start_by_turn.get(turn, 0) < end}

    def _add_request(self, position: int, request: CallRequested) -> None:
        if request.turn_id is None:
            if request.is_model_call and self._has_current_ended:
                self._current_turn = None  # the model is at work again, in a turn without an id
        elif request.is_turn_declared:
            self._start_declared_turn_if_new(position, request.turn_id)
        turn = request.turn_id if request.turn_id in self._start_by_turn else self._current_turn
        turn_start = position if turn is None else self._start_by_turn[turn]
        if request.step_digest is not None and (turn is None or self._has_current_ended):
            self._steps_between_turns.append((len(self._requests), request.step_digest))
        self._requests.append(_TurnRequest(position, request.call_id, turn, turn_start))
        if request.is_model_call and self._first_model_call_position is None:
            self._first_model_call_position = position
            self._has_model_call_before_any_turn = not self._start_by_turn

    def _iter_chain(self, turn: str | None) -> Iterator[str]:
        """Yield the turn and its declared predecessors, newest first."""
        while turn is not None:
            yield turn
            turn = self._predecessor_by_turn.get(turn)

    def _iter_earlier_turns(self, newest: str) -> Iterator[str]:
        """Like `_iter_chain`, with the overtakers that come before its turns. A declared order takes precedence."""
        for turn in self._iter_chain(newest):
            yield turn
            for overtaker in self._overtakers_by_turn.get(turn, ()):
                if turn not in self._iter_chain(overtaker):
                    yield overtaker

    def find_requests_after(self, kept_turn: str | None) -> set[int] | None:
        """Return the positions to roll back, or None if the turn is unknown. Pass None to keep no turn."""
        if kept_turn is None:
            return self._find_in_all_turns() if self._start_by_turn else None
        return self._find_in_later_turns(kept_turn) if kept_turn in self._start_by_turn else None

    def find_unplaced_call_ids(self, kept_turn: str) -> set[str]:
        """Return the calls of the turns that started before `kept_turn`, and that the application may store after it.

        Turn A is stopped, and B is answered. If the user resends A, it moves behind B, but the log sees that only if
        the new try begins. So the log cannot tell whether a rollback after B is meant to include A.
        """
        placed = {*self._iter_earlier_turns(kept_turn), *self._possibly_stored}
        later_positions = self._find_in_later_turns(kept_turn)
        earlier = [request for request in self._requests if request.position not in later_positions]
        unplaced_turns = self._declared_turns - placed
        unplaced = {request.call_id for request in earlier if request.turn in unplaced_turns}
        return unplaced - {request.call_id for request in earlier if request.turn in placed}

    def _find_in_all_turns(self) -> set[int]:
        first_start = min(self._start_by_turn.values())
        return {request.position for request in self._requests if request.turn or request.position > first_start}

    def _find_in_later_turns(self, kept_turn: str) -> set[int]:
        kept_turns = set(self._iter_earlier_turns(kept_turn))
        kept_start = self._start_by_turn[kept_turn]
        other_turns = self._start_by_turn.keys() - kept_turns
        successors = {turn for turn in other_turns if kept_turn in self._iter_earlier_turns(turn)}
        positions = set()
        kept_call_ids = set()
        # Newest first: if a kept turn requested the same call again afterwards, it relies on that call.
        for request in reversed(self._requests):
            started_later = request.turn not in kept_turns and request.turn_start > kept_start
            is_later = request.turn in successors or started_later
            if not is_later:
                kept_call_ids.add(request.call_id)
            elif request.call_id not in kept_call_ids and not self._was_undone_before(request, kept_start):
                positions.add(request.position)
        return positions

    def _was_undone_before(self, request: _TurnRequest, position: int) -> bool:
        """Whether an earlier rollback has dealt with the request, as when the kept turn was itself regenerated."""
        rollback_position = self._rollback_position_by_id.get(request.call_id)
        return rollback_position is not None and request.position < rollback_position < position
