"""Aborts a virtual-time test that is waiting for an undo that never succeeds.

The fence retries a failing undo forever. A timer is therefore always pending, and the loop's deadlock detection never
fires. `MemoryCluster` reports each Compensation event (the outcome of an undo attempt) here instead. A test that
deliberately sleeps through a long outage is not aborted.
"""

import asyncio
from collections import Counter
from typing import Any

from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome
from epochfence.testing.virtual_time import NothingWillComeError, VirtualTimeLoop
from epochfence.wire.event_ids import ERROR_PREFIX, parse_event_reason

_MAX_FAILURES = 50  # about four hours of retries
_LONG_SLEEP_S = 60


class UndoKeepsFailingError(NothingWillComeError):
    """An undo failed on every attempt. In production the call would be escalated and the undo retried forever."""


class EndlessUndoDetector:
    def __init__(self) -> None:
        self._failures_by_call: Counter[str] = Counter()

    def record(self, event: Compensation) -> None:
        """Record an undo attempt, and abort the test after too many consecutive failures for the same call."""
        loop = asyncio.get_running_loop()
        if event.outcome is Outcome.OK or not isinstance(loop, VirtualTimeLoop):
            del self._failures_by_call[event.call_id]
            return
        reason, detail = parse_event_reason(event.event_id)
        if not reason:  # the event came from the test itself and not from a compensator
            return
        self._failures_by_call[event.call_id] += 1
        if self._failures_by_call[event.call_id] < _MAX_FAILURES:
            return
        del self._failures_by_call[event.call_id]
        if not any(map(_is_test_sleeping, asyncio.all_tasks())):
            cause = f"{reason.removeprefix(ERROR_PREFIX)}: {detail}"
            message = f"the test would wait forever, because the undo of {event.call_id} keeps failing: {cause}"
            loop.abort(UndoKeepsFailingError(message))


def _is_test_sleeping(task: "asyncio.Task[Any]") -> bool:
    """Return whether the task is in a long `asyncio.sleep` called by code outside epochfence."""
    coroutine: Any = task.get_coro()
    caller_module = ""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_code is asyncio.sleep.__code__:
            return not caller_module.startswith("epochfence.") and frame.f_locals["delay"] >= _LONG_SLEEP_S
        caller_module = frame.f_globals.get("__name__", "")
        coroutine = coroutine.cr_await
    return False
