"""Search for duplicate calls in the old part of the log, which this process skipped when it started, or has forgotten.

Call A reserves seat 12, times out and is undone. Call B reserves it again. After a restart, A's late result triggers
another undo, which would cancel B's seat: both have the same *target* (by default, tool and arguments). The new process
has never seen B, so `LaterCallFinder` first asks `find_duplicates`. One search serves a whole burst of such undos:

1. `_search_log` scans for the targets of all aborted calls, since any of them may be asked about next.
2. It scans again to cache the calls opened with those targets. Two passes keep unrelated calls out of memory.
3. `apply` adds newly opened calls to the cache for an hour, then discards it.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field

from epochfence.calls.recovery.open_calls import Target, list_targets
from epochfence.calls.tools import Tool
from epochfence.clients.connections.interface import Connection, as_log_reader
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Verdict
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.call_names import is_undo

_CACHE_TTL_MS = 3_600_000


@dataclass(slots=True)
class _TargetHistory:
    """The calls opened with one target. The list is complete from `complete_since_ms` on."""

    opened_ms_by_id: dict[str, int] = field(default_factory=dict)
    complete_since_ms: float = math.inf


class SkippedCalls:
    """The search and its cache. Pass every decision that this process consumes to `apply`."""

    def __init__(self, connection: Connection, tools: Mapping[str, Tool]) -> None:
        self._connection = connection
        self._tools = tools
        self._history_by_target: dict[Target, _TargetHistory] = {}
        self._pending_queries: list[tuple[Target, int]] = []
        """(target, since_ms) of each `find_duplicates` call in progress."""
        self._search_task: asyncio.Task[None] | None = None
        self._cache_expiry_ms = 0

    async def find_duplicates(self, target: Target, since_ms: int) -> list[str]:
        """Return the ids of calls with this target opened after `since_ms`. Raises ClusterError or LogError.

        The search survives cancellation, so the undo's next attempt does not have to restart it.
        """
        self._pending_queries.append((target, since_ms))
        try:
            while not self._is_cached(target, since_ms):
                await self._join_search()
        finally:
            self._pending_queries.remove((target, since_ms))
        history = self._history_by_target[target]
        return [call_id for call_id, opened_ms in history.opened_ms_by_id.items() if opened_ms > since_ms]

    def apply(self, committed: CommittedDecision) -> None:
        if not self._history_by_target:
            return
        is_idle = self._search_task is None and not self._pending_queries
        if is_idle and self._connection.now_ms() > self._cache_expiry_ms:
            self._history_by_target = {}
        else:
            self._record_opening(committed)

    async def close(self) -> None:
        await cancel_and_wait([] if self._search_task is None else [self._search_task])

    def _is_cached(self, target: Target, since_ms: int) -> bool:
        return target in self._history_by_target and self._history_by_target[target].complete_since_ms <= since_ms

    async def _join_search(self) -> None:
        if self._search_task is None:
            self._search_task = asyncio.create_task(self._search_log())
            self._search_task.add_done_callback(self._on_search_done)
        search = self._search_task
        await asyncio.wait([search])
        search.result()

    def _on_search_done(self, search: "asyncio.Task[None]") -> None:
        self._search_task = None
        self._cache_expiry_ms = self._connection.now_ms() + _CACHE_TTL_MS
        if not search.cancelled():
            search.exception()  # retrieve it, or asyncio would log it when no waiter is left

    async def _search_log(self) -> None:
        uncached = [query for query in self._pending_queries if not self._is_cached(*query)]
        if not uncached:
            return
        since_ms = min(query_ms for _, query_ms in uncached)
        if self._history_by_target:
            # Undos may come newest first. Doubling the range keeps the sum of all searches proportional to the longest.
            since_ms = max(0, since_ms - abs(self._connection.now_ms() - since_ms))
        start_offsets = await as_log_reader(self._connection).offsets_at(since_ms)
        targets = {target for target, _ in uncached}
        async for committed in self._read_to_end(start_offsets):
            decision = committed.decision
            # Only an aborted call gets another `dispatch` (an order to run the tool or its undo) after it opens.
            if decision.verdict is not Verdict.OPEN:
                targets.update(self._list_targets(decision))
        # Register the targets before the second scan, so that no decision falls between the scan and `apply`.
        histories = [self._history_by_target.setdefault(target, _TargetHistory()) for target in targets]
        async for committed in self._read_to_end(start_offsets):
            self._record_opening(committed)
        for history in histories:
            history.complete_since_ms = min(history.complete_since_ms, since_ms)

    async def _read_to_end(self, start_offsets: Mapping[int, int]) -> AsyncIterator[CommittedDecision]:
        async for batch in self._connection.read(start_offsets):
            for committed in batch.decisions:
                yield committed
            if batch.caught_up:
                return

    def _record_opening(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        for target in self._list_targets(decision) if decision.verdict is Verdict.OPEN else ():
            if target in self._history_by_target:
                self._history_by_target[target].opened_ms_by_id[decision.call_id] = committed.timestamp_ms

    def _list_targets(self, decision: Decision) -> list[Target]:
        dispatch = decision.dispatch
        if dispatch is None or dispatch.tool not in self._tools or is_undo(decision.call_id):
            return []
        return list_targets(self._tools[dispatch.tool], dispatch.arguments)
