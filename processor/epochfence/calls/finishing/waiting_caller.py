"""The caller that awaits a tool call while it is being retried: how long it waits, and whether it still wants retries.

Say `charge_card` has a timeout of 30 s per attempt, and its caller waits up to 80 s for all attempts together. After
75 s, the backend says "retry in 10 s". `RetryLoop` asks `can_wait_ms(10_000)`, gets False, and does not retry.

A caller that leaves starts no more attempts, but one that is already running continues.
"""

import asyncio
import math

from epochfence.calls.finishing.call_observer import CallStateCache
from epochfence.calls.finishing.interruptible_wait import InterruptibleWait
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution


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
        self.waiter = InterruptibleWait(services, execution)
        self._services = services
        self._state_cache = state_cache
        self._loop = asyncio.get_running_loop()
        max_wait_ms = execution.tool.longest_ms
        self._base_deadline_s = self._loop.time() + max_wait_ms / 1000

    @property
    def deadline_s(self) -> float:
        """On the event loop's clock. Time that the tool spends waiting for a nested call's undo does not count."""
        return self._base_deadline_s + self.execution.deadline.paused_s

    def mark_call_ended(self) -> None:
        """Let no attempt start any more, not even one that has already been launched."""
        self.wants_retries = False
        self.execution.has_final_outcome = True

    def stop_retrying(self) -> None:
        """Start no more attempts, because the caller was cancelled. The call itself continues."""
        self.wants_retries = False
        self.execution.has_lost_caller = True

    def stop_waiting(self) -> None:
        """Stop waiting now, as if the deadline had passed."""
        self._base_deadline_s = -math.inf
        self.waiter.wake()

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still start an attempt after this delay."""
        return self.wants_retries and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self.deadline_s)

    async def wait_for_slot(self) -> bool:
        """Wait for a thread in which to execute the tool again. Return False if the caller times out first."""
        slot = self._services.request_slot(self.request, is_retry=True)
        self.execution.assign_slot(slot)
        return slot is None or await slot.wait(max(self.deadline_s - self._loop.time(), 0))

    async def try_prepare_retry(self) -> bool:
        """Return whether the tool may run again now. This reads and writes the log, so it can raise ClusterError."""
        is_cancellation_being_sent = self.execution.cancel_task is not None
        is_cancelled = self._state_cache.is_cancelled or is_cancellation_being_sent
        has_call_or_parent_ended = self.execution.rejects_nested_calls
        if not self.wants_retries or is_cancelled or has_call_or_parent_ended:
            return False
        # The last check fails if a rollback has begun, or if the call conflicts with another one.
        return self._loop.time() < self.deadline_s and await self.prerequisites.prepare_retry(self.execution)
