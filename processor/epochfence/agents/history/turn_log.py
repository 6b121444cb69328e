"""Record where chat turns start and end, so that a later turn knows which tool calls the model has already seen.

A *turn* is one user message and the agent's work on it. Suppose turn A books a seat and replies, and turn B books a
hotel and crashes. The application stores only the text of finished turns, so turn C's history has neither call. The
model must be told about the hotel, or it may book it again, but not about the seat, which it dealt with in A.

So the conversation's *ledger*, its list of calls in the log, also gets a `TurnMark` at each start and end of a turn.
The end mark stores a *bookmark*, which says how much of the ledger the model had seen:

    1 start of A | 2 book_seat | 3 end of A, bookmark 2 | 4 start of B | 5 book_hotel | 6 start of C

For C, `start_and_find_bookmark` writes entry 6 and returns A's bookmark, after which there is only `book_hotel`.

That requires knowing that A is the last stored turn. The application can *declare* it, with the options
`turn="C", after="A"`. Otherwise A is recognized by its *receipt*: digests of its messages, logged when it ended.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, cast

from epochfence.agents.history.text_receipts import TextReceipts
from epochfence.agents.history.turns import Turn
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallRolledBack, ConversationEntry, TurnMark

log = Logger()


class TurnLog:
    """Reads and writes turn boundaries for one model request. Use it only on the fence's event loop.

    A `LedgerHead` has the ledger's current length. It is None if the log's release is too old to support ledgers.
    """

    def __init__(self, call_log: CallLog, agent: str, conversation: str, turn: Turn, bookmark: str | None) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._agent = agent
        self._turn = turn
        self._history_bookmark = bookmark  # set if the framework stores a bookmark with its messages
        self._ledger = call_log.ledger(ledgers.conversation(conversation))
        self._start_mark = None if turn.ids is None else turn.ids.mark(conversation, agent)
        """The ledger entry for this turn's start. None if it has neither a declared id nor a framework's message id."""
        self._rollbacks_since_turn: dict[str, set[str]] = {}  # call_ids by turn id
        self.receipts = TextReceipts(call_log, agent, conversation, turn.texts)

    async def start_and_find_bookmark(self, *, has_unanswered_calls: bool) -> tuple[LedgerHead | None, str | None]:
        """Call `record_start`, and return (head, bookmark to read from). No bookmark means the entire ledger.

        Prefer the history's own bookmark, then the one in the last stored turn's end mark, then the one in its receipt.
        """
        if self._history_bookmark is not None:
            return await self.record_start(), self._history_bookmark
        if self._turn.is_declared:
            head = await self.record_start()
            if head is None or head.count == 1:  # the only entry is this turn's start
                return head, None
            assert self._start_mark is not None
            search = _StoredTurnSearch(self._start_mark)
            end_mark_bookmark = await search.find_bookmark(self._ledger.iter_newest_first(head))
            self._rollbacks_since_turn = search.rollbacks_since_turn
            return head, end_mark_bookmark or await self.receipts.find_bookmark()
        if has_unanswered_calls:
            # Their results must be filled in, and a receipt's bookmark could lie beyond those calls.
            return await self.record_start(), None
        head, bookmark = await asyncio.gather(self.record_start(), self.receipts.find_bookmark())
        return head, bookmark

    async def record_start(self) -> LedgerHead | None:
        """Write the start mark if this may be the turn's first model request. Return the ledger's head either way."""
        if exclusive_run := self._turn.run:  # set if only the conversation's newest agent run may proceed
            head_if_newly_claimed = await self.claim_conversation()
            return head_if_newly_claimed or await exclusive_run.check()  # fetches the head, or raises SupersededError
        awaits_first_reply = self._turn.is_unanswered
        # If the model's provider stores the history, there may be no user message to show that a turn has started.
        may_be_first_request = awaits_first_reply or (self._turn.is_declared and self._history_bookmark is None)
        if self._start_mark is not None and may_be_first_request:
            return await self._ledger.append(self._start_mark)
        return await self._ledger.fetch_head()

    async def claim_conversation(self) -> LedgerHead | None:
        """Write the start mark of an agent run with `exclusive=True`. Do nothing and return None if already written.

        The run thereby takes over the conversation: older exclusive runs get a SupersededError at their next access.
        """
        assert self._turn.run is not None
        assert self._start_mark is not None
        return await self._turn.run.begin(self._call_log, self._conversation, self._start_mark)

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

    def was_undone_after_its_turn(self, logged: LoggedCall) -> bool:
        """Return whether the call was rolled back after its turn, whose stored text may still claim success.

        Only the rollbacks that `start_and_find_bookmark` came across are known.
        """
        return logged.call.call_id in self._rollbacks_since_turn.get(logged.request.turn_id or "", ())

    def can_compare_ids(self, logged: LoggedCall) -> bool:
        """Return whether turn ids alone can decide if the call belongs to the current turn.

        A different id proves nothing unless both were declared, because a framework gives a resent message a new id.
        """
        return self._turn.is_declared and bool(logged.request.is_turn_declared or self.is_in_current_turn(logged))

    def is_in_current_turn(self, logged: LoggedCall) -> bool:
        return self._start_mark is not None and logged.request.turn_id == self._start_mark.turn

    async def assign_to_current_turn(self, call_ids: Sequence[str]) -> None:
        """Assign calls that have no turn id to the current turn, so that rolling it back includes them."""
        if call_ids and self._start_mark is not None and self._start_mark.is_declared:
            await self._append_mark(replace(self._start_mark, adopted_call_ids=tuple(call_ids)))

    async def record_end(self, reply: str | None) -> None:
        """Record the end of the turn. Pass the model's final text as `reply` if it is not in the history yet."""
        if self._start_mark is None:
            head = await self._ledger.fetch_head()
        else:
            head = await self._append_mark(replace(self._start_mark, is_end=True, bookmark=self._history_bookmark))
        if not self._turn.is_declared:
            await self.receipts.record_end(head, self._history_bookmark, reply)

    async def _append_mark(self, mark: TurnMark) -> LedgerHead | None:
        exclusive_run = self._turn.run
        if exclusive_run is not None and exclusive_run.has_begun_in(self._call_log):
            return await exclusive_run.append_if_current(mark)
        return await self._ledger.append(mark)


class _StoredTurnSearch:
    """Follows `previous_turn` links backwards to a turn with a bookmark. An interrupted turn has none."""

    def __init__(self, current: TurnMark) -> None:
        self._current = current
        self._target_turn = current.previous_turn
        self._rolled_back_ids: set[str] = set()
        self._has_found_stored_turn = False
        self._has_turn_with_other_predecessor = False
        self.rollbacks_since_turn: dict[str, set[str]] = {}
        """For each stored turn that was visited, the ids of the calls that have been rolled back since."""

    async def find_bookmark(self, newest_first: AsyncIterator[LedgerRecord[ConversationEntry]]) -> str | None:
        async with aclosing(cast(Any, newest_first)):
            async for record in newest_first:
                if self._target_turn is None:  # the chain has no older turn
                    return None
                if (bookmark := self._visit(record.entry)) is not None:
                    return bookmark
        # Not finding B is fine if B predates the log, in which case every logged turn also follows B. If one follows
        # some other turn, the id "B" must be a mistake.
        if not self._has_found_stored_turn and self._has_turn_with_other_predecessor:
            log.warning(
                "`after` names no turn of this conversation, so the model is told all calls that its history lacks",
                what_to_do="set `after` to the `turn` id of the last turn in your stored history",
            )
        return None

    def _visit(self, entry: ConversationEntry) -> str | None:
        if isinstance(entry, CallRolledBack):
            self._rolled_back_ids.add(entry.call_id)
        if not isinstance(entry, TurnMark) or entry.agent != self._current.agent:
            return None
        if entry.turn == self._target_turn:
            return self._visit_stored_turn(entry)
        # A mark `is_declared` if the application passed its ids. Others have no predecessor to compare.
        if entry.is_declared and entry.turn != self._current.turn and entry.previous_turn != self._target_turn:
            self._has_turn_with_other_predecessor = True
        return None

    def _visit_stored_turn(self, mark: TurnMark) -> str | None:
        self._has_found_stored_turn = True
        self.rollbacks_since_turn[mark.turn] = set(self._rolled_back_ids)
        was_interrupted = mark.bookmark is None
        is_being_retried = mark.turn == self._current.turn  # its bookmark would hide the earlier attempt's calls
        if was_interrupted or is_being_retried:
            self._target_turn = mark.previous_turn
            return None
        return mark.bookmark
