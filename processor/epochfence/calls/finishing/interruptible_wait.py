"""A wait that ends early when a call's retry loop has something new to consider."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from epochfence.calls.request import Services
from epochfence.calls.run_state import ToolExecution
from epochfence.system.asyncio_compat import TimeLimit, timeout_at


class InterruptibleWait:
    """One wait at a time. It is interrupted by `wake`, or when an attempt of the call finishes in this process."""

    def __init__(self, services: Services, run: ToolExecution) -> None:
        self._services = services
        self._run = run
        self._loop = asyncio.get_running_loop()
        self._time_limit: TimeLimit | None = None

    async def wait_for(self, coroutine: Coroutine[Any, Any, Any], until_s: float) -> Any:
        """Return the coroutine's result, or None if `until_s` (event loop time) passes or the wait is interrupted."""
        running = self._services.open_calls.executions.get(self._run.call_id)
        task = None if running is None or not running.is_running else running.task
        if task is not None:
            task.add_done_callback(self.wake)
        try:
            async with timeout_at(until_s) as self._time_limit:
                return await coroutine
        except TimeoutError:
            return None
        finally:
            self._time_limit = None
            if task is not None:
                task.remove_done_callback(self.wake)

    def wake(self, _: object = None) -> None:
        """Interrupt the current wait. The unused argument lets this serve as a done callback."""
        if self._time_limit is not None and not self._time_limit.expired():
            self._time_limit.reschedule(self._loop.time())
