"""The lease of a try. It is the only way in which a tool starts again within one run of its call.

A try begins by an entry in the ledger of the tries, so two replicas never begin the same one. While its tool runs, its
process renews the lease. The first try has a lease without an entry, so a quick call writes nothing.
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
    """The length of a lease. A call that is undone at its deadline has short ones, to leave time for another try."""
    if finishes:
        return max(timeout_ms, _SHORTEST_LEASE_MS)
    return min(max(timeout_ms // _LEASES_IN_A_TIMEOUT, 100), _TAKEOVER_LEASE_MS)


class Lease:
    """The lease of a try of `run`. It is renewed within `async with`."""

    def __init__(self, calls: CallLog, ledger: TriesLedger, run: Run) -> None:
        self._calls = calls
        self._ledger = ledger
        self._run = run
        self._length_ms = lease_ms(run.tool.timeout_ms, finishes=ledger.finishes)
        self._first_renewal: LazyTimer | None = None
        self._renewing: asyncio.Task[None] | None = None

    async def take_first(self) -> bool:
        """Record a first try that starts late. Returns False if another process has gone on with the call."""
        tries = await self._renew(self._length_ms)
        return tries.begun == 1 and tries.ending is None

    async def extend_for_request(self, number: int) -> bool:
        """Restart the timeout of the try `number`. Returns False if another process has gone on with the call."""
        asked_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._length_ms
        self._run.restart(self._run.tool.longest_ms / 1000)
        tries = await self._renew(self._length_ms)
        return tries.begun == number and tries.ending is None and self._is_confirmed_in_time(asked_s, until_ms)

    async def take_next(self, reading: Reading) -> Reading | None:
        """Begin the try after those of `reading`, and restart the run's timeout. None if the tool must not start."""
        tool = self._run.tool
        asked_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._length_ms
        self._run.restart(tool.longest_ms / 1000)
        begun = self._with_request(rules.begin_try(reading.tries, until_ms, tool.settle_ms), self._length_ms)
        if not await self._ledger.replace(reading, begun):
            return None
        if not self._is_confirmed_in_time(asked_s, until_ms):
            return None  # this process was paused, and others may have gone on
        return Reading(begun, reading.entries + 1)

    def _is_confirmed_in_time(self, asked_s: float, until_ms: int) -> bool:
        """Whether other processes still expect a request of this try.

        The estimate of the log's clock lags if all answers so far were late. So this process's clock must agree.
        """
        waited_ms = (asyncio.get_running_loop().time() - asked_s) * 1000
        return self._calls.now_ms() < until_ms and waited_ms < max(self._length_ms, self._run.tool.timeout_ms)

    async def __aenter__(self) -> None:
        due_s = self._run.deadline_s
        if not self._ledger.finishes:
            due_s = asyncio.get_running_loop().time() + self._length_ms / 2_000
        self._first_renewal = LazyTimer(due_s, self._begin_renewals)

    async def __aexit__(self, *_: object) -> None:
        await self.stop_renewing()

    async def stop_renewing(self) -> None:
        """A renewal that is still on its way does no harm: others then wait for one lease longer."""
        if self._first_renewal is not None:
            self._first_renewal.cancel()
            self._first_renewal = None
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])

    def _begin_renewals(self) -> None:
        self._renewing = asyncio.create_task(self._keep_renewing())

    async def _keep_renewing(self) -> None:
        """The leases grow with the age of the try, so a tool that hangs for days writes few entries."""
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
        """Add until when the try's request can land. A finishing call's lease covers its timeout, and implies that."""
        if self._ledger.finishes:
            return tries
        left_s = self._run.latest_deadline_s(length_ms / 1000) - asyncio.get_running_loop().time()
        return rules.expect_request(tries, self._calls.now_ms() + round(left_s * 1000) + self._run.tool.settle_ms)
