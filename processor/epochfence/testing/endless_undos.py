"""Ends a test in virtual time that waits for an undo which never succeeds.

The fence retries such an undo for ever, so there is always a next timer. A test may also sleep through a long outage on
purpose. The retries during such a sleep do not count.
"""

import asyncio
from collections import Counter
from typing import Any

from epochfence.protocol.conventions.remarks import ERROR, remark_of
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome
from epochfence.testing.virtual_time import NothingWillComeError, VirtualTimeLoop

_MAX_FAILURES = 50
"""About four hours of retries."""
_LONG_SLEEP_S = 60


class UndoKeepsFailingError(NothingWillComeError):
    """An undo has failed in each try. In production its call would be escalated, and retried without end."""


class EndlessUndos:
    """Counts the failed compensations of each call."""

    def __init__(self) -> None:
        self._failures: Counter[str] = Counter()

    def count(self, event: Compensation) -> None:
        """Take the outcome of a try, and abort the test after too many failures in a row."""
        loop = asyncio.get_running_loop()
        if event.outcome is Outcome.OK or not isinstance(loop, VirtualTimeLoop):
            del self._failures[event.call_id]
            return
        why, detail = remark_of(event.event_id)
        if not why:
            return  # the test has written this event itself
        self._failures[event.call_id] += 1
        if self._failures[event.call_id] < _MAX_FAILURES:
            return
        del self._failures[event.call_id]
        if not any(map(_is_test_sleeping, asyncio.all_tasks())):
            cause = f"{why.removeprefix(ERROR)}: {detail}"
            loop.abort(UndoKeepsFailingError(f"the test waits, and the undo of {event.call_id} keeps failing: {cause}"))


def _is_test_sleeping(task: "asyncio.Task[Any]") -> bool:
    """Whether a task is in a long `asyncio.sleep` that the test has called, and not epochfence."""
    coroutine: Any = task.get_coro()
    caller = ""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_code is asyncio.sleep.__code__:
            return not caller.startswith("epochfence.") and frame.f_locals["delay"] >= _LONG_SLEEP_S
        caller = frame.f_globals.get("__name__", "")
        coroutine = coroutine.cr_await
    return False
