"""Record where chat turns start and end, so that a later turn knows which tool calls the model has already seen.

A *turn* is one user message and the agent's work on it. Suppose turn A books a seat and replies, and turn B books a
hotel and crashes. The application stores only the text of finished turns, so turn C's history has neither call. The
model must be told about the hotel, or it may book it again, but not about the seat, which it dealt with in A.

So the conversation's *ledger*, its list of calls in the log, also gets a `TurnMark` at each start and end of a turn.
The end mark stores a *bookmark*, which says how much of the ledger the model had seen:

    1 start of A | 2 book_seat | 3 end of A, bookmark 2 | 4 start of B | 5 book_hotel | 6 start of C

1. Before each model request, `MissedCallsReader` calls `begin_reading`. For C, that writes entry 6 and returns A's
   bookmark, so the reader finds only `book_hotel`.
2. The reader works out which turn each call belongs to (`can_compare_ids`, `is_in_current_turn`, `adopt`).
3. After the model's final reply, `restoring.end_turn` calls `end`.

Step 1 must know that A is the last stored turn. The application can *declare* that, with the options
`turn="C", after="A"`. Otherwise `TextReceipts` recognizes A by digests of its messages.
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
    """Reads and writes turn boundaries for one model request. Use it only on the fence's event loop.

    `bookmark` is the one that the chat history carries, if any. A `LedgerHead` has the ledger's current length. Methods
    return None in its place while an upgrade holds the processor at a rules version that has no ledgers.
    """

    def __init__(self, call_log: CallLog, agent: str, conversation: str, turn: Turn, bookmark: str | None) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._agent = agent
        self._turn = turn
        self._bookmark = bookmark
        self._ledger = call_log.ledger(ledgers.conversation(conversation))
        self._start_mark = None if turn.ids is None else turn.ids.mark(conversation, agent)
        """An undeclared turn goes by the framework's message id. None if that is missing too: no marks are written."""
        self._rolled_back_after_turn: dict[str, set[str]] = {}  # call_ids, filled by `_trace_stored_turns`
        self.receipts = TextReceipts(call_log, agent, conversation, turn.texts)

    async def begin_reading(self, *, has_open_calls: bool) -> tuple[LedgerHead | None, str | None]:
        """Call `begin`, and return (head, bookmark to read from). Without a bookmark, the entire ledger is to be read.

        `has_open_calls` says that the history has tool calls without results.
        """
        if self._bookmark is not None:
            return await self.begin(), self._bookmark
        if self._turn.is_declared:
            head = await self.begin()
            if head is None or head.count == 1:  # the only entry is this turn's start
                return head, None
            return head, await self._trace_stored_turns(head) or await self.receipts.find_bookmark()
        if has_open_calls:
            # Their results must be filled in, and a bookmark found by text could lie beyond those calls.
            return await self.begin(), None
        head, bookmark = await asyncio.gather(self.begin(), self.receipts.find_bookmark())
        return head, bookmark

    async def begin(self) -> LedgerHead | None:
        """Return the ledger's head. On a turn's first request, record the turn's start in the same round trip."""
        if exclusive_run := self._turn.run:
            head_if_first_request = await self.begin_run()
            return head_if_first_request or await exclusive_run.check()
        awaits_first_reply = self._turn.is_unanswered
        # If the model's provider stores the history, there may be no user message to show that a turn has started.
        may_be_first_request = awaits_first_reply or (self._turn.is_declared and self._bookmark is None)
        if self._start_mark is not None and may_be_first_request:
            return await self._ledger.append(self._start_mark)
        return await self._ledger.fetch_head()

    async def begin_run(self) -> LedgerHead | None:
        """Record the start of a turn that is run with `exclusive=True`. Return None if this run has already done so.

        The run thereby takes over the conversation. In older exclusive runs, `ExclusiveRun.check` and all further
        writes of marks raise SupersededError.
        """
        assert self._turn.run is not None
        assert self._start_mark is not None
        return await self._turn.run.begin(self._call_log, self._conversation, self._start_mark)

    async def _trace_stored_turns(self, head: LedgerHead) -> str | None:
        """Return the bookmark of the last stored turn that finished, and record the rollbacks seen on the way to it.

        Each mark has its turn's `after` as `previous_turn`, so the stored turns form a chain. Follow it backwards.
        """
        assert self._start_mark is not None
        current_turn = self._start_mark.turn
        sought_turn = self._start_mark.previous_turn
        has_seen_other_chain = False
        rolled_back_ids = set()
        entries: Any = self._ledger.iter_newest_first(head)
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if sought_turn is None:
                    return None
                if isinstance(entry, CallRolledBack):
                    rolled_back_ids.add(entry.call_id)
                if not isinstance(entry, TurnMark) or entry.agent != self._agent:
                    continue
                if entry.turn == sought_turn:
                    self._rolled_back_after_turn[entry.turn] = set(rolled_back_ids)
                    # An interrupted turn has no bookmark. On a retry, the current turn's own bookmark would hide the
                    # calls of the earlier attempt.
                    if entry.bookmark is not None and entry.turn != current_turn:
                        return entry.bookmark
                    sought_turn = entry.previous_turn
                elif entry.is_declared and entry.turn != current_turn and entry.previous_turn != sought_turn:
                    has_seen_other_chain = True
        # `after` may rightly name a turn that is older than the ledger. But then no turn has been stored since, so all
        # declared turns in the ledger would have that same `after`.
        has_found_stored_turn = bool(self._rolled_back_after_turn)
        if has_seen_other_chain and not has_found_stored_turn:
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="pass the id that the newest stored turn had as `turn`",
            )
        return None

    async def fetch_earlier_attempt_ids(self, head: LedgerHead) -> set[str]:
        """Return the call_ids that the model requested in earlier attempts at this turn, since the last stored turn."""
        assert self._start_mark is not None
        current_turn = self._start_mark.turn
        stored_turn = self._start_mark.previous_turn
        call_ids = set()
        entries: Any = self._ledger.iter_newest_first(head)
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if isinstance(entry, TurnMark) and entry.turn == stored_turn and stored_turn != current_turn:
                    break
                is_current = isinstance(entry, CallRequested) and entry.turn_id == current_turn
                if is_current and not entry.tool_depth:  # skip the calls that other tools made
                    call_ids.add(entry.call_id)
        return call_ids

    def is_undone_since_stored(self, logged: Seen) -> bool:
        """Return whether the call was rolled back after its turn, whose stored text may still claim success.

        Call `begin_reading` first: it collects these rollbacks when it searches for a declared turn's bookmark.
        """
        return logged.call.call_id in self._rolled_back_after_turn.get(logged.request.turn_id or "", ())

    def can_compare_ids(self, logged: Seen) -> bool:
        """Return whether turn ids alone can decide if the call belongs to the current turn."""
        return self._turn.is_declared and bool(logged.request.is_turn_declared or self.is_in_current_turn(logged))

    def is_in_current_turn(self, logged: Seen) -> bool:
        return self._start_mark is not None and logged.request.turn_id == self._start_mark.turn

    async def adopt(self, call_ids: Sequence[str]) -> None:
        """Assign calls that have no turn id to the current turn, so that rolling it back includes them."""
        if call_ids and self._start_mark is not None and self._start_mark.is_declared:
            await self._append_mark(replace(self._start_mark, adopted_call_ids=tuple(call_ids)))

    async def end(self, reply: str | None) -> None:
        """Record the end of the turn. Pass the model's final text as `reply` if it is not in the history yet."""
        if self._start_mark is None:
            head = await self._ledger.fetch_head()
        else:
            head = await self._append_mark(replace(self._start_mark, is_end=True, bookmark=self._bookmark))
        if not self._turn.is_declared:
            await self.receipts.record_end(head, self._bookmark, reply)

    async def _append_mark(self, mark: TurnMark) -> LedgerHead | None:
        exclusive_run = self._turn.run
        if exclusive_run is not None and exclusive_run.has_begun_in(self._call_log):
            return await exclusive_run.append_if_current(mark)
        return await self._ledger.append(mark)
