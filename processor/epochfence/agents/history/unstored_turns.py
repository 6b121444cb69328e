"""List the turns that may yet be resent, so that a new turn need not search the whole conversation for its own calls.

Turn A sends a mail and is lost, B and C are stored, and then the client resends A with `after="C"`. Its mail lies
before both. So a turn's end mark lists the *unstored* turns: those that have made calls, and are not known to be stored
with their reply. A search for a turn's calls can stop at any end mark whose list lacks that turn.

    start of A | mail | … | end of C, unstored [A] | start of A, after C

An end mark without a list says nothing, and the search continues.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

from epochfence.calls.call_log import LedgerRecord
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, TurnMark

MAX_LISTED_TURNS = 32


async def fetch_unstored_turns(
    newest_first: AsyncIterator[LedgerRecord[ConversationEntry]], end: TurnMark
) -> tuple[str, ...] | None:
    """Return the list for `end`: that of the turn before it, updated by the entries since. None if it is too long."""
    with_calls: set[str] = set()
    ended: set[str] = set()
    named = {end.previous_turn}
    has_reached_previous_turn = end.previous_turn is None
    async with aclosing(cast(Any, newest_first)):
        async for record in newest_first:
            entry = record.entry
            if entry.agent != end.agent:
                continue
            if isinstance(entry, CallRequested) and entry.turn_id is not None:
                with_calls.add(entry.turn_id)
            if not isinstance(entry, TurnMark):
                continue
            named.add(entry.previous_turn)
            if entry.adopted_call_ids:
                with_calls.add(entry.turn)
            if entry.is_end:
                ended.add(entry.turn)
            has_reached_previous_turn |= entry.turn == end.previous_turn
            if has_reached_previous_turn and entry.unstored_turns is not None:
                with_calls.update(entry.unstored_turns)
                break
    unstored = with_calls - (ended & named)
    return tuple(sorted(unstored)) if len(unstored) <= MAX_LISTED_TURNS else None
