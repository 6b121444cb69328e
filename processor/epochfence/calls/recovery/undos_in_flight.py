"""Keep a new call from starting while a request of an earlier call's undo may still land.

The cancellation of seat 12 times out. Its retry succeeds, or an operator steps in, and that closes the call. If seat 12
were booked again now, the first cancellation could still remove the booking. The call's state does not show this, but
the ledger of its undo's leases does.

A call with a resource finds that undo in the resource's ledger. Any other call asks `RecentUndos`.
"""

import asyncio
import heapq
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from epochfence.calls import landing, ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.keys.equality import ComparableRequest
from epochfence.calls.recovery.open_calls import OpenCalls, Target, TargetIndex
from epochfence.calls.tools import Tool
from epochfence.clients.round_trip import retry_delays_s
from epochfence.errors import LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.vocabulary import Action
from epochfence.wire.call_names import CallRef


async def fetch_remaining_s(call_log: CallLog, undo: CallRef) -> float:
    """Return for how long a request of this call's undo may still land, or 0."""
    lease = await call_log.ledger(ledgers.undo_leases(undo)).fetch_newest_entry()
    return 0 if lease is None else max(landing.undo_lands_until_ms(lease) - call_log.now_ms(), 0) / 1000


async def wait_until_landed(call_log: CallLog, undo: CallRef, deadline_s: float) -> bool:
    """Return False at the deadline. This polls, because a running undo may succeed at any moment."""
    delays_s = retry_delays_s()
    while remaining_s := await fetch_remaining_s(call_log, undo):
        until_deadline_s = deadline_s - asyncio.get_running_loop().time()
        if until_deadline_s <= 0:
            return False
        await asyncio.sleep(min(next(delays_s), remaining_s, until_deadline_s))
    return True


def _compute_keep_ms(tool: Tool) -> int:
    """An undo that starts as its call closes may take `timeout + settle`, and its request may land after that."""
    return 2 * (tool.timeout_ms + tool.settle_ms)


@dataclass(slots=True)
class _RecentUndo:
    ref: CallRef
    keep_ms: int
    last_decided_ms: int


class RecentUndos:
    """Indexes undone calls by target. It forgets by time and never by count. Pass each decision to `apply`.

    `has_skipped` tells whether this process began to read in the middle of the log.
    """

    def __init__(self, call_log: CallLog, open_calls: OpenCalls, has_skipped: Callable[[], bool]) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._has_skipped = has_skipped
        self._targets = TargetIndex()
        self._undos: dict[str, _RecentUndo] = {}
        self._expiry_heap: list[tuple[int, str]] = []
        self._loaded_scopes: set[str] = set()
        self._load_lock = asyncio.Lock()

    def apply(self, committed: CommittedDecision) -> None:
        decision, dispatch = committed.decision, committed.decision.dispatch
        if dispatch is not None and dispatch.action is Action.COMPENSATE:
            ref = CallRef(decision.call_id, dispatch.incarnation)
            self._add(ref, dispatch.tool, dispatch.arguments, committed.timestamp_ms)
        elif decision.call_id in self._undos:
            self._undos[decision.call_id].last_decided_ms = committed.timestamp_ms
        if self._expiry_heap:
            self._expire(committed.timestamp_ms)

    async def find_in_flight(
        self, tool: Tool, targets: Sequence[Target], request: ComparableRequest | None, namespaces: Sequence[str]
    ) -> CallRef | None:
        """Return a call on one of the targets whose undo may still land. The reader must be current."""
        scope = tool.target_scope or tool.name
        if scope not in self._loaded_scopes and self._has_skipped():
            await self._load_skipped(scope)
        if not self._undos:
            return None
        all_targets = [*targets, *self._targets.list_rehashed_targets(tool, request, namespaces)]
        call_ids = {call_id for target in all_targets for call_id in self._targets.find_possible_blockers(target)}
        for undo in [self._undos[call_id] for call_id in sorted(call_ids)]:
            call_id = undo.ref.call_id
            was_closed = call_id not in self._open_calls.calls
            if await fetch_remaining_s(self._call_log, undo.ref):
                return undo.ref
            if was_closed and self._undos.get(call_id) is undo:  # no undo can start without a new dispatch
                self._targets.discard(call_id)
        return None

    def _add(self, ref: CallRef, tool_name: str, arguments: bytes | None, at_ms: int) -> None:
        tool = self._open_calls.tools.get(tool_name)
        if tool is None:
            return
        keep_ms = _compute_keep_ms(tool)
        if ref.call_id not in self._undos:
            heapq.heappush(self._expiry_heap, (at_ms + keep_ms, ref.call_id))
        self._undos[ref.call_id] = _RecentUndo(ref, keep_ms, at_ms)
        self._targets.add(ref.call_id, tool, arguments)

    def _expire(self, now_ms: int) -> None:
        while self._expiry_heap and self._expiry_heap[0][0] < now_ms:
            _, call_id = heapq.heappop(self._expiry_heap)
            undo = self._undos[call_id]
            last_open_ms = now_ms if call_id in self._open_calls.calls else undo.last_decided_ms
            if last_open_ms + undo.keep_ms >= now_ms:
                heapq.heappush(self._expiry_heap, (last_open_ms + undo.keep_ms, call_id))
            else:
                del self._undos[call_id]
                self._targets.discard(call_id)

    async def _load_skipped(self, scope: str) -> None:
        """Add the calls that closed just before this process started, if their undos have failed."""
        async with self._load_lock:
            if scope in self._loaded_scopes:
                return
            tools = [tool for tool in self._open_calls.tools.values() if scope in (tool.target_scope, tool.name)]
            keep_ms = max(map(_compute_keep_ms, tools), default=0)
            failures = self._call_log.ledger(ledgers.undos_in_doubt(scope))
            async for record in failures.iter_newest_first(await failures.fetch_head()):
                if record.at_ms + keep_ms < self._call_log.now_ms():
                    break
                ref = CallRef(record.entry.call_id, record.entry.incarnation)
                if ref.call_id not in self._undos:
                    with suppress(LogError):  # the event is deleted, so the call has expired
                        call = await self._call_log.fetch_tool_call(*ref)
                        self._add(ref, call.tool, call.arguments, self._call_log.now_ms())
            self._loaded_scopes.add(scope)
