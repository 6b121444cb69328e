"""Select the calls to roll back when a user returns to an earlier message of a chat.

A rollback is specified by the last call to retain. `fetch_calls_after` lists the model's calls since that message, and
`find_last_retained_call` locates them among all calls of the conversation, which include the application's own.
"""

from collections.abc import Sequence

from epochfence.agents.history.missed_calls import ListedCall, MissedCall
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation_calls import fetch_call_ids_before
from epochfence.calls.rollback import NotUndone
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.protocol.conventions.relations import TRANSACTION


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
