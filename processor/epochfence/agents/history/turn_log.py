"""Records the turns of a conversation, and finds out how much of it a history knows.

1. A history that has a bookmark knows what that says.
2. Otherwise it knows what the model had read at the end of the turn `after`. If that turn was stopped, or is the
   present one, the turn before it counts.
3. A call answers the present request only if it was made in a turn with the same id. A retry gets all
   these calls after the user's message, even if the history has them before it.

`compat.agents.text_receipts` decides for the turns that have no declared id.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from epochfence.agents.history.turns import Turn
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import Seen
from epochfence.calls.turn_order import DECLARED, TURN_ID
from epochfence.clients.ledgers import LedgerHead
from epochfence.compat.agents.text_receipts import TextReceipts
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallTakenBack, TurnMark

log = Log()


class TurnLog:
    """The log's side of one request to a model. `bookmark` is the history's own. Use it in the fence's event loop."""

    def __init__(self, calls: CallLog, agent: str, conversation: str, turn: Turn, bookmark: str | None) -> None:
        self._calls = calls
        self._conversation = conversation
        self._agent = agent
        self._turn = turn
        self._bookmark = bookmark
        self._ledger = calls.ledger(ledgers.conversation(conversation))
        self._mark = None if turn.ids is None else turn.ids.mark(conversation, agent)
        self._stored: dict[str, set[str]] = {}
        """Each stored turn that rule 2 has passed -> the calls that were rolled back after its newest try began."""
        self.texts = TextReceipts(calls, agent, conversation, turn.texts)

    # ---- writing ----------------------------------------------------------------------------------------------------

    async def begin(self) -> LedgerHead | None:
        """Return the conversation's head. The first request of a turn records its beginning in the same round trip.

        Raises SupersededError, as each method that writes does.
        """
        if run := self._turn.run:
            return await self.begin_run() or await run.check()
        is_first = self._turn.is_unanswered or (self._turn.is_declared and self._bookmark is None)
        if self._mark is not None and is_first:
            return await self._ledger.append(self._mark)
        return await self._ledger.head()

    async def begin_run(self) -> LedgerHead | None:
        """Begin the turn's exclusive run. Returns None if it has begun before."""
        assert self._turn.run is not None
        assert self._mark is not None
        return await self._turn.run.begin(self._calls, self._conversation, self._mark)

    async def _append(self, mark: TurnMark) -> LedgerHead | None:
        run = self._turn.run
        if run is not None and run.has_begun_in(self._calls):
            return await run.append_if_current(mark)
        return await self._ledger.append(mark)

    async def adopt(self, call_ids: Sequence[str]) -> None:
        """Record that these calls without ids answer the present request, so that its rollback covers them."""
        if call_ids and self._mark is not None and self._mark.is_declared:
            await self._append(replace(self._mark, adopts=tuple(call_ids)))

    async def end(self, reply: str | None) -> None:
        """Record the end of the turn. `reply`: the model's final text, if the history lacks it."""
        if self._mark is None:
            head = await self._ledger.head()
        else:
            head = await self._append(replace(self._mark, is_end=True, bookmark=self._bookmark))
        if not self._turn.is_declared:
            await self.texts.record_end(head, self._bookmark, reply)

    # ---- what the history knows -------------------------------------------------------------------------------------

    async def begin_reading(self, *, has_open_calls: bool) -> tuple[LedgerHead | None, str | None]:
        """`begin`, and also return the bookmark after which the history may lack calls.

        Without ids, a history with open calls is compared with all entries, because their answers belong in place.
        """
        if self._bookmark is not None or (has_open_calls and not self._turn.is_declared):
            return await self.begin(), self._bookmark
        if not self._turn.is_declared:
            head, start = await asyncio.gather(self.begin(), self.texts.bookmark())
            return head, start
        head = await self.begin()
        if head is None or head.count == 1:
            return head, None
        return head, await self._bookmark_of_stored_turn(head) or await self.texts.bookmark()

    async def _bookmark_of_stored_turn(self, head: LedgerHead) -> str | None:
        """Rule 2. None if no stored turn with an id has ended."""
        assert self._mark is not None
        present = self._mark.turn
        wanted = self._mark.after
        has_other_turns = False
        taken_back = set()
        entries: Any = self._ledger.newest_first(head)
        async with aclosing(entries):
            async for numbered in entries:
                mark = numbered.entry
                if wanted is None:
                    return None
                if isinstance(mark, CallTakenBack):
                    taken_back.add(mark.call_id)
                if not isinstance(mark, TurnMark) or mark.agent != self._agent:
                    continue
                has_other_turns |= mark.is_declared and mark.turn != present and mark.after != wanted
                if mark.turn != wanted:
                    continue
                self._stored[mark.turn] = set(taken_back)
                if mark.bookmark is not None and mark.turn != present:
                    return mark.bookmark
                wanted = mark.after
        if has_other_turns and not self._stored:
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="pass the id that the newest stored turn had as `turn`",
            )
        return None

    async def calls_of_earlier_tries(self, head: LedgerHead) -> set[str]:
        """The call_ids that the model has requested in the present turn, since the turn `after`."""
        assert self._mark is not None
        call_ids = set()
        entries: Any = self._ledger.newest_first(head)
        async with aclosing(entries):
            async for numbered in entries:
                entry = numbered.entry
                if isinstance(entry, TurnMark) and entry.turn == self._mark.after != self._mark.turn:
                    break
                is_present = isinstance(entry, CallRequested) and entry.note.get(TURN_ID) == self._mark.turn
                if is_present and not entry.note["inside"]:
                    call_ids.add(entry.call_id)
        return call_ids

    def is_undone_since_stored(self, seen: Seen) -> bool:
        """Whether the texts of a stored turn may speak of a call that was rolled back later."""
        return seen.call.call_id in self._stored.get(seen.entry.get(TURN_ID, ""), ())

    def has_ids_for(self, seen: Seen) -> bool:
        """Whether rule 3 applies to a call."""
        return self._turn.is_declared and bool(seen.entry.get(DECLARED) or self.is_present(seen))

    def is_present(self, seen: Seen) -> bool:
        """Rule 3."""
        return self._mark is not None and seen.entry.get(TURN_ID) == self._mark.turn
