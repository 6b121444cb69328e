"""The caller that awaits a tool call while it is being retried: how long it waits, and whether it still wants retries.

Each attempt has the tool's `timeout`, while the caller waits up to `max_timeout` for all attempts together. A caller
that leaves starts no more attempts, but one that is already running continues.
"""

import asyncio
import math

from epochfence.calls.finishing.call_observer import CallObserver
from epochfence.calls.finishing.interruptible_wait import InterruptibleWait
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution
from epochfence.clients.function_runner import NoEffect


class WaitingCaller:
    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        execution: ToolExecution,
        observer: CallObserver,
    ) -> None:
        self.request = request
        self.prerequisites = prerequisites
        self.execution = execution
        self.wants_retries = True
        self.waiter = InterruptibleWait(services, execution)
        self._services = services
        self._observer = observer
        self._loop = asyncio.get_running_loop()
        self._base_deadline_s = self._loop.time() + execution.tool.longest_ms / 1000

    @property
    def deadline_s(self) -> float:
        """On the event loop's clock. Time that the tool spends waiting for a nested call's undo does not count."""
        return self._base_deadline_s + self.execution.deadline.paused_s

    def stop_retrying(self) -> None:
        """Start no more attempts, because the caller was cancelled. The call itself continues."""
        self.wants_retries = False
        self.execution.has_lost_caller = True

    def stop_waiting(self) -> None:
        """Stop waiting now, as if `max_timeout` had expired."""
        self._base_deadline_s = -math.inf
        self.waiter.wake()

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still start an attempt after this delay."""
        return self.wants_retries and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self.deadline_s)

    async def find_duplicate_error(self) -> NoEffect | None:
        """Return the error with which the call must fail if it only duplicates an earlier call."""
        return await self.prerequisites.registration.infer_opener_redirect(self.execution.call_id)

    async def wait_for_slot(self) -> bool:
        """Wait for a thread in which to execute the tool again. Return False if the caller times out first."""
        slot = self._services.request_slot(self.request, is_retry=True)
        self.execution.assign_slot(slot)
        return slot is None or await slot.wait(max(self.deadline_s - self._loop.time(), 0))

    async def can_retry_now(self) -> bool:
        """Whether the tool may be executed again. Raises ClusterError."""
        is_cancelled = self._observer.is_cancelled or self.execution.cancel_task is not None
        has_call_or_parent_ended = self.execution.rejects_nested_calls
        if not self.wants_retries or is_cancelled or has_call_or_parent_ended:
            return False
        return self._loop.time() < self.deadline_s and await self.prerequisites.prepare_retry(self.execution)
