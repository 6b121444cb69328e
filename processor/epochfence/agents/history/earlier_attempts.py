"""Find what the earlier attempts of a chat turn have already done.

"Book seat 12" makes a booking, but no reply arrives, so the user sends the message again. The application gives both
attempts the same turn id. The booking must be shown after the resent message, or the model would book again.
"""

from contextlib import aclosing
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversation_calls import attach_parent_undo, fetch_calls
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, TurnMark


async def fetch_earlier_attempt_successes(
    reader: MissedCallsReader, conversation: str, turn_start: TurnMark, head: LedgerHead
) -> list[MissedCall]:
    """Return the turn's successful calls that are still in effect. `head` is the end of the conversation's log."""
    call_log = reader.runtime.log
    call_ids = await _fetch_call_ids_of_turn(call_log, conversation, turn_start, head)
    if not call_ids:
        return []
    calls = await fetch_calls(call_log, reader.agent, conversation, lambda entry: entry.call_id in call_ids)
    # A call also counts as undone if its parent call is being undone.
    calls = [await attach_parent_undo(call_log, logged) for logged in calls]
    in_effect = [logged for logged in calls if isinstance(logged.state, Committed) and logged.undo is None]
    return [to_missed_call(logged, depth=0, tool=reader.tools.get(logged.call.tool)) for logged in in_effect]


async def _fetch_call_ids_of_turn(
    call_log: CallLog, conversation: str, turn_start: TurnMark, head: LedgerHead
) -> set[str]:
    """Search backwards, as far as the last turn that the application has saved."""
    current_turn = turn_start.turn
    saved_turn = turn_start.previous_turn
    call_ids = set()
    records: Any = call_log.ledger(ledgers.conversation(conversation)).iter_newest_first(head)
    async with aclosing(records):
        async for record in records:
            entry = record.entry
            if isinstance(entry, TurnMark) and entry.turn == saved_turn and saved_turn != current_turn:
                break
            is_current = isinstance(entry, CallRequested) and entry.turn_id == current_turn
            if is_current and not entry.tool_depth:  # skip the calls that other tools made
                call_ids.add(entry.call_id)
    return call_ids
