"""Win the right to rerun an idempotent tool whose process seems to have died. Used by `SingleAttempt.join`.

A running attempt shows that it is alive by renewing a *lease* in the `AttemptLedger`, a record that all processes share
through the log. Say process A runs a tool with an 8 s timeout, and process B gets the same request:

    0 s     A starts attempt 1, with a 2 s lease, and dies before renewing it.
    2 s     The lease expires. B starts attempt 2, which gets a full timeout of its own.
    8 s     The deadline if nobody had taken over.
    10 s    The deadline of attempt 2.
"""

import asyncio
from dataclasses import dataclass
from functools import partial

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.attempts.lease import AttemptLease, lease_duration_ms
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution
from epochfence.clients.cluster_retries import retry
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.events import ToolCall


@dataclass(eq=False, repr=False)  # a repr would show the call's arguments
class Takeover:
    services: Services
    request: Request
    prerequisites: Prerequisites
    tool_call: ToolCall  # the event that opened the call
    execution: ToolExecution  # the waiting request's state in this process
    ledger: AttemptLedger
    deadline_s: float = 0.0
    """If a third process wins, its attempt's deadline, and otherwise in the past. `acquire_lease` updates it."""

    async def acquire_lease(self) -> AttemptSnapshot | None:
        """Compete for the next attempt whenever a lease expires. Return None if this request cannot take over.

        `acquire_next` is a compare-and-set, so at most one process wins. The others then wait for the winner's lease.
        """
        while (expired := await self._wait_for_lease_expiry()) is not None:
            acquired = None
            thread_slot = self.services.request_slot(self.request, is_retry=True)
            self.execution.assign_slot(thread_slot)
            try:
                if thread_slot is not None:
                    await thread_slot.wait()
                if self.execution.rejects_nested_calls:  # this call or a parent has ended
                    return None
                if not await self.prerequisites.prepare_retry(self.execution):
                    return None
                acquired = await AttemptLease(self.services.call_log, self.ledger, self.execution).acquire_next(expired)
            except ClusterError:
                return None
            finally:
                if acquired is None:
                    self.execution.release_slot()
            if acquired is not None:
                return acquired
        return None

    async def _wait_for_lease_expiry(self) -> AttemptSnapshot | None:
        """Return the recorded attempts once the lease has expired, or None if this request cannot take over."""
        while True:
            snapshot = await retry(self.ledger.read)
            age_ms = self.services.call_log.now_ms() - self.tool_call.occurred_at_ms
            expires_ms = attempt_state.takeover_allowed_at_ms(snapshot.attempts, age_ms=age_ms)
            if expires_ms is None:
                return None  # an outcome is recorded, or the backend may have forgotten the idempotency key
            if self.execution.call_id in self.services.open_calls.executions:
                return None  # the tool is running in this very process
            deadline_ms = attempt_state.deadline_ms(snapshot.attempts, self.execution.tool.settle_ms)
            self.deadline_s = asyncio.get_running_loop().time() + (deadline_ms - self.services.call_log.now_ms()) / 1000
            if not self.execution.tool.has_attempt_after(snapshot.attempts.started_count):
                return None  # `max_attempts` is reached
            if self.services.call_log.now_ms() >= expires_ms:
                return snapshot
            await asyncio.sleep((expires_ms - self.services.call_log.now_ms() + 1) / 1000)


def create_attempt_ledger(services: Services, timeout_ms: int, call: CallRef) -> AttemptLedger:
    """Return the ledger of a call without forward recovery. Attempt 1 holds a lease from when the call opened."""
    duration_ms = lease_duration_ms(timeout_ms, uses_forward_recovery=False)
    first_attempt = Attempts(lease_until_ms=services.get_opened_ms(call.call_id) + duration_ms)
    return AttemptLedger(services.call_log, call, first_attempt, uses_forward_recovery=False)


async def try_rule_out_second_attempt(ledger: AttemptLedger | None) -> bool:
    """Record that attempt 1 had no effect, so that no process starts attempt 2. Return False if one already has.

    `ledger` counts the attempts of all processes. It is None for a call that cannot have a second attempt.
    """
    if ledger is None:
        return True
    attempts = await retry(partial(ledger.update, partial(attempt_state.mark_no_effect, attempt_number=1)))
    return attempts.started_count == 1
