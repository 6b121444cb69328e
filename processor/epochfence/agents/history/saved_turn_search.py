"""Find how much of a conversation's log the model had seen in the last turn that the application saved.

A turn is one user message and the agent's work on it. Each logs a `TurnMark` when it starts, and another when it ends.
The second has a *bookmark*: the log position that the model had seen. Suppose that turn B was interrupted but saved,
and the application now starts turn C with `turn="C", after="B"`:

    start of A | book_seat | end of A, with bookmark | start of B, after A | book_hotel | start of C, after B

The search goes backwards from C. B has no bookmark, so it continues to B's previous turn, and returns A's.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

from epochfence.calls.call_log import LedgerRecord
from epochfence.logger import Logger
from epochfence.protocol.conventions.ledgers import CallRolledBack, ConversationEntry, TurnMark

log = Logger()


class SavedTurnSearch:
    """Follows `previous_turn` links backwards to a turn with a bookmark. An interrupted turn has none."""

    def __init__(self, current: TurnMark) -> None:
        self._current = current
        self._target_turn = current.previous_turn
        self._rolled_back_ids: set[str] = set()
        self._has_found_saved_turn = False
        self._has_turn_with_other_predecessor = False
        self.rollbacks_since_turn: dict[str, set[str]] = {}
        """For each saved turn that was visited, the ids of the calls that have been rolled back since."""
        self.has_reached_unknown_turn = False
        """Whether the links led to a turn that the log lacks, so that the history may have any older one."""

    async def find_bookmark(self, newest_first: AsyncIterator[LedgerRecord[ConversationEntry]]) -> str | None:
        async with aclosing(cast(Any, newest_first)):
            async for record in newest_first:
                if self._target_turn is None:  # the chain has no older turn
                    return None
                if (bookmark := self._visit(record.entry)) is not None:
                    return bookmark
        self.has_reached_unknown_turn = self._target_turn is not None
        # Not finding B is fine if B predates the log, in which case every logged turn also follows B. If one follows
        # some other turn, the id "B" must be a mistake.
        if not self._has_found_saved_turn and self._has_turn_with_other_predecessor:
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="set `after` to the `turn` id of the last turn whose reply you have stored",
            )
        return None

    def _visit(self, entry: ConversationEntry) -> str | None:
        if isinstance(entry, CallRolledBack):
            self._rolled_back_ids.add(entry.call_id)
        if not isinstance(entry, TurnMark) or entry.agent != self._current.agent:
            return None
        if entry.turn == self._target_turn:
            return self._visit_saved_turn(entry)
        # A mark `is_declared` if the application passed its ids. Others have no predecessor to compare.
        if entry.is_declared and entry.turn != self._current.turn and entry.previous_turn != self._target_turn:
            self._has_turn_with_other_predecessor = True
        return None

    def _visit_saved_turn(self, mark: TurnMark) -> str | None:
        self._has_found_saved_turn = True
        self.rollbacks_since_turn[mark.turn] = set(self._rolled_back_ids)
        was_interrupted = mark.bookmark is None
        is_being_retried = mark.turn == self._current.turn  # its bookmark would hide the earlier attempt's calls
        if was_interrupted or is_being_retried:
            self._target_turn = mark.previous_turn
            return None
        return mark.bookmark
