"""Record turn boundaries in a conversation's ledger, and find where to start looking for lost calls.

The ledger is an append-only list of calls and `TurnMark`s, and a *bookmark* is a cursor into it. An application may
*declare* two ids: `turn`, and `after`, the last turn it has stored. Without them, `TextReceipts` infers turns from
message text. A *turn* is a user message and the work on it; it `is_unanswered` until the model first replies. A *lost*
call is missing from the chat history. A ledger's *head* has its entry count, and is None if the log has no ledgers.

1. If the history has a bookmark, start there.
2. Otherwise use the bookmark recorded at the end of the turn `after`. If that turn was interrupted or is the current
   one, fall back to its predecessor.
3. A call belongs to the current request only if it has the same turn id. A retry gets all such calls after the user
   message, even if the history already has them before it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from epochfence.agents.history.text_receipts import TextReceipts
from epochfence.agents.history.turns import Turn
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import Seen
from epochfence.clients.ledgers import LedgerHead
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallRolledBack, TurnMark

log = Logger()


class TurnLog:
    """Serves one model request, on the fence's event loop only. Writes raise SupersededError in a replaced run."""

    def __init__(self, call_log: CallLog, agent: str, conversation: str, turn: Turn, bookmark: str | None) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._agent = agent
        self._turn = turn
        self._bookmark = bookmark
        self._ledger = call_log.ledger(ledgers.conversation(conversation))
        self._mark = None if turn.ids is None else turn.ids.mark(conversation, agent)
        self._rolled_back_by_turn: dict[str, set[str]] = {}
        """For each turn visited under rule 2: the call_ids rolled back since its latest attempt started."""
        self.receipts = TextReceipts(call_log, agent, conversation, turn.texts)

    async def begin(self) -> LedgerHead | None:
        """Return the ledger head. On a turn's first request, record the turn's start in the same round trip."""
        if run := self._turn.run:  # an exclusive run: a newer one in the conversation replaces it
            return await self.begin_run() or await run.check()
        is_first = self._turn.is_unanswered or (self._turn.is_declared and self._bookmark is None)
        if self._mark is not None and is_first:
            return await self._ledger.append(self._mark)
        return await self._ledger.fetch_head()

    async def begin_run(self) -> LedgerHead | None:
        """Start the turn's exclusive run. Return None if it has already started."""
        assert self._turn.run is not None
        assert self._mark is not None
        return await self._turn.run.begin(self._call_log, self._conversation, self._mark)

    async def _append(self, mark: TurnMark) -> LedgerHead | None:
        run = self._turn.run
        if run is not None and run.has_begun_in(self._call_log):
            return await run.append_if_current(mark)
        return await self._ledger.append(mark)

    async def adopt(self, call_ids: Sequence[str]) -> None:
        """Assign calls that have no turn id to the current turn, so that rolling it back includes them."""
        if call_ids and self._mark is not None and self._mark.is_declared:
            await self._append(replace(self._mark, adopted_call_ids=tuple(call_ids)))

    async def end(self, reply: str | None) -> None:
        """Record the end of the turn. Pass the model's final text as `reply` if it is not in the history yet."""
        if self._mark is None:
            head = await self._ledger.fetch_head()
        else:
            head = await self._append(replace(self._mark, is_end=True, bookmark=self._bookmark))
        if not self._turn.is_declared:
            await self.receipts.record_end(head, self._bookmark, reply)

    async def begin_reading(self, *, has_open_calls: bool) -> tuple[LedgerHead | None, str | None]:
        """Call `begin`, and return (head, bookmark to read from).

        With no bookmark and no declared ids, a history that has calls without results is compared with the entire
        ledger, so that those results can be filled in.
        """
        if self._bookmark is not None or (has_open_calls and not self._turn.is_declared):
            return await self.begin(), self._bookmark
        if not self._turn.is_declared:
            head, start = await asyncio.gather(self.begin(), self.receipts.find_bookmark())
            return head, start
        head = await self.begin()
        if head is None or head.count == 1:  # the only entry is this turn's mark
            return head, None
        return head, await self._find_stored_turn_bookmark(head) or await self.receipts.find_bookmark()

    async def _find_stored_turn_bookmark(self, head: LedgerHead) -> str | None:
        """Follow the `after` links back to a finished turn and return its bookmark, if any (rule 2)."""
        assert self._mark is not None
        current_turn = self._mark.turn
        target_turn = self._mark.previous_turn
        has_other_turns = False
        rolled_back = set()
        entries: Any = self._ledger.iter_newest_first(head)
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if target_turn is None:
                    return None
                if isinstance(entry, CallRolledBack):
                    rolled_back.add(entry.call_id)
                if not isinstance(entry, TurnMark) or entry.agent != self._agent:
                    continue
                if entry.is_declared and entry.turn != current_turn and entry.previous_turn != target_turn:
                    has_other_turns = True
                if entry.turn != target_turn:
                    continue
                self._rolled_back_by_turn[entry.turn] = set(rolled_back)
                if entry.bookmark is not None and entry.turn != current_turn:
                    return entry.bookmark
                target_turn = entry.previous_turn
        if has_other_turns and not self._rolled_back_by_turn:  # the turn `after` was never found
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="pass the id that the newest stored turn had as `turn`",
            )
        return None

    async def fetch_earlier_attempt_ids(self, head: LedgerHead) -> set[str]:
        """Return the call_ids that the model requested under the current turn id, since the turn `after`."""
        assert self._mark is not None
        call_ids = set()
        entries: Any = self._ledger.iter_newest_first(head)
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if isinstance(entry, TurnMark) and entry.turn == self._mark.previous_turn != self._mark.turn:
                    break
                is_current = isinstance(entry, CallRequested) and entry.turn_id == self._mark.turn
                if is_current and not entry.tool_depth:  # not nested in a fenced tool
                    call_ids.add(entry.call_id)
        return call_ids

    def is_undone_since_stored(self, logged: Seen) -> bool:
        """Return whether the call was rolled back after its turn, whose stored text may still claim success."""
        return logged.call.call_id in self._rolled_back_by_turn.get(logged.request.turn_id or "", ())

    def can_compare_ids(self, logged: Seen) -> bool:
        """Return whether turn ids alone can decide if the call belongs to the current turn."""
        return self._turn.is_declared and bool(logged.request.is_turn_declared or self.is_in_current_turn(logged))

    def is_in_current_turn(self, logged: Seen) -> bool:
        return self._mark is not None and logged.request.turn_id == self._mark.turn
