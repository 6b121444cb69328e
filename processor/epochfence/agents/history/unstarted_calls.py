"""Find a history's unanswered calls that never reached their tool, as when they waited for a framework's approval.

A fenced call is listed in its conversation before its tool starts. So if the list has no such call, it was not done.
"""

from collections.abc import Collection

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversation.listing import bookmark_to_position


async def fetch_unstarted_ids(
    call_log: CallLog, conversation: str, bookmark: str | None, tool_call_ids: Collection[str]
) -> list[str]:
    """`tool_call_ids` are of fenced tools. Only a bookmark proves that the list is older than the history's calls."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.fetch_head()
    if head.incarnation is None or not bookmark_to_position(bookmark, head):
        return []
    requests = [one.entry for one in await ledger.read_records(head) if isinstance(one.entry, ledgers.CallRequested)]
    requested_ids = {model_call.tool_call_id for request in requests for model_call in request.path}
    return [tool_call_id for tool_call_id in tool_call_ids if tool_call_id and tool_call_id not in requested_ids]
