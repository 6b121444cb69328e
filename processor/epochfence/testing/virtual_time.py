"""An event loop with virtual time: if all tasks wait, the clock jumps to the next event.

So a test of a call with a deadline of a day takes a millisecond, and has the same order each time.

Use it for tests without sockets, because network traffic takes no virtual time. The clock stands still while threads
work (`asyncio.to_thread`).
"""

import asyncio
import math
import selectors
from collections.abc import Coroutine
from concurrent.futures import Executor
from typing import Any, TypeVar

Value = TypeVar("Value")


class NothingWillComeError(RuntimeError):
    """All tasks wait for something that will never happen. The test, or the tested program, hangs."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer when every task waits. `time()` begins at 0, in seconds."""

    def __init__(self) -> None:
        self._virtual_s = 0.0
        self._in_threads = 0
        super().__init__(_JumpingSelector(self))

    def time(self) -> float:
        """The loop's virtual time in seconds."""
        return self._virtual_s

    def jump(self, seconds: float) -> None:
        """Move the clock forward."""
        self._virtual_s += seconds
        # After half a year a nanosecond is lost in rounding, and asyncio would never find a timer due.
        self._clock_resolution = max(1e-9, math.ulp(self._virtual_s))

    @property
    def waits_for_threads(self) -> bool:
        """Whether a thread is still working."""
        return self._in_threads > 0

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Any, *args: Any
    ) -> "asyncio.Future[Any]":
        """Run a function in a thread. The clock stands still until the work has ended."""
        self._in_threads += 1
        future = super().run_in_executor(executor, func, *args)
        future.add_done_callback(self._thread_ended)
        return future

    async def shutdown_default_executor(self, *args: Any) -> None:
        """End the default executor. This waits for a thread of its own."""
        self._in_threads += 1
        try:
            await super().shutdown_default_executor(*args)
        finally:
            self._in_threads -= 1

    def _thread_ended(self, future: "asyncio.Future[Any]") -> None:
        self._in_threads -= 1


class _JumpingSelector(selectors.DefaultSelector):
    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        if self._loop.waits_for_threads:
            # A thread that ends wakes the loop through its own pipe.
            return super().select(None if timeout is None or timeout > 0 else 0)
        events = super().select(0)
        if not events and timeout is None:
            raise NothingWillComeError("every task waits, and no event can wake one")
        if not events and timeout is not None and timeout > 0:
            self._loop.jump(timeout)
        return events


def run(main: Coroutine[Any, Any, Value]) -> Value:
    """Run a test's coroutine in virtual time. Raises its exceptions, and NothingWillComeError if it hangs.

    Example:

        import asyncio
        from epochfence.testing import run

        async def a_day():
            await asyncio.sleep(86_400)  # returns at once
            return asyncio.get_running_loop().time()

        assert round(run(a_day())) == 86_400
    """
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)
