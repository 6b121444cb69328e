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
from epochfence.calls.conversations import LoggedCall
from epochfence.clients.ledgers import LedgerHead
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallRolledBack, ConversationEntry, TurnMark

log = Logger()


class TurnLog:
    """Reads and writes turn boundaries for one model request. Use it only on the fence's event loop.

    `bookmark` is the one that the chat history carries, if any. A `LedgerHead` has the ledger's current length. Methods
    return None in its place if the log does not support ledgers yet, as during an upgrade from an old release.
    """

    def __init__(self, call_log: CallLog, agent: str, conversation: str, turn: Turn, bookmark: str | None) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._agent = agent
        self._turn = turn
        self._bookmark = bookmark
        self._ledger = call_log.ledger(ledgers.conversation(conversation))
        self._start_mark = None if turn.ids is None else turn.ids.to_start_mark(conversation, agent)
        """An undeclared turn goes by the framework's message id. None if that is missing too: no marks are written."""
        self._rolled_back_after_turn: dict[str, set[str]] = {}  # see `_StoredTurnSearch`
        self.receipts = TextReceipts(call_log, agent, conversation, turn.get_digests)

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
            bookmark_by_id = await self._search_stored_turns(head)
            return head, bookmark_by_id or await self.receipts.find_bookmark()
        if has_open_calls:
            # Their results must be filled in, and a bookmark found by text could lie beyond those calls.
            return await self.begin(), None
        head, bookmark = await asyncio.gather(self.begin(), self.receipts.find_bookmark())
        return head, bookmark

    async def begin(self) -> LedgerHead | None:
        """Return the ledger's head. On a turn's first request, record the turn's start in the same round trip."""
        if exclusive_run := self._turn.exclusive_run:
            head_if_first_request = await self.claim_conversation()
            return head_if_first_request or await exclusive_run.check()
        awaits_first_reply = self._turn.is_unanswered
        # If the model's provider stores the history, there may be no user message to show that a turn has started.
        may_be_first_request = awaits_first_reply or (self._turn.is_declared and self._bookmark is None)
        if self._start_mark is not None and may_be_first_request:
            return await self._ledger.append(self._start_mark)
        return await self._ledger.fetch_head()

    async def claim_conversation(self) -> LedgerHead | None:
        """Record the start of a turn that is run with `exclusive=True`. Return None if this run has already done so.

        The run thereby takes over the conversation. In older exclusive runs, `ExclusiveRun.check` and all further
        writes of marks raise SupersededError.
        """
        assert self._turn.exclusive_run is not None
        assert self._start_mark is not None
        return await self._turn.exclusive_run.begin(self._call_log, self._conversation, self._start_mark)

    async def _search_stored_turns(self, head: LedgerHead) -> str | None:
        """Return the bookmark of the last stored turn that finished, if any."""
        assert self._start_mark is not None
        search = _StoredTurnSearch(self._start_mark, self._rolled_back_after_turn)
        entries: Any = self._ledger.iter_newest_first(head)
        async with aclosing(entries):
            async for record in entries:
                if search.sought_turn is None:  # the chain has no older turn
                    return None
                search.visit(record.entry)
                if search.bookmark is not None:
                    return search.bookmark
        if search.is_after_option_wrong():
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="set `after` to the `turn` id of the last turn in your stored history",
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

    def is_undone_since_stored(self, logged: LoggedCall) -> bool:
        """Return whether the call was rolled back after its turn, whose stored text may still claim success.

        Call `begin_reading` first: it collects these rollbacks when it searches for a declared turn's bookmark.
        """
        return logged.call.call_id in self._rolled_back_after_turn.get(logged.request.turn_id or "", ())

    def can_compare_ids(self, logged: LoggedCall) -> bool:
        """Return whether turn ids alone can decide if the call belongs to the current turn."""
        return self._turn.is_declared and bool(logged.request.is_turn_declared or self.is_in_current_turn(logged))

    def is_in_current_turn(self, logged: LoggedCall) -> bool:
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
        exclusive_run = self._turn.exclusive_run
        if exclusive_run is not None and exclusive_run.has_begun_in(self._call_log):
            return await exclusive_run.append_if_current(mark)
        return await self._ledger.append(mark)


class _StoredTurnSearch:
    """Follows the chain of stored turns backwards. Each mark links to the turn in its `after` option (`previous_turn`).

    For each turn on the way, it adds the call_ids that were rolled back since then to `rolled_back_after_turn`.
    """

    def __init__(self, current: TurnMark, rolled_back_after_turn: dict[str, set[str]]) -> None:
        self.sought_turn = current.previous_turn
        self.bookmark: str | None = None
        self._current = current
        self._rolled_back_after_turn = rolled_back_after_turn
        self._rolled_back_ids: set[str] = set()
        self._has_seen_different_after = False

    def visit(self, entry: ConversationEntry) -> None:
        """Handle the next older entry of the ledger."""
        if isinstance(entry, CallRolledBack):
            self._rolled_back_ids.add(entry.call_id)
        if not isinstance(entry, TurnMark) or entry.agent != self._current.agent:
            return
        if entry.turn == self.sought_turn:
            self._visit_stored_turn(entry)
        elif entry.is_declared and entry.turn != self._current.turn and entry.previous_turn != self.sought_turn:
            self._has_seen_different_after = True

    def _visit_stored_turn(self, mark: TurnMark) -> None:
        self._rolled_back_after_turn[mark.turn] = set(self._rolled_back_ids)
        was_interrupted = mark.bookmark is None
        is_being_retried = mark.turn == self._current.turn  # its bookmark would hide the earlier attempt's calls
        if was_interrupted or is_being_retried:
            self.sought_turn = mark.previous_turn
        else:
            self.bookmark = mark.bookmark

    def is_after_option_wrong(self) -> bool:
        """Once all entries are visited, return whether `after` names a turn that cannot be the last stored one.

        It may rightly name a turn that is older than the ledger. But then no turn has been stored since, so all
        declared turns in the ledger would have that same `after`.
        """
        has_found_stored_turn = bool(self._rolled_back_after_turn)
        return self._has_seen_different_after and not has_found_stored_turn
