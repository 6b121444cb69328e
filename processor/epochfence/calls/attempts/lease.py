"""The lease that tells other replicas that an attempt to execute a tool is still running.

If a replica dies during a payment, another may retry it, but two must not start the same attempt. So a shared event log
stores the attempt count and the lease's expiry (`Attempts`). Once it also stores an `outcome`, no attempt may start.

1. The first attempt's lease is implied by the opening of the call, so a fast call writes nothing. If it starts well
   after the opening, it calls `acquire_first`. A retry calls `acquire_next`, a compare-and-set that one replica wins.
2. The tool runs inside `async with lease`, which renews the lease.

By default a call is undone at its deadline, so its lease is short, to let another replica take over before then. With
*forward recovery* it can be retried even after its deadline, so it can afford a longer lease. With a timeout of 8 s:

                       lease   first renewal
    default            2 s     after 1 s
    forward recovery   8 s     after 8 s, which is in time because other replicas allow a grace period

`_ms` timestamps use the log's clock, and `_s` timestamps use the event loop's.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers.attempts import Attempts
from epochfence.calls.run_state import ToolExecution
from epochfence.errors import ClusterError
from epochfence.system.backoff import grow_allowance

_MIN_FORWARD_RECOVERY_LEASE_MS = 2_000
_MIN_TAKEOVER_LEASE_MS = 100
_MAX_TAKEOVER_LEASE_MS = 4_000
_LEASES_PER_TIMEOUT = 4
_AGE_TO_LEASE_RATIO = 8
_PROMPT_ANSWER_S = 0.1
"""A retry loses up to this much of its timeout to the log before it writes a longer lease."""


def lease_duration_ms(timeout_ms: int, *, uses_forward_recovery: bool) -> int:
    if uses_forward_recovery:
        return max(timeout_ms, _MIN_FORWARD_RECOVERY_LEASE_MS)
    return min(max(timeout_ms // _LEASES_PER_TIMEOUT, _MIN_TAKEOVER_LEASE_MS), _MAX_TAKEOVER_LEASE_MS)


def _is_current(attempts: Attempts, attempt_number: int) -> bool:
    return attempts.started_count == attempt_number and attempts.outcome is None


class _UnconfirmedLease(NamedTuple):
    sent_at_s: float
    expires_ms: int


class AttemptLease:
    """`ledger` stores the call's `Attempts` in the log. `execution` has the tool and its deadline in this process."""

    def __init__(self, call_log: CallLog, ledger: AttemptLedger, execution: ToolExecution) -> None:
        self._call_log = call_log
        self.ledger = ledger
        self._execution = execution
        self._max_timeout_s = execution.tool.longest_ms / 1000
        self._duration_ms = lease_duration_ms(
            execution.tool.timeout_ms, uses_forward_recovery=ledger.uses_forward_recovery
        )
        self._first_renewal_timer: asyncio.TimerHandle | None = None
        self._renewal_task: asyncio.Task[None] | None = None

    async def acquire_first(self) -> bool:
        """Record the lease of a first attempt that starts late. Return False if another process has taken over."""
        return _is_current(await self._renew(self._duration_ms), attempt_number=1)

    async def extend_for_repeat(self, attempt_number: int) -> bool:
        """Restart the timeout, as after a rate limit. Return False if another process has taken over."""
        lease = self._new_unconfirmed_lease()
        self._execution.deadline.restart(max_timeout_s=self._max_timeout_s)
        attempts = await self._renew(self._duration_ms)
        return _is_current(attempts, attempt_number) and await self._confirm_start(lease, attempt_number)

    async def acquire_next(self, snapshot: AttemptSnapshot) -> AttemptSnapshot | None:
        """Claim the attempt that follows `snapshot` and restart the timeout. Return None if the tool must not run."""
        lease = self._new_unconfirmed_lease()
        self._execution.deadline.restart(max_timeout_s=self._max_timeout_s)
        started = attempt_state.start_attempt(snapshot.attempts, lease.expires_ms, self._execution.tool.settle_ms)
        updated = self._with_effect_deadline(started, self._duration_ms)
        if not await self.ledger.compare_and_set(snapshot, updated):
            return None
        if not await self._confirm_start(lease, updated.started_count):
            return None
        return AttemptSnapshot(updated, snapshot.entry_count + 1)

    async def _confirm_start(self, lease: _UnconfirmedLease, attempt_number: int) -> bool:
        """Return whether the tool may start. Its request lands by its real start, so allow for a late answer."""
        if not self._is_confirmed_in_time(lease):
            return False
        clock, deadline = asyncio.get_running_loop().time, self._execution.deadline
        sent_at_s, allowance_s = lease.sent_at_s, 0.0
        while (waited_s := clock() - sent_at_s) > (allowance_s or _PROMPT_ANSWER_S):
            allowance_s = grow_allowance(allowance_s, waited_s, step=self._duration_ms / 1000)
            sent_at_s = clock()
            deadline.restart(max_timeout_s=self._max_timeout_s)
            deadline.extend(allowance_s)
            attempts = await self._renew(self._duration_ms + round(allowance_s * 1000))
            if not _is_current(attempts, attempt_number):
                return False
            deadline.restart(max_timeout_s=self._max_timeout_s)
        return True

    def _new_unconfirmed_lease(self) -> _UnconfirmedLease:
        return _UnconfirmedLease(asyncio.get_running_loop().time(), self._call_log.now_ms() + self._duration_ms)

    def _is_confirmed_in_time(self, lease: _UnconfirmedLease) -> bool:
        """Whether the log confirmed the lease before it expired. If not, another process may have taken over.

        `now_ms` is an estimate, and lags if every response so far was slow. So the local clock limits the wait too.
        """
        waited_ms = (asyncio.get_running_loop().time() - lease.sent_at_s) * 1000
        has_expired = self._call_log.now_ms() >= lease.expires_ms
        return not has_expired and waited_ms < max(self._duration_ms, self._execution.tool.timeout_ms)

    async def __aenter__(self) -> None:
        if self.ledger.uses_forward_recovery:
            due_s = self._execution.deadline_s
        else:
            due_s = asyncio.get_running_loop().time() + self._duration_ms / 1000 / 2
        self._first_renewal_timer = asyncio.get_running_loop().call_at(due_s, self._start_renewals)

    async def __aexit__(self, *_: object) -> None:
        await self.stop_renewing()

    async def stop_renewing(self) -> None:
        """Stop renewing. A renewal that is already in flight only makes others wait for one more lease period."""
        if self._first_renewal_timer is not None:
            self._first_renewal_timer.cancel()
            self._first_renewal_timer = None
        if self._renewal_task is not None:
            self._renewal_task.cancel()
            await asyncio.wait([self._renewal_task])

    def _start_renewals(self) -> None:
        self._renewal_task = asyncio.create_task(self._renew_periodically())

    async def _renew_periodically(self) -> None:
        """Renew at half-life. Leases grow with the attempt's age, so a tool that hangs for days writes few entries."""
        started_ms = self._call_log.now_ms()
        while True:
            duration_ms = max(self._duration_ms, (self._call_log.now_ms() - started_ms) // _AGE_TO_LEASE_RATIO)
            with suppress(ClusterError):
                if (await self._renew(duration_ms)).outcome is not None:
                    return
            await asyncio.sleep(duration_ms / 1000 / 2)

    async def _renew(self, duration_ms: int) -> Attempts:
        expires_ms = self._call_log.latest_now_ms() + duration_ms
        return await self.ledger.update(
            lambda attempts: self._with_effect_deadline(attempt_state.renew_lease(attempts, expires_ms), duration_ms)
        )

    def _with_effect_deadline(self, attempts: Attempts, duration_ms: int) -> Attempts:
        """Store the latest time at which the request can take effect: the tool's deadline plus the backend's delay."""
        if self.ledger.uses_forward_recovery:
            return attempts  # this lease spans the whole timeout, so readers add the delay to its expiry
        # The tool's heartbeats can postpone its deadline, so assume that they do for as long as this lease lasts.
        latest_deadline_s = self._execution.deadline.latest_s(duration_ms / 1000)
        remaining_s = latest_deadline_s - asyncio.get_running_loop().time()
        deadline_ms = self._call_log.latest_now_ms() + round(remaining_s * 1000)
        return attempt_state.extend_effect_deadline(attempts, deadline_ms + self._execution.tool.settle_ms)
