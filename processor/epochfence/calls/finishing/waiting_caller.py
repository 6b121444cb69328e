"""The caller that awaits a tool call while it is being retried: how long it waits, and whether it still wants retries.

Each attempt has the tool's `timeout`, while the caller waits up to `max_timeout` for all attempts together. A caller
that leaves starts no more attempts, but one that is already running continues.
"""

import asyncio
import math

from epochfence.calls.call_states import CallState, require_known
from epochfence.calls.finishing.attempt_ledger import AttemptSnapshot
from epochfence.calls.finishing.interruptible_wait import InterruptibleWait
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.planner_call import poll_decision
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.stories.progress import is_cancellation


class CallObserver:
    """What the caller knows of the call: decisions arrive through `history`, and attempts are read on demand."""

    def __init__(self, call: OpenedCall, history: CallSubscription, open_calls: OpenCalls) -> None:
        self._call = call
        self._history = history
        self._open_calls = open_calls
        self.snapshot = AttemptSnapshot(call.ledger.initial, entry_count=0)
        self.may_have_started = not call.locks_resources  # a call that locks resources writes a start record first
        self.before_state: bytes | None = None  # the backend's old state, as read by the tool's `before` callback
        self.has_result = False
        self.is_cancelled = False

    async def apply_queued_decisions(self, state: CallState) -> CallState:
        while (committed := poll_decision(self._history)) is not None:
            state = await self.apply_decision(state, committed)
        return state

    async def apply_decision(self, state: CallState, committed: CommittedDecision) -> CallState:
        decision = committed.decision
        is_other_call_with_same_id = decision.incarnation != self._call.ref.incarnation
        if is_other_call_with_same_id or decision.is_question:  # a state query changes nothing
            return state
        self.is_cancelled |= is_cancellation(decision)
        # The processor reacts to a late result by dispatching an undo, with that result as its `evidence`.
        self.has_result |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return require_known(await self._history.resolve_state(committed))

    async def refresh(self) -> None:
        """Read the call's start record and attempts. If it was cancelled, store that as their outcome first."""
        open_call = self._open_calls.calls.get(self._call.ref.call_id)
        if self.is_cancelled or (open_call is not None and open_call.is_cancelled):
            await self._call.ledger.set_outcome(AttemptOutcome.ROLLED_BACK)
        if not self.may_have_started:
            start = await self._call.read_start_record()
            self.may_have_started = start is not None
            self.before_state = None if start is None else start.before
        self.snapshot = await self._call.ledger.read()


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
