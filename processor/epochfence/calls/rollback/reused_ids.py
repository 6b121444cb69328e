"""Distinguishes calls in a conversation that have used the same call_id.

A conversation's ledger is retained longer than its calls. If a request is repeated after its call has expired, a new
call opens under the old id. A ledger entry is sent together with its ToolCall, so an entry much older than the current
call must belong to the expired one. A rollback reports the expired call and orders the new one by its own entry.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from epochfence.calls.call_log import CallLog, Numbered
from epochfence.calls.rollback.retention import for_each
from epochfence.clients.outcomes import Cancelled
from epochfence.errors import LogError
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry

Request = Numbered[CallRequested]


class Openings(NamedTuple):
    """The ledger records that opened the current calls, and those of the expired calls they replaced. Oldest first."""

    current: list[Request]
    replaced: list[Request]


async def read_openings(
    calls: CallLog, entries: Iterable[Numbered[ConversationEntry]], agent: str, now_ms: int
) -> Openings:
    """Split an agent's requests into current and replaced. Only those old enough to have expired are queried."""
    by_id: dict[str, list[Request]] = {}
    for numbered in entries:
        entry = numbered.entry
        if isinstance(entry, CallRequested) and entry.agent == agent:
            by_id.setdefault(entry.call_id, []).append(Numbered(numbered.number, numbered.at_ms, entry))
    remembered_ms = calls.surely_remembered_ms
    opened_ms: dict[str, int | None] = {}

    async def read(call_id: str) -> None:
        opened_ms[call_id] = await _opened_ms(calls, call_id)

    await for_each([call_id for call_id, (first, *_) in by_id.items() if now_ms - first.at_ms > remembered_ms], read)
    openings = Openings([], [])
    for call_id, requests in by_id.items():
        current, is_reused = opening_among(requests, opened_ms.get(call_id), remembered_ms)
        openings.current.append(current)
        if is_reused:
            openings.replaced.append(requests[0])
    openings.current.sort(key=lambda request: request.number)
    return openings


def opening_among(requests: Sequence[Request], opened_ms: int | None, remembered_ms: int) -> tuple[Request, bool]:
    """Return (the request that opened the current call, whether the id was reused).

    `opened_ms` comes from the sender's clock, so allow half of `retention_ms` for skew. If it is None, the call is
    unknown, and reuse is assumed whenever the requests span more than `retention_ms`.
    """
    first = requests[0]
    if opened_ms is None:
        is_reused = requests[-1].at_ms - first.at_ms > remembered_ms
        return (requests[-1] if is_reused else first), is_reused
    if opened_ms - first.at_ms <= remembered_ms // 2:
        return first, False
    return min(requests, key=lambda request: abs(request.at_ms - opened_ms)), True


async def _opened_ms(calls: CallLog, call_id: str) -> int | None:
    state = await calls.state(call_id)
    if state is None or isinstance(state, Cancelled):
        return None
    try:
        return (await calls.tool_call(call_id, state.incarnation)).occurred_at_ms
    # Archiving or topic retention has deleted the event.
    except LogError:
        return None
