"""List the tool calls of a conversation from the log, since a chat history can lose a call in a crash.

Every request is appended to the conversation's ledger, an append-only list in the log:

    1  book_trip
    2  book_hotel, whose parent is book_trip
    3  send_email

`fetch_calls` returns these three calls with their current states.
"""

from collections.abc import Callable, Container

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.call_states import CallState, OpenedState, is_settled
from epochfence.calls.conversation.bookmarks import Bookmark
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.calls.ledgers import CallRequested
from epochfence.calls.rollback.ranges import read_original_requests, to_listed_call
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Kept, Permit
from epochfence.conventions.relations import PARENT_LABEL
from epochfence.wire.call_names import TRANSACTION, get_group_kind

_DO_NOT_WAIT = 0  # a deadline in the past


async def fetch_calls(
    call_log: CallLog, agent: str, conversation: str, predicate: Callable[[CallRequested], bool] | None = None
) -> list[LoggedCall]:
    """Return the conversation's unexpired calls, oldest first."""
    _, records = await _read_creating_requests(call_log, agent, conversation)
    loaded = [
        await load_call(call_log, request, conversation, await call_log.fetch_state(request.entry.call_id))
        for request in records
        if predicate is None or predicate(request.entry)
    ]
    calls = [logged_call for logged_call in loaded if logged_call is not None]
    return _mark_emptied_transactions(calls) if predicate is None else calls


def _mark_emptied_transactions(calls: list[LoggedCall]) -> list[LoggedCall]:
    """Show a kept transaction as undone once its calls are, because it has no effect or undo call of its own.

    `calls` are all those of a conversation, oldest first.
    """
    stands_by_parent: dict[str | None, bool] = {}
    marked = []
    for logged in reversed(calls):
        state, call, shown = logged.state, logged.call, logged
        is_empty = stands_by_parent.get(call.call_id) is False
        if is_empty and isinstance(state, Kept) and get_group_kind(call.call_id, call.tool) == TRANSACTION:
            shown = logged._replace(undo=Compensated(state.call_id, state.incarnation, state.epoch))
        parent_id = call.labels.get(PARENT_LABEL)
        stands_by_parent[parent_id] = stands_by_parent.get(parent_id, False) or shown.may_stand
        marked.append(shown)
    return marked[::-1]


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
