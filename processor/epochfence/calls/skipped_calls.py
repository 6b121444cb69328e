"""Search for duplicate calls in the part of the log that a replica skipped by starting from a snapshot or journal.

A late result reopens a finished call and triggers another undo. That undo must not remove the effect of a later call
with the same *target* (by default, tool and arguments), which a newly started replica has not seen. The search runs on
demand, and one search serves a whole burst of undos:

1. Scan the range to collect the targets of aborted calls.
2. Scan it again to record the calls opened with those targets. Two passes keep unrelated calls out of memory.
3. Update the cache from live decisions for an hour, then discard it.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field

from epochfence.calls.open_calls import Target, target_of
from epochfence.calls.tools import Tool
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.round_trip import end_tasks
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.relations import is_undo
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Verdict

_KEEP_MS = 3_600_000


@dataclass(slots=True)
class _Openings:
    """The calls opened with one target. The list is complete from `complete_since_ms` on."""

    opened_ms: dict[str, int] = field(default_factory=dict)
    complete_since_ms: float = math.inf


class SkippedCalls:
    """The search and its cache. Pass every decision that the replica consumes to `apply`."""

    def __init__(self, connection: Connection, tools: Mapping[str, Tool]) -> None:
        self._connection = connection
        self._tools = tools
        self._watched: dict[Target, _Openings] = {}
        self._waiting: list[tuple[Target, int]] = []
        """(target, since_ms) of each `find_duplicates` call in progress."""
        self._search: asyncio.Task[None] | None = None
        self._kept_until_ms = 0

    async def find_equal_calls(self, target: Target, since_ms: int) -> list[str]:
        """Return the ids of calls with this target opened after `since_ms`. Raises ClusterError or LogError.

        The search survives cancellation, so the undo's next attempt does not have to restart it.
        """
        self._waiting.append((target, since_ms))
        try:
            while not self._is_known(target, since_ms):
                await self._join_search()
        finally:
            self._waiting.remove((target, since_ms))
        return [call_id for call_id, opened_ms in self._watched[target].opened_ms.items() if opened_ms > since_ms]

    def take(self, committed: CommittedDecision) -> None:
        """Update the cache with a live decision, or discard the cache if it has expired."""
        if not self._watched:
            return
        if self._search is None and not self._waiting and self._connection.now_ms() > self._kept_until_ms:
            self._watched = {}
        else:
            self._note_opening(committed)

    async def close(self) -> None:
        """Cancel a running search."""
        await end_tasks([] if self._search is None else [self._search])

    def _is_known(self, target: Target, since_ms: int) -> bool:
        return target in self._watched and self._watched[target].complete_since_ms <= since_ms

    async def _join_search(self) -> None:
        if self._search is None:
            self._search = asyncio.create_task(self._search_log())
            self._search.add_done_callback(self._note_end_of_search)
        search = self._search
        await asyncio.wait([search])
        search.result()

    def _note_end_of_search(self, search: "asyncio.Task[None]") -> None:
        self._search = None
        self._kept_until_ms = self._connection.now_ms() + _KEEP_MS
        if not search.cancelled():
            # Retrieve the exception, or asyncio would log it when no waiter is left.
            search.exception()

    async def _search_log(self) -> None:
        """Run both scans for the pending queries."""
        unknown = [asked for asked in self._waiting if not self._is_known(*asked)]
        if not unknown:
            return
        since_ms = min(asked_ms for _, asked_ms in unknown)
        if self._watched:
            # Undos may come newest first. Doubling the range keeps the sum of all searches proportional to the longest.
            since_ms = max(0, since_ms - abs(self._connection.now_ms() - since_ms))
        start = await reader_of(self._connection).offsets_at(since_ms)
        targets = {target for target, _ in unknown}
        async for committed in self._read_to_end(start):
            decision = committed.decision
            if decision.verdict is not Verdict.OPEN and (target := self._dispatched_target(decision)):
                targets.add(target)
        # Register the targets before the second scan, so that no decision falls between the scan and `apply`.
        searched = [self._watched.setdefault(target, _Openings()) for target in targets]
        async for committed in self._read_to_end(start):
            self._note_opening(committed)
        for openings in searched:
            openings.complete_since_ms = min(openings.complete_since_ms, since_ms)

    async def _read_to_end(self, start: Mapping[int, int]) -> AsyncIterator[CommittedDecision]:
        async for batch in self._connection.read(start):
            for committed in batch.decisions:
                yield committed
            if batch.caught_up:
                return

    def _note_opening(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        target = self._dispatched_target(decision) if decision.verdict is Verdict.OPEN else None
        if target is not None and target in self._watched:
            self._watched[target].opened_ms[decision.call_id] = committed.timestamp_ms

    def _dispatched_target(self, decision: Decision) -> Target | None:
        dispatch = decision.dispatch
        if dispatch is None or dispatch.tool not in self._tools or is_undo(decision.call_id):
            return None
        return target_of(self._tools[dispatch.tool], dispatch.arguments)
