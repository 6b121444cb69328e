"""A lease that lets only one process at a time run a call's undo.

Every replica sees that a seat reservation timed out, and sets out to cancel it. If one succeeds and the seat is
reserved again, a slower replica's cancellation would remove the new reservation.

The lease is the newest entry of a *ledger*, a list in the log with compare-and-append. Each replica calls:

1. `load_newest`, until that entry shows no unexpired lease. The caller must check this itself. It then derives
   `base_entry`, which has no lease but keeps the undo's progress (`completed_stage`).
2. `acquire`, which fails if anyone has appended since step 1.
3. `confirm`, just before it sends the cancellation.
4. `release`, with the new progress added to `base_entry`. Or `release_after_error`, if step 3 or the undo raised.

The undo may send a request until the tool's `timeout`, and the backend may take `settle` longer to apply it. The lease
lasts for their sum.
"""

import asyncio
from dataclasses import replace
from functools import partial

from epochfence.calls.tools import Tool
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import NoAnswer, NotCompensated
from epochfence.errors import ClusterError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import UndoLeaseEntry
from epochfence.protocol.conventions.relations import get_undo_target

log = Logger()

_RENEW_AFTER_S = 0.25
"""A lease younger than this counts as fresh."""


class LeaseUnconfirmedError(NoAnswer):
    """The lease is lost, or the log could not be read. The undo has not started."""


class UndoLease:
    """`guard` checks that the undo is still needed. If not, it raises NoAnswer to end it without a report."""

    def __init__(self, guard: UndoGuard, tool: Tool) -> None:
        self._guard = guard
        self._call_log = guard.call_log
        self._tool = tool
        self._ledger = self._call_log.ledger(ledgers.undo_leases(guard.call_ref))
        self._last_seen_count = 0
        self._acquired_at_s = 0.0
        self.duration_ms = tool.timeout_ms + tool.settle_ms

    @property
    def _age_s(self) -> float:
        return asyncio.get_running_loop().time() - self._acquired_at_s

    async def load_newest(self, call: UnfinishedCall, *, assume_empty: bool) -> UndoLeaseEntry:
        """Return the newest entry. `assume_empty` saves the read; if it is wrong, the next append is rejected."""
        head = None if assume_empty else await self._ledger.fetch_head()
        self._last_seen_count = 0 if head is None else head.count
        newest = await self._ledger.read_newest_record(head)
        return call.lease if newest is None else newest.entry  # `call.lease` is the in-memory fallback

    async def acquire(self, call: UnfinishedCall, base_entry: UndoLeaseEntry, extension_s: float = 0) -> bool:
        """Acquire or renew the lease. Return False if another process won the race."""
        self._acquired_at_s = asyncio.get_running_loop().time()
        until_ms = self._call_log.now_ms() + self.duration_ms + round(extension_s * 1000)
        return await self.compare_and_append(call, replace(base_entry, lease_until_ms=until_ms))

    async def confirm(self, call: UnfinishedCall, base_entry: UndoLeaseEntry) -> None:
        """Return once the undo may start: it is still wanted, and a full timeout of the lease remains.

        The check itself reads the log, and so uses up lease time. If it was too slow, repeat it with a longer lease.
        """
        spare_s = max(self._tool.settle_ms / 1000, _RENEW_AFTER_S)  # how much the lease exceeds the timeout
        extension_s = 0.0
        while True:
            await self._renew_and_verify(call, base_entry, extension_s)
            if self._age_s - extension_s <= spare_s:
                return
            # Allow twice the time just taken, but grow gradually, so that one long stall does not yield a huge lease.
            max_extension_s = 2 * extension_s + self.duration_ms / 1000
            extension_s = min(2 * self._age_s, max_extension_s)

    async def _renew_and_verify(self, call: UnfinishedCall, base_entry: UndoLeaseEntry, extension_s: float) -> None:
        """Raise NoAnswer if the lease is lost, or the undo is no longer wanted."""
        try:
            if self._age_s > _RENEW_AFTER_S and not await self.acquire(call, base_entry, extension_s):
                raise LeaseUnconfirmedError
            await self._guard.catch_up_with_log()  # an operator may have closed the call
            if await self._is_lost():
                raise LeaseUnconfirmedError
        except ClusterError:
            raise LeaseUnconfirmedError from None
        self._guard.raise_if_undo_not_needed()

    async def _is_lost(self) -> bool:
        """Whether this process stalled until its lease expired and another process has taken over."""
        if self._age_s < self.duration_ms / 1000:
            return False
        head = await self._ledger.fetch_head()
        return head is not None and head.count != self._last_seen_count

    async def release(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> None:
        is_accepted = await retry(partial(self.compare_and_append, call, entry))
        if not is_accepted and not await retry(partial(self._is_already_written, entry)):
            # A rollback undoes a success through a placeholder call, whose id contains the one that the user knows.
            rolled_back_call_id = get_undo_target(self._guard.dispatch.call_id, labels={})
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=self._tool.name,
                call_id=rolled_back_call_id or self._guard.dispatch.call_id,
                what_to_do="check the later calls on the same resource, and raise the tool's timeout or settle",
            )

    async def release_after_error(
        self, call: UnfinishedCall, base_entry: UndoLeaseEntry, error: Exception, attempt_seq: int
    ) -> None:
        """Release the lease, and record the failure and until when the undo's request may still take effect.

        `attempt_seq` identifies this undo attempt on all replicas, so that the others do not repeat it at once.
        """
        await retry(partial(self.compare_and_append, call, self._build_failure_entry(base_entry, error, attempt_seq)))

    def _build_failure_entry(self, base_entry: UndoLeaseEntry, error: Exception, attempt_seq: int) -> UndoLeaseEntry:
        if isinstance(error, NoAnswer):
            return base_entry  # an abandoned attempt does not count as a failure
        failure = replace(base_entry, failed_attempt_seq=attempt_seq, failed_at_ms=self._call_log.now_ms())
        if isinstance(error, NotCompensated):
            return failure  # the undo declared that it did nothing
        started_ms = self._call_log.now_ms() - round(self._age_s * 1000)
        return replace(failure, doubt_until_ms=started_ms + self.duration_ms)

    async def _is_already_written(self, entry: UndoLeaseEntry) -> bool:
        """Whether a rejected entry was in fact written by an earlier append whose acknowledgement was lost."""
        new_records = await self._ledger.fetch_records(after=self._last_seen_count)
        return bool(new_records) and new_records[0].entry == entry

    async def compare_and_append(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> bool:
        """Return False if another process has written to the ledger meanwhile."""
        head = await self._ledger.append(entry, expect=self._last_seen_count, keep_ms=self._tool.quiet_ms)
        if head is None:  # the processor has not been upgraded to support ledgers, so keep the lease in memory
            call.lease = entry
            return True
        if head.accepted:
            self._last_seen_count = head.count
        return head.accepted
