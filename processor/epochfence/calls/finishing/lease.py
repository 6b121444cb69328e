"""The lease that tells other replicas that an attempt of a call's tool is still running.

If a replica dies during a payment, another may retry it, but two must not start the same attempt. So the log stores the
attempt count and the lease's expiry (`Attempts`). Once it also stores an `outcome`, no attempt may start.

1. The first attempt's lease is implied by the opening of the call, so a fast call writes nothing. If it starts late, it
   calls `acquire_first`. A retry calls `acquire_next`, a compare-and-set that only one replica wins.
2. The tool runs inside `async with lease`, which renews the lease.
3. Before the attempt resends its request, as after a rate limit, it calls `extend_for_resend`.

Normally a call is undone at its deadline, so another replica must be able to take over before then. A call that
`recovers_forward` is retried instead, even after its deadline, so it can afford a longer lease. With a timeout of 8 s:

                 lease   first renewal
    normal       2 s     after 1 s
    `recovers_forward`   8 s     at the deadline, which is in time because others wait 2 s longer

`_ms` timestamps use the log's clock, and `_s` timestamps use the event loop's.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing import attempt_state
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.run_state import ToolExecution
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.system.lazy_timer import LazyTimer

_MIN_FINISHING_LEASE_MS = 2_000
_MIN_TAKEOVER_LEASE_MS = 100
_MAX_TAKEOVER_LEASE_MS = 4_000
_LEASES_PER_TIMEOUT = 4
_AGE_TO_LEASE_RATIO = 8


def lease_duration_ms(timeout_ms: int, *, recovers_forward: bool) -> int:
    if recovers_forward:
        return max(timeout_ms, _MIN_FINISHING_LEASE_MS)
    return min(max(timeout_ms // _LEASES_PER_TIMEOUT, _MIN_TAKEOVER_LEASE_MS), _MAX_TAKEOVER_LEASE_MS)


def _is_current(attempts: Attempts, attempt_number: int) -> bool:
    return attempts.started_count == attempt_number and attempts.outcome is None


class _LeaseRequest(NamedTuple):
    sent_at_s: float
    expires_ms: int


class AttemptLease:
    def __init__(self, call_log: CallLog, ledger: AttemptLedger, run: ToolExecution) -> None:
        self._call_log = call_log
        self._ledger = ledger
        self._run = run
        self._duration_ms = lease_duration_ms(run.tool.timeout_ms, recovers_forward=ledger.recovers_forward)
        self._first_renewal_timer: LazyTimer | None = None
        self._renewal_task: asyncio.Task[None] | None = None

    async def acquire_first(self) -> bool:
        """Record the lease of a first attempt that starts late. Return False if another process has taken over."""
        return _is_current(await self._renew(self._duration_ms), attempt_number=1)

    async def extend_for_resend(self, attempt_number: int) -> bool:
        """Restart the attempt's timeout before it resends. Return False if another process has taken over."""
        request = self._new_request()
        self._run.restart_timeout(max_timeout_s=self._run.tool.max_duration_ms / 1000)
        attempts = await self._renew(self._duration_ms)
        return _is_current(attempts, attempt_number) and self._is_confirmed_in_time(request)

    async def acquire_next(self, snapshot: AttemptSnapshot) -> AttemptSnapshot | None:
        """Claim the attempt that follows `snapshot` and restart the timeout. Return None if the tool must not run."""
        tool = self._run.tool
        request = self._new_request()
        self._run.restart_timeout(max_timeout_s=tool.max_duration_ms / 1000)
        started = attempt_state.start_attempt(snapshot.attempts, request.expires_ms, tool.settle_ms)
        updated = self._with_landing_time(started, self._duration_ms)
        if not await self._ledger.compare_and_set(snapshot, updated):
            return None
        if not self._is_confirmed_in_time(request):
            return None
        return AttemptSnapshot(updated, snapshot.entry_count + 1)

    def _new_request(self) -> _LeaseRequest:
        return _LeaseRequest(asyncio.get_running_loop().time(), self._call_log.now_ms() + self._duration_ms)

    def _is_confirmed_in_time(self, request: _LeaseRequest) -> bool:
        """Whether the log confirmed the lease before it expired. If not, another process may have taken over.

        `now_ms` is an estimate, and lags if every response so far was slow. So the local clock limits the wait too.
        """
        waited_ms = (asyncio.get_running_loop().time() - request.sent_at_s) * 1000
        has_expired = self._call_log.now_ms() >= request.expires_ms
        return not has_expired and waited_ms < max(self._duration_ms, self._run.tool.timeout_ms)

    async def __aenter__(self) -> None:
        if self._ledger.recovers_forward:
            due_s = self._run.deadline_s
        else:
            due_s = asyncio.get_running_loop().time() + self._duration_ms / 1000 / 2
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
        while self._call_log.info.has_ledgers:  # a processor that is not fully upgraded cannot store leases
            duration_ms = max(self._duration_ms, (self._call_log.now_ms() - started_ms) // _AGE_TO_LEASE_RATIO)
            with suppress(ClusterError):
                if (await self._renew(duration_ms)).outcome is not None:
                    return
            await asyncio.sleep(duration_ms / 1000 / 2)

    async def _renew(self, duration_ms: int) -> Attempts:
        expires_ms = self._call_log.now_ms() + duration_ms
        return await self._ledger.update(
            lambda attempts: self._with_landing_time(attempt_state.renew_lease(attempts, expires_ms), duration_ms)
        )

    def _with_landing_time(self, attempts: Attempts, duration_ms: int) -> Attempts:
        """Record until when the tool's request can still *land* (take effect): `settle_ms` after its deadline.

        Forward recovery need not: its lease covers the whole timeout, so others count from the lease's expiry.
        """
        if self._ledger.recovers_forward:
            return attempts
        remaining_s = self._run.latest_deadline_s(duration_ms / 1000) - asyncio.get_running_loop().time()
        deadline_ms = self._call_log.now_ms() + round(remaining_s * 1000)
        return attempt_state.extend_landing_time(attempts, deadline_ms + self._run.tool.settle_ms)
