"""Tells apart the calls of a conversation that have one call_id.

A conversation is remembered longer than its calls. If a step or a key is repeated after its call was forgotten, a new
call opens under the old id. An entry is sent together with its ToolCall, so an entry from long before the opening
belongs to the forgotten call. A rollback names that call, and places the new one by its own entry.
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
    """The entry of each call that has its id now, and of each forgotten call that had it before. Oldest first."""

    current: list[Request]
    replaced: list[Request]


async def read_openings(
    calls: CallLog, entries: Iterable[Numbered[ConversationEntry]], agent: str, now_ms: int
) -> Openings:
    """Sort the requests of an agent. It asks the log only about those that are old enough to be forgotten."""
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
    """The request that stands for the present call of an id, and whether the first one was for an earlier call.

    `opened_ms` is by the sender's clock, so half of `remembered_ms` is left for its error. It is None for a call that
    is not known; then the id may have been reused whenever it could be forgotten.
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
    except LogError:  # an archive, or a retention of the topic, has deleted the event
        return None
