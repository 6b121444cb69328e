"""The lease that a process must hold to run an attempt of a call's tool.

A retry acquires the lease by a compare-and-set on the call's attempt ledger, so two replicas never start the same
attempt. The holder renews the lease while the tool runs. The first attempt's lease is implicit, so a fast call writes
nothing.

`finishes` is true for tools with `in_doubt="finish"`, and false for idempotent tools that are undone at their deadline.
`_ms` timestamps use the log's clock, and `_s` timestamps use the event loop's.
"""

import asyncio
from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.run_state import Run
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.system.lazy_timer import LazyTimer

_MIN_FINISHING_LEASE_MS = 2_000
_MIN_TAKEOVER_LEASE_MS = 100
_MAX_TAKEOVER_LEASE_MS = 4_000
_LEASES_PER_TIMEOUT = 4
_AGE_TO_LEASE_RATIO = 8


def lease_duration_ms(timeout_ms: int, *, finishes: bool) -> int:
    """Return the lease duration. It is short for a call that is undone at its deadline, to leave time for a retry."""
    if finishes:
        return max(timeout_ms, _MIN_FINISHING_LEASE_MS)
    return min(max(timeout_ms // _LEASES_PER_TIMEOUT, _MIN_TAKEOVER_LEASE_MS), _MAX_TAKEOVER_LEASE_MS)


class AttemptLease:
    """The lease for one attempt of `run`. It is renewed in the background inside `async with`."""

    def __init__(self, call_log: CallLog, ledger: AttemptLedger, run: Run) -> None:
        self._call_log = call_log
        self._ledger = ledger
        self._run = run
        self._duration_ms = lease_duration_ms(run.tool.timeout_ms, finishes=ledger.finishes)
        self._first_renewal_timer: LazyTimer | None = None
        self._renewal_task: asyncio.Task[None] | None = None

    async def acquire_first(self) -> bool:
        """Record the lease of a first attempt that starts late. Return False if another process has taken over."""
        attempts = await self._renew(self._duration_ms)
        return attempts.started_count == 1 and attempts.outcome is None  # an outcome forbids further attempts

    async def extend_for_request(self, attempt_number: int) -> bool:
        """Restart the attempt's timeout before it resends. Return False if another process has taken over."""
        requested_at_s = asyncio.get_running_loop().time()
        expires_ms = self._call_log.now_ms() + self._duration_ms
        self._run.restart_timeout(self._run.tool.longest_ms / 1000)  # the limit up to which heartbeats can extend it
        attempts = await self._renew(self._duration_ms)
        is_current = attempts.started_count == attempt_number and attempts.outcome is None
        return is_current and self._is_confirmed_in_time(requested_at_s, expires_ms)

    async def acquire_next(self, snapshot: AttemptSnapshot) -> AttemptSnapshot | None:
        """Claim the attempt that follows `snapshot` and restart the timeout. Return None if the tool must not run."""
        tool = self._run.tool
        requested_at_s = asyncio.get_running_loop().time()
        expires_ms = self._call_log.now_ms() + self._duration_ms
        self._run.restart_timeout(tool.longest_ms / 1000)
        started = rules.start_attempt(snapshot.attempts, expires_ms, tool.settle_ms)
        updated = self._with_landing_time(started, self._duration_ms)
        if not await self._ledger.compare_and_set(snapshot, updated):
            return None
        if not self._is_confirmed_in_time(requested_at_s, expires_ms):
            # This process stalled, so another one may have taken over.
            return None
        return AttemptSnapshot(updated, snapshot.entry_count + 1)

    def _is_confirmed_in_time(self, requested_at_s: float, expires_ms: int) -> bool:
        """Whether the lease was still valid when the log confirmed it.

        The local estimate of the log's clock lags if every response so far was slow, so check elapsed local time too.
        """
        waited_ms = (asyncio.get_running_loop().time() - requested_at_s) * 1000
        return self._call_log.now_ms() < expires_ms and waited_ms < max(self._duration_ms, self._run.tool.timeout_ms)

    async def __aenter__(self) -> None:
        half_life_s = self._duration_ms / 1000 / 2
        due_s = self._run.deadline_s if self._ledger.finishes else asyncio.get_running_loop().time() + half_life_s
        self._first_renewal_timer = LazyTimer(due_s, self._start_renewals)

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
        while self._call_log.has_ledgers:
            duration_ms = max(self._duration_ms, (self._call_log.now_ms() - started_ms) // _AGE_TO_LEASE_RATIO)
            with suppress(ClusterError):
                if (await self._renew(duration_ms)).outcome is not None:
                    return
            await asyncio.sleep(duration_ms / 1000 / 2)

    async def _renew(self, duration_ms: int) -> Attempts:
        expires_ms = self._call_log.now_ms() + duration_ms
        return await self._ledger.update(
            lambda attempts: self._with_landing_time(rules.renew_lease(attempts, expires_ms), duration_ms)
        )

    def _with_landing_time(self, attempts: Attempts, duration_ms: int) -> Attempts:
        """Add the latest time at which this attempt's request can take effect at the backend.

        A finishing call does not need this, because its lease already covers its whole timeout.
        """
        if self._ledger.finishes:
            return attempts
        remaining_s = self._run.latest_deadline_s(duration_ms / 1000) - asyncio.get_running_loop().time()
        deadline_ms = self._call_log.now_ms() + round(remaining_s * 1000)
        return rules.extend_landing_time(attempts, deadline_ms + self._run.tool.settle_ms)
