"""List the tool calls of a conversation from the log, since a chat history can lose a call in a crash.

Every request is appended to the conversation's ledger, an append-only list in the log:

    1  book_trip
    2  book_hotel, whose parent is book_trip
    3  send_email

`fetch_calls` returns these three calls with their current states.
"""

from collections.abc import Callable, Container

from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.call_states import CallState, OpenedState, is_settled
from epochfence.calls.conversation.bookmarks import Bookmark
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.calls.rollback.ranges import to_listed_call
from epochfence.calls.rollback.reused_ids import read_original_requests
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Kept, Permit
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested
from epochfence.protocol.conventions.relations import PARENT_LABEL

_DO_NOT_WAIT = 0  # a deadline in the past


async def fetch_calls(
    call_log: CallLog, agent: str, conversation: str, predicate: Callable[[CallRequested], bool] = lambda request: True
) -> list[LoggedCall]:
    """Return the conversation's unexpired calls, oldest first."""
    _, records = await _read_creating_requests(call_log, agent, conversation)
    loaded = [
        await load_call(call_log, request, conversation, await call_log.fetch_state(request.entry.call_id))
        for request in records
        if predicate(request.entry)
    ]
    return [logged_call for logged_call in loaded if logged_call is not None]


async def load_call(
    call_log: CallLog, request: LedgerRecord[CallRequested], conversation: str, state: CallState | None
) -> LoggedCall | None:
    """Load the requested call, or return None unless this conversation created it."""
    state, undo_state = await call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
    if not to_listed_call(request, conversation).is_original_request(call):
        return None  # the request only shared a call, by using the same deduplication key
    return LoggedCall(request.entry.to_fields(), call, state, undo_state, request.number)


def bookmark_to_position(bookmark: str | None, head: LedgerHead) -> int:
    return Bookmark.parse(bookmark, head).seen_count


async def _read_creating_requests(
    call_log: CallLog, agent: str, conversation: str
) -> tuple[LedgerHead, list[LedgerRecord[CallRequested]]]:
    """Return the request that created each call."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.fetch_head()
    requests = await read_original_requests(call_log, await ledger.read_records(head), agent, head.now_ms)
    return head, requests.current  # without those of expired calls whose id has since been reused


async def attach_parent_undo(call_log: CallLog, logged_call: LoggedCall) -> LoggedCall:
    """If a success's parent is being undone, set `undo` to the parent's state, since that undo will reach it."""
    if not isinstance(logged_call.state, Committed) or logged_call.undo is not None:
        return logged_call
    parent_id = logged_call.call.labels.get(PARENT_LABEL)
    parent_state = await find_unfinished_ancestor(call_log, parent_id, stop_at_ids=(), deadline_s=_DO_NOT_WAIT)
    return logged_call if isinstance(parent_state, Permit) else logged_call._replace(undo=parent_state)


async def find_unfinished_ancestor(
    call_log: CallLog, call_id: str | None, stop_at_ids: Container[str], deadline_s: float
) -> OpenedState | None:
    """Walk up the parents, starting at `call_id`, and return the state of the first that is running or being undone.

    A running call is first given until `deadline_s` to end. A caller lists its own ancestors in `stop_at_ids`, because
    waiting for them would deadlock.
    """
    while call_id is not None and call_id not in stop_at_ids:
        state, undo_state = await call_log.fetch_with_undo(await wait_while_running(call_log, call_id, deadline_s))
        if state is None or isinstance(state, Cancelled):
            break  # expired, or cancelled before it was created, so nothing names its parent
        latest = undo_state or state
        if isinstance(latest, Kept):
            break  # an operator chose to keep its effect instead of undoing it
        if not is_settled(latest):
            return latest
        call_id = (await call_log.fetch_tool_call(call_id, state.incarnation)).labels.get(PARENT_LABEL)
    return None


async def wait_while_running(call_log: CallLog, call_id: str, deadline_s: float) -> CallState | None:
    return await call_log.wait_for_state(call_id, lambda state: not isinstance(state, Permit), deadline_s)
