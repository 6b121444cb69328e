"""Find the point to rewind a conversation to, given the messages that the application keeps.

A rewind undoes all calls after that point, as when a user edits a message. This module loads the conversation's ledger
and its receipts (digests of finished turns); `rewind_position` does the matching.

A rollback is specified by the last call to retain. `fetch_calls_after` lists the model's calls since that message, and
`find_last_retained_call` locates them among all calls of the conversation, which include the application's own.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from epochfence.agents.history.logged_turns import LoggedConversation, LoggedModelCall
from epochfence.agents.history.missed_calls import ListedCall, MissedCall
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.agents.history.rewind_position import RetainedHistory, find_history_end
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation_calls import bookmark_to_position, fetch_call_ids_before
from epochfence.calls.rollback import NotUndone
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, OutcomeReported, TurnMark
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.protocol.conventions.request_metadata import RequestView

_UNKNOWN_END_MESSAGE = (
    "these messages do not show after which call to rewind. Nothing was undone. Pass the messages with their tool "
    "calls, or none to undo every call. Or name the last call to keep: "
    "`fence.rollback(conversation, after=call_id)`, with a call_id from `fence.calls_of(conversation)`. If turns "
    "have ids, name the last turn to keep: `fence.rollback(conversation, after_turn=turn)`"
)


async def fetch_end_bookmark(
    reader: MissedCallsReader, conversation: str, bookmark: str | None, history: RetainedHistory
) -> str | None:
    """Return a bookmark (ledger cursor) for the end of the history, or None if the ledger is empty.

    Raises UsageError if the end cannot be determined.
    """
    call_log = reader.runtime.log
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rewind")
    if head.incarnation is None:  # the ledger does not exist
        return None
    receipt_ledger = call_log.ledger(ledgers.receipts(reader.agent, conversation))
    receipts = [record.entry for record in await receipt_ledger.read_records(await receipt_ledger.fetch_head())]
    calls = await reader.runtime.calls_of(conversation)
    entries = await ledger.read_records(head)
    logged = LoggedConversation(
        calls=_collect_model_calls(entries, reader.agent),
        receipts=[(bookmark_to_position(receipt.end_bookmark, head), receipt) for receipt in receipts],
        # Calls whose effect may exist, and which a model requested.
        effect_positions=[call.number for call in calls if call.may_stand and call.request.path],
        has_declared_turns=any(isinstance(record.entry, TurnMark) and record.entry.is_declared for record in entries),
    )
    if bookmark is not None:
        history = replace(history, bookmark_position=bookmark_to_position(bookmark, head))
    end = find_history_end(history, logged)
    if end is None:
        raise UsageError(_UNKNOWN_END_MESSAGE)
    return Bookmark(end).format(head)


def _collect_model_calls(entries: Iterable[LedgerRecord[ConversationEntry]], agent: str) -> list[LoggedModelCall]:
    """Return the calls made on behalf of a model. Replays add duplicate entries, so keep only the first."""
    calls: dict[tuple[str, str], LoggedModelCall] = {}
    for record in entries:
        entry = record.entry
        if not isinstance(entry, CallRequested | OutcomeReported) or entry.agent != agent or not entry.metadata:
            continue
        request = RequestView(entry.metadata)
        if request.path:  # the model's tool calls around this call, outermost first
            site_id, tool_call_id, name = request.path[0]  # models reuse tool_call_ids, so `site_id` identifies it
            call = LoggedModelCall(
                position=record.number,
                call_id=entry.call_id,
                model_call_id=site_id or entry.call_id,
                tool_call_key=(tool_call_id, name),
                turn_digest=request.turn_digest,
            )
            calls.setdefault((site_id, entry.call_id), call)
    return list(calls.values())


async def fetch_calls_after(reader: MissedCallsReader, conversation: str, bookmark: str) -> list[MissedCall]:
    """Return the model's calls after `bookmark`, a position in the log, whose effects may exist."""
    missed = await reader.read(conversation, bookmark, has_result=lambda _id, _name: False)
    # A later request that reuses a deduplication key lists the earlier call again. That call must not be rolled back.
    retained_ids = await fetch_call_ids_before(reader.runtime.log, reader.agent, conversation, bookmark)
    return [call for call in missed.calls if call.call_id not in retained_ids]


def find_last_retained_call(calls: Sequence[ListedCall], later_calls: Sequence[MissedCall]) -> str | None:
    """Return the last call still in effect before the history's end. Skip transactions, which may span that point."""
    later_model_call_ids = {call.call_id for call in later_calls}
    later_ids = set[str]()
    last_retained_id = None
    for call in calls:
        has_later_parent = call.outer in later_ids
        # The application's own calls have no `name` and appear in no history, so only their order can decide.
        if call.call_id in later_model_call_ids or has_later_parent or (later_ids and not call.name):
            later_ids.add(call.call_id)
        elif call.stands and parse_call_kind(call.call_id) != TRANSACTION:
            last_retained_id = call.call_id
    return last_retained_id


def build_unknown_conversation_report(conversation: str) -> RollbackReport:
    reason = "the log knows no call of it. Either it has made none, or the log has forgotten them"
    return RollbackReport(not_undone=[NotUndone(f"conversation {conversation}", "", reason)])
