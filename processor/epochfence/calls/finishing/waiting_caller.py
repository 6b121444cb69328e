"""The caller that awaits a tool call while it is being retried: how long it waits, and whether it still wants retries.

Say the caller of `charge_card` waits up to 80 s in all, and after 75 s the backend answers "retry in 10 s".
`can_wait_ms(10_000)` is then False, so the tool is not repeated. Nothing here interrupts a tool that is running.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any

from epochfence.calls.finishing.call_observer import CallStateCache
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution
from epochfence.system.tasks import TimeLimit, timeout_at


class InterruptibleWait:
    """One wait at a time. It is interrupted by `wake`, or when an attempt of the call finishes in this process."""

    def __init__(self, services: Services, call_id: str) -> None:
        self._services = services
        self._call_id = call_id
        self._loop = asyncio.get_running_loop()
        self._time_limit: TimeLimit | None = None

    async def wait_for(self, coroutine: Coroutine[Any, Any, Any], until_s: float) -> Any:
        """Return the coroutine's result, or None if `until_s` (event loop time) passes or the wait is interrupted."""
        execution = self._services.open_calls.executions.get(self._call_id)
        task = execution.task if execution is not None and execution.is_running else None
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


class WaitingCaller:
    """`execution` is the call's state in this process, and `state_cache` follows its state in the shared log."""

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        execution: ToolExecution,
        state_cache: CallStateCache,
    ) -> None:
        self.request = request
        self.prerequisites = prerequisites
        self.execution = execution
        self.wants_retries = True
        self.waiter = InterruptibleWait(services, execution.call_id)  # where `RetryLoop` sleeps until the call changes
        self._services = services
        self._state_cache = state_cache
        self._loop = asyncio.get_running_loop()
        self._base_deadline_s = self._loop.time() + execution.tool.longest_ms / 1000

    @property
    def deadline_s(self) -> float:
        """On the event loop's clock. Time spent waiting for the log or for a nested call's undo does not count."""
        execution = self.execution
        deadline_s = self._base_deadline_s + execution.deadline.paused_s + (execution.start_delay_s or 0.0)
        is_postponed = execution.waits_for_log_until_s and deadline_s > -math.inf
        return execution.postpone_for_log(deadline_s) if is_postponed else deadline_s

    def mark_call_ended(self) -> None:
        """Called when the log has the final outcome. An attempt that is still taking its locks then skips the tool."""
        self.wants_retries = False
        self.execution.has_final_outcome = True

    def stop_retrying(self) -> None:
        """Called when the caller is cancelled, or opts out of retries. The call itself continues.

        It no longer counts as awaited, so an identical call can get its result.
        """
        self.wants_retries = False
        self.execution.has_lost_caller = True

    def stop_waiting(self) -> None:
        """Make `RetryLoop` return now. Called when no retry can help, or when the application will not wait longer."""
        self._base_deadline_s = -math.inf
        self.waiter.wake()

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still start an attempt after this delay."""
        return self.wants_retries and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self.deadline_s)

    async def wait_for_thread(self) -> bool:
        """Wait for a thread in which to execute the tool again. Return False if the caller times out first."""
        slot = self._services.request_slot(self.request, is_retry=True)
        self.execution.assign_slot(slot)
        if slot is None:  # the tool needs no thread
            return True
        return await slot.wait(max(self.deadline_s - self._loop.time(), 0))

    async def try_prepare_repeat(self) -> bool:
        """Return whether the tool may run again now. This reads and writes the log, so it can raise ClusterError."""
        is_cancellation_being_sent = self.execution.cancel_task is not None
        is_cancelled = self._state_cache.is_cancelled or is_cancellation_being_sent
        has_call_or_parent_ended = self.execution.rejects_nested_calls
        if not self.wants_retries or is_cancelled or has_call_or_parent_ended:
            return False
        # `prepare_retry` fails if a rollback has begun, or if the call conflicts with another one.
        return self._loop.time() < self.deadline_s and await self.prerequisites.prepare_retry(self.execution)
