"""Distinguishes calls in a conversation that have used the same call_id.

A conversation's ledger is retained longer than its calls. If a request is repeated after its call has expired, a new
call opens under the old id. A ledger entry is sent together with its ToolCall, so an entry much older than the current
call must belong to the expired one. A rollback reports the expired call and orders the new one by its own entry.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.clients.outcomes import Cancelled
from epochfence.errors import LogError
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, RollbackStarted

RequestRecord = LedgerRecord[CallRequested]


class OriginalRequests(NamedTuple):
    """The ledger records that opened the current calls, and those of the expired calls they replaced. Oldest first."""

    current: list[RequestRecord]
    replaced: list[RequestRecord]


async def read_original_requests(
    call_log: CallLog, entries: Iterable[LedgerRecord[ConversationEntry]], agent: str, now_ms: int
) -> OriginalRequests:
    """Split an agent's requests into current and replaced. Only those old enough to have expired are queried."""
    requests_by_id: dict[str, list[RequestRecord]] = {}
    for record in entries:
        entry = record.entry
        if isinstance(entry, CallRequested) and entry.agent == agent:
            requests_by_id.setdefault(entry.call_id, []).append(LedgerRecord(record.number, record.at_ms, entry))
    retention_ms = call_log.info.guaranteed_retention_ms
    opened_ms_by_id: dict[str, int | None] = {}

    async def load_opened_ms(call_id: str) -> None:
        opened_ms_by_id[call_id] = await fetch_opened_ms(call_log, call_id)

    old_ids = [call_id for call_id, requests in requests_by_id.items() if now_ms - requests[0].at_ms > retention_ms]
    await run_in_batches(old_ids, load_opened_ms)
    originals = OriginalRequests([], [])
    for call_id, requests in requests_by_id.items():
        current, is_reused = find_original_request(requests, opened_ms_by_id.get(call_id), retention_ms)
        originals.current.append(current)
        if is_reused:
            originals.replaced.append(requests[0])
    originals.current.sort(key=lambda request: request.number)
    return originals


def find_original_request(
    requests: Sequence[RequestRecord], opened_ms: int | None, retention_ms: int
) -> tuple[RequestRecord, bool]:
    """Return (the request that opened the current call, whether the id was reused).

    `opened_ms` comes from the sender's clock, so allow half of `retention_ms` for skew. If it is None, the call is
    unknown, and reuse is assumed whenever the requests span more than `retention_ms`.
    """
    first = requests[0]
    if opened_ms is None:
        is_reused = requests[-1].at_ms - first.at_ms > retention_ms
        return (requests[-1] if is_reused else first), is_reused
    if opened_ms - first.at_ms <= retention_ms // 2:
        return first, False
    return min(requests, key=lambda request: abs(request.at_ms - opened_ms)), True


async def fetch_opened_ms(call_log: CallLog, call_id: str) -> int | None:
    state = await call_log.fetch_state(call_id)
    if state is None or isinstance(state, Cancelled):  # cancelled before it opened
        return None
    try:
        return (await call_log.fetch_tool_call(call_id, state.incarnation)).occurred_at_ms
    except LogError:  # archiving or topic retention has deleted the event
        return None


def find_rollbacks_with_valid_positions(entries: Iterable[LedgerRecord[ConversationEntry]]) -> list[str]:
    """Return the ids of the rollbacks after which none of the preceding calls was requested again.

    A rollback saves, by call id, where each call's outcome is in the log, so that it can undo the call even after it
    expires. Later rollbacks reuse these locations. But a repeated request may open a new call under an expired call's
    id, and the saved location would then be that of the wrong call.
    """
    rollbacks: list[str] = []
    ids_before_rollback = set[str]()
    ids_since_rollback: list[str] = []
    for record in entries:
        match record.entry:
            case RollbackStarted(call_id):
                rollbacks.append(call_id)
                ids_before_rollback.update(ids_since_rollback)
                ids_since_rollback.clear()
            case CallRequested(call_id) if call_id in ids_before_rollback:
                rollbacks.clear()
            case CallRequested(call_id):
                ids_since_rollback.append(call_id)
    return rollbacks
