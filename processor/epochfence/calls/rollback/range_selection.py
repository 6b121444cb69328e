"""Translate "roll back everything after this call" or "after this chat turn" into a range of ledger entries.

A conversation's *ledger* is the numbered list of its tool requests, stored in the log. Several agents can share it, so
each entry names its `agent`. A *turn* is one user message with the calls made in response. `requester_ids` are the
running calls whose tools asked for the rollback. They are not undone.
"""

from collections.abc import Iterable

from epochfence.calls.call_log import CallLog
from epochfence.calls.exclusive_runs import drop_superseded_requests
from epochfence.calls.rollback.expired_calls import fetch_history_cutoff
from epochfence.calls.rollback.ranges import RollbackRange, is_call_entry
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.calls.rollback.reused_ids import read_opening_records
from epochfence.calls.rollback.rollbacks import UnknownConversationError
from epochfence.calls.turn_order import TurnId, TurnOrder, hash_turn_id, validate_turn_id
from epochfence.errors import UsageError, require_type
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested

log = Logger()

_TURN_HINT = (
    "Nothing was undone. Pass an id that was given as `turn`, or name the last call to keep: `after=call_id`, with a "
    "call_id from `fence.calls_of(conversation)`"
)
_CALLS_PREDATE_TURN_IDS = (
    "after_turn is None, but the conversation has calls from before its turns had ids, which the user may have kept. "
    f"{_TURN_HINT}. To undo every call, leave after_turn out"
)


async def select_after_call(
    call_log: CallLog,
    agent: str,
    conversation: str,
    after: str | None,
    after_entry: int = 0,
    requester_ids: Iterable[str] = (),
) -> RollbackRange:
    """Select all calls, or those after a given call or entry. Raises UnknownConversationError."""
    require_type(str, conversation=conversation)
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rollback")
    entries = await ledger.read_records(head)
    if not any(is_call_entry(record.entry, agent) for record in entries):
        raise UnknownConversationError(
            f"no calls found in the conversation {conversation!r:.300}: its id is wrong, another agent "
            "has made its calls, or they have expired. Nothing was undone. Pass the thread or session id "
            "(the first argument of fence.step), not the id of a call or the name of a transaction"
        )
    if after is not None:
        # A retried call has several entries. Use the one that opened it.
        openings = await read_opening_records(call_log, entries, agent, head.now_ms)
        entry_number_by_id = {opening.entry.call_id: opening.number for opening in openings.current}
        if after not in entry_number_by_id:
            raise UsageError(
                f"{after!r:.300} is not a call of the conversation {conversation!r:.300}. See fence.calls_of, "
                "and pass the call_id of the last call to keep, not its tool_call_id or step. "
                "On the command line, `epochfence audit conversation ID` lists the calls"
            )
        after_entry = entry_number_by_id[after]
    return RollbackRange(conversation, after, head.incarnation, after_entry, head.count, tuple(requester_ids))


async def select_after_turn(
    call_log: CallLog, agent: str, conversation: str, turn: TurnId | None, requester_ids: Iterable[str]
) -> RollbackRange | None:
    """Select the calls after a chat turn, or those of all turns if `turn` is None. Raises UsageError.

    Return None if `turn` is None and the agent has no entries, as when a chat's first message never arrived.
    """
    require_type(str, conversation=conversation)
    last_kept_turn = None if turn is None else hash_turn_id(conversation, validate_turn_id("after_turn", turn))
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rollback")
    entries = await ledger.read_records(head)
    if last_kept_turn is None and not any(record.entry.agent == agent for record in entries):
        return None
    # An agent run that a newer one had replaced may still have logged requests, but their tools never started.
    entries = list(drop_superseded_requests(entries, agent))
    order = TurnOrder(entries, agent)
    if last_kept_turn is None and not order.has_ids_from_start:
        raise UsageError(_CALLS_PREDATE_TURN_IDS)
    later_numbers = order.find_requests_after(last_kept_turn)
    if later_numbers is None:
        error_class = UsageError if entries else UnknownConversationError
        turn_name = "turn" if turn is None else f"turn {turn!r:.100}"
        raise error_class(f"no {turn_name} found in the conversation {conversation!r:.300}. {_TURN_HINT}")
    request_numbers = {record.number for record in entries if isinstance(record.entry, CallRequested)}
    # Turns can overlap. If the kept turn wrote entries 1 and 3, and a later turn 2 and 4, the range starts after 3,
    # and 2 is listed separately.
    after_entry = max(request_numbers - later_numbers, default=0)
    earlier = tuple(sorted(number for number in later_numbers if number < after_entry))
    return RollbackRange(  # no `after` call: the entry numbers alone select
        conversation, None, head.incarnation, after_entry, head.count, tuple(requester_ids), earlier
    )


async def report_empty_conversation(call_log: CallLog, conversation: str) -> RollbackReport:
    """Warn and build the report when `select_after_turn` has returned None."""
    log.warning(
        "a rollback has undone nothing, because the log knows no turn of its conversation",
        what_to_do="nothing, if its first message never arrived. Otherwise check the conversation's id",
    )
    empty_range = RollbackRange(conversation, after=None, incarnation=None, after_entry=0, until_entry=0)
    return RollbackReport(complete_since=await fetch_history_cutoff(call_log, empty_range))
