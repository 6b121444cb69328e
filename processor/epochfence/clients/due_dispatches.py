"""Share the concurrency slots of a gateway or compensator fairly among its tools.

`DispatchLoop` queues dispatches (commands to run a tool or an undo) here once their start delay has elapsed. A free
slot goes to the tool with the fewest running functions. Each tool's queue is FIFO.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from epochfence.clients.token import FenceToken
from epochfence.errors import UsageError

_SHARED_SLOTS = 64
_RESERVED_SLOTS = 8
"""With the default limits, each tool is guaranteed this many slots even when the shared ones are full."""


class QueuedDispatch(NamedTuple):
    """An open dispatch that may start at `not_before_s` on the event loop's clock. `sequence` breaks ties."""

    not_before_s: float
    sequence: int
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
        self._total_limit = _SHARED_SLOTS if is_default else concurrency or math.inf
        self._reserved_per_tool = _RESERVED_SLOTS if is_default else 0
        self._per_tool_limit = per_tool or math.inf
        self._queues: dict[str, deque[QueuedDispatch]] = {}
        self._running: Counter[str] = Counter()

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def __iter__(self) -> Iterator[QueuedDispatch]:
        return (queued for queue in self._queues.values() for queued in queue)

    def add(self, queued: QueuedDispatch) -> None:
        self._queues.setdefault(queued.tool, deque()).append(queued)

    def keep_only(self, is_open: Callable[[QueuedDispatch], bool]) -> None:
        still_open = list(filter(is_open, self))
        self._queues.clear()
        for queued in still_open:
            self.add(queued)

    def pop(self) -> QueuedDispatch | None:
        tool = min(self._queues, key=lambda tool: (self._running[tool], self._queues[tool][0]), default=None)
        if tool is None or not self._has_slot_for(tool):
            return None
        queued = self._queues[tool].popleft()
        if not self._queues[tool]:
            del self._queues[tool]
        return queued

    def _has_slot_for(self, tool: str) -> bool:
        running = self._running[tool]
        has_reserved_slot = running < self._reserved_per_tool
        return has_reserved_slot or (running < self._per_tool_limit and self._running.total() < self._total_limit)

    def acquire_slot(self, tool: str) -> None:
        self._running[tool] += 1

    def release_slot(self, tool: str) -> None:
        self._running[tool] -= 1
        if not self._running[tool]:
            del self._running[tool]
