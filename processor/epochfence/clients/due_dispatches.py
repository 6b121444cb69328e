"""Shares the slots of a gateway or a compensator among its tools.

A free slot goes to the tool that runs the fewest functions. The dispatches of one tool start in their order.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from epochfence.clients.token import FenceToken
from epochfence.errors import UsageError

_SHARED_SLOTS = 64
_RESERVED_SLOTS = 8
"""If the user sets no limit, a tool may run this many functions although the shared slots are taken."""


class QueuedDispatch(NamedTuple):
    """An open dispatch that may start at `not_before_s` on the loop's clock. `number` orders equal times."""

    not_before_s: float
    number: int
    call_id: str
    token: FenceToken
    tool: str


class DueDispatches:
    """The dispatches that wait only for a slot. Raises UsageError for a limit below 1."""

    def __init__(self, concurrency: int | None, per_tool: int | None) -> None:
        for option, limit in {"concurrency": concurrency, "concurrency_per_tool": per_tool}.items():
            if limit is not None and limit < 1:
                raise UsageError(f"{option} must be 1 or more, not {limit}")
        is_default = concurrency is None and per_tool is None
        self._total = _SHARED_SLOTS if is_default else concurrency or math.inf
        self._reserved = _RESERVED_SLOTS if is_default else 0
        self._per_tool = per_tool or math.inf
        self._queues: dict[str, deque[QueuedDispatch]] = {}
        self._running: Counter[str] = Counter()

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def __iter__(self) -> Iterator[QueuedDispatch]:
        return (queued for queue in self._queues.values() for queued in queue)

    def add(self, queued: QueuedDispatch) -> None:
        """Put a dispatch behind the others of its tool."""
        self._queues.setdefault(queued.tool, deque()).append(queued)

    def keep_only(self, is_open: Callable[[QueuedDispatch], bool]) -> None:
        """Drop the dispatches that have ended while they waited."""
        kept = list(filter(is_open, self))
        self._queues.clear()
        for queued in kept:
            self.add(queued)

    def pop(self) -> QueuedDispatch | None:
        """Take out the next dispatch for which a slot is free."""
        tool = min(self._queues, key=lambda tool: (self._running[tool], self._queues[tool][0]), default=None)
        if tool is None or not self._has_slot_for(tool):
            return None
        queued = self._queues[tool].popleft()
        if not self._queues[tool]:
            del self._queues[tool]
        return queued

    def _has_slot_for(self, tool: str) -> bool:
        running = self._running[tool]
        return running < self._reserved or (running < self._per_tool and self._running.total() < self._total)

    def take_slot(self, tool: str) -> None:
        """Count a function that starts."""
        self._running[tool] += 1

    def free_slot(self, tool: str) -> None:
        """Count a function that has ended."""
        self._running[tool] -= 1
        if not self._running[tool]:
            del self._running[tool]
