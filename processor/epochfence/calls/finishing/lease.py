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
from epochfence.calls.finishing.tries_ledger import Reading, TriesLedger
from epochfence.calls.run_state import Run
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.tries import Tries
from epochfence.system.lazy_timer import LazyTimer

_SHORTEST_LEASE_MS = 2_000
_TAKEOVER_LEASE_MS = 4_000
_LEASES_IN_A_TIMEOUT = 4
_LEASES_IN_AN_AGE = 8


def lease_ms(timeout_ms: int, *, finishes: bool) -> int:
    """Return the lease duration. It is short for a call that is undone at its deadline, to leave time for a retry."""
    if finishes:
        return max(timeout_ms, _SHORTEST_LEASE_MS)
    return min(max(timeout_ms // _LEASES_IN_A_TIMEOUT, 100), _TAKEOVER_LEASE_MS)


class Lease:
    """The lease for one attempt of `run`. It is renewed in the background inside `async with`."""

    def __init__(self, calls: CallLog, ledger: TriesLedger, run: Run) -> None:
        self._calls = calls
        self._ledger = ledger
        self._run = run
        self._length_ms = lease_ms(run.tool.timeout_ms, finishes=ledger.finishes)
        self._first_renewal: LazyTimer | None = None
        self._renewing: asyncio.Task[None] | None = None

    async def take_first(self) -> bool:
        """Record the lease of a first attempt that starts late. Return False if another process has taken over."""
        tries = await self._renew(self._length_ms)
        return tries.begun == 1 and tries.ending is None

    async def extend_for_request(self, number: int) -> bool:
        """Restart the attempt's timeout before it resends. Return False if another process has taken over."""
        asked_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._length_ms
        self._run.restart(self._run.tool.longest_ms / 1000)
        tries = await self._renew(self._length_ms)
        return tries.begun == number and tries.ending is None and self._is_confirmed_in_time(asked_s, until_ms)

    async def take_next(self, reading: Reading) -> Reading | None:
        """Claim the attempt that follows `snapshot` and restart the timeout. Return None if the tool must not run."""
        tool = self._run.tool
        asked_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._length_ms
        self._run.restart(tool.longest_ms / 1000)
        begun = self._with_request(rules.begin_try(reading.tries, until_ms, tool.settle_ms), self._length_ms)
        if not await self._ledger.replace(reading, begun):
            return None
        if not self._is_confirmed_in_time(asked_s, until_ms):
            # This process stalled, so another one may have taken over.
            return None
        return Reading(begun, reading.entries + 1)

    def _is_confirmed_in_time(self, asked_s: float, until_ms: int) -> bool:
        """Whether the lease was still valid when the log confirmed it.

        The local estimate of the log's clock lags if every response so far was slow, so check elapsed local time too.
        """
        waited_ms = (asyncio.get_running_loop().time() - asked_s) * 1000
        return self._calls.now_ms() < until_ms and waited_ms < max(self._length_ms, self._run.tool.timeout_ms)

    async def __aenter__(self) -> None:
        due_s = self._run.deadline_s
        if not self._ledger.finishes:
            # Renew halfway through the lease.
            due_s = asyncio.get_running_loop().time() + self._length_ms / 2_000
        self._first_renewal = LazyTimer(due_s, self._begin_renewals)

    async def __aexit__(self, *_: object) -> None:
        await self.stop_renewing()

    async def stop_renewing(self) -> None:
        """Stop renewing. A renewal that is already in flight only makes others wait for one more lease period."""
        if self._first_renewal is not None:
            self._first_renewal.cancel()
            self._first_renewal = None
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])

    def _begin_renewals(self) -> None:
        self._renewing = asyncio.create_task(self._keep_renewing())

    async def _keep_renewing(self) -> None:
        """Renew at half-life. Leases grow with the attempt's age, so a tool that hangs for days writes few entries."""
        began_ms = self._calls.now_ms()
        while self._calls.has_ledgers:
            length_ms = max(self._length_ms, (self._calls.now_ms() - began_ms) // _LEASES_IN_AN_AGE)
            with suppress(ClusterError):
                if (await self._renew(length_ms)).ending is not None:
                    return
            await asyncio.sleep(length_ms / 2_000)

    async def _renew(self, length_ms: int) -> Tries:
        until_ms = self._calls.now_ms() + length_ms
        return await self._ledger.change(
            lambda tries: self._with_request(rules.renew_lease(tries, until_ms), length_ms)
        )

    def _with_request(self, tries: Tries, length_ms: int) -> Tries:
        """Add the latest time at which this attempt's request can take effect at the backend.

        A finishing call does not need this, because its lease already covers its whole timeout.
        """
        if self._ledger.finishes:
            return tries
        left_s = self._run.latest_deadline_s(length_ms / 1000) - asyncio.get_running_loop().time()
        return rules.expect_request(tries, self._calls.now_ms() + round(left_s * 1000) + self._run.tool.settle_ms)
