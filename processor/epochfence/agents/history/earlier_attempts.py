"""Find what the earlier attempts of a chat turn have already done.

"Book seat 12" makes a booking, but no reply arrives, so the user sends the message again. The application gives both
attempts the same turn id. The booking must be shown after the resent message, or the model would book again.
"""

from collections.abc import Collection
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversation.listing import attach_parent_undo, fetch_calls
from epochfence.calls.conversation.pending_rollbacks import PendingRollbacks
from epochfence.calls.ledgers import CallRequested, TurnMark
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed


@dataclass
class EarlierAttempts:
    call_ids: set[str] = field(default_factory=set)
    """The calls that belong to the turn."""
    unnamed: list[LedgerRecord[CallRequested]] = field(default_factory=list)
    """Requests that have a text digest in place of a turn id, and that no other named turn has followed."""


async def fetch_earlier_attempt_successes(
    reader: MissedCallsReader, conversation: str, call_ids: Collection[str], head: LedgerHead
) -> list[MissedCall]:
    """Return those of the calls that succeeded and are still in effect, except the ones that other tools made."""
    call_log = reader.runtime.log
    if not call_ids:
        return []
    calls = await fetch_calls(
        call_log, reader.agent, conversation, lambda entry: entry.call_id in call_ids and not entry.tool_depth
    )
    # A call also counts as undone if its parent call is being undone, or if a rollback has yet to reach it.
    pending_rollbacks = PendingRollbacks(call_log, reader.agent, conversation, head)
    calls = [await pending_rollbacks.attach(await attach_parent_undo(call_log, logged)) for logged in calls]
    in_effect = [logged for logged in calls if isinstance(logged.state, Committed) and logged.undo is None]
    return [to_missed_call(logged, depth=0, tool=reader.tools.get(logged.call.tool)) for logged in in_effect]


async def fetch_earlier_attempts(
    call_log: CallLog, conversation: str, turn_start: TurnMark, head: LedgerHead
) -> EarlierAttempts:
    """Search backwards from `head`, as far as the last saved turn, and further if the turn may be older than that."""
    current_turn = turn_start.turn
    saved_turn = turn_start.previous_turn
    attempts = EarlierAttempts()
    is_before_other_named_turn = False
    has_reached_saved_turn = False
    records: Any = call_log.ledger(ledgers.conversation(conversation)).iter_newest_first(head)
    async with aclosing(records):
        async for record in records:
            entry = record.entry
            if entry.agent != turn_start.agent:
                continue
            if isinstance(entry, ledgers.HistoryDeleted):
                break
            if isinstance(entry, TurnMark):
                if entry.turn == current_turn:
                    attempts.call_ids.update(entry.adopted_call_ids)
                elif entry.turn == saved_turn:
                    is_before_other_named_turn = has_reached_saved_turn = True
                elif entry.is_declared:
                    is_before_other_named_turn = True
                unstored = entry.unstored_turns
                if has_reached_saved_turn and unstored is not None and current_turn not in unstored:
                    break
            elif isinstance(entry, CallRequested):
                if entry.turn_id == current_turn:
                    attempts.call_ids.add(entry.call_id)
                elif entry.turn_digest is not None and not is_before_other_named_turn:
                    attempts.unnamed.append(record)
    return attempts
