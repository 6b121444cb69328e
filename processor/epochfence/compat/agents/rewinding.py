"""Find the point to rewind a conversation to, given the messages that the application keeps.

A rewind undoes all calls after that point, as when a user edits a message. This module loads the conversation's ledger
and its receipts (digests of finished turns); `placement` does the matching.
"""

from collections.abc import Iterable
from dataclasses import replace

from epochfence.agents.history.missed_calls import MissedCallsReader
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.conversations import count_seen_entries
from epochfence.compat.agents.placement import KeptHistory, LoggedCall, LoggedConversation, end_of
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallTold, ConversationEntry, TurnMark

_UNPLACED = (
    "these messages do not show after which call to rewind. Nothing was undone. Pass them as the model got them, with "
    "their tool calls, or pass no messages to undo every call. Or name the last call to keep: "
    "`fence.rollback(conversation, after=call_id)`, with a call_id from `fence.calls_of(conversation)`. If turns "
    "have ids, name the last turn to keep: `fence.rollback(conversation, after_turn=turn)`"
)


async def bookmark_at_end(
    reader: MissedCallsReader, conversation: str, bookmark: str | None, history: KeptHistory
) -> str | None:
    """Return a bookmark (ledger cursor) for the end of the history, or None if the ledger is empty.

    Raises UsageError if the end cannot be determined.
    """
    log = reader.runtime.log
    ledger = log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rewind")
    if head.incarnation is None:
        return None
    of_receipts = log.ledger(ledgers.receipts(reader.agent, conversation))
    receipts = [numbered.entry for numbered in await of_receipts.read_records(await of_receipts.fetch_head())]
    listed = await reader.runtime.calls_of(conversation)
    entries = await ledger.read_records(head)
    logged = LoggedConversation(
        calls=_calls_of_models(entries, reader.agent),
        receipts=[(count_seen_entries(receipt.end, head), receipt) for receipt in receipts],
        standing=[seen.number for seen in listed if seen.may_stand and seen.entry.get("path")],
        has_declared_turns=any(isinstance(one.entry, TurnMark) and one.entry.is_declared for one in entries),
    )
    if bookmark is not None:
        history = replace(history, bookmarked=count_seen_entries(bookmark, head))
    end = end_of(history, logged)
    if end is None:
        raise UsageError(_UNPLACED)
    return Bookmark(end).format(head)


def _calls_of_models(entries: Iterable[LedgerRecord[ConversationEntry]], agent: str) -> list[LoggedCall]:
    """Return the calls made on behalf of a model. Replays add duplicate entries, so keep only the first."""
    calls: dict[tuple[str, str], LoggedCall] = {}
    for numbered in entries:
        entry = numbered.entry
        if isinstance(entry, CallRequested | CallTold) and entry.agent == agent and entry.note and "path" in entry.note:
            site, tool_call_id, name = entry.note["path"][0]
            call = LoggedCall(
                number=numbered.number,
                call_id=entry.call_id,
                model_call=site or entry.call_id,
                name=(tool_call_id, name),
                turn_key=entry.note.get("turn"),
            )
            calls.setdefault((site, entry.call_id), call)
    return list(calls.values())
