"""Keeps the calls whose outcome no client has received, in step with the other replicas of the MCP proxy.

A client disconnects from replica A during `charge_card`, and repeats the call on replica B. It should get the first
result, not a second charge. But had that result been delivered, the repeat would be a new purchase. To tell the two
apart, the replicas share a *ledger*, an append-only list in the log:

1. A calls `record_request` before the tool starts, and `mark_undelivered` when the client leaves.
2. B reads these entries with `refresh`, and looks for the original in `undelivered`.
3. If it is not there, A may still be running it or may have died. So before B starts the tool, it calls
   `record_request` for the repeat, and then `reconcile_duplicates`.
4. If the original is undelivered or still running, B answers with its outcome, and calls `mark_delivered`.

Only so many undelivered calls are tracked. An older one is *forgotten*: it moves to a ledger of its own, where
`take_forgotten` finds it, so that its repeat can still be rejected once.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from epochfence.calls.call_log import CallLog, TypedLedger
from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.clients.ledgers import LedgerHead
from epochfence.mcp_proxy.deliveries.ledger import DeliveryEvent, DeliveryLedger, PeerEntry
from epochfence.mcp_proxy.deliveries.outcome_watcher import OutcomeWatcher
from epochfence.mcp_proxy.deliveries.tracked_outcome import DELIVERY_RETENTION_S, TrackedOutcome
from epochfence.mcp_proxy.ledger_entries import DeliveryView, ForgottenEntry, forgotten_ledger
from epochfence.system.tasks import cancel_and_wait

_READ_WINDOW = 1_000
"""Replicas read only this many recent entries."""
_MAX_UNDELIVERED = _READ_WINDOW // 4


def _parse_call(call_id: str, tool: str, requested_at_s: float, stored: DeliveryView) -> TrackedOutcome:
    return TrackedOutcome(
        call_id,
        tool,
        requested_at_s,
        digest=stored.digest,
        account_digest=stored.account_digest,
        identity_digest=stored.identity_digest,
        timeout_ms=stored.timeout_ms,
        has_write_after=stored.has_write_after,
        rejected_accounts=stored.rejected_accounts,
        is_error_sent=stored.is_error_sent,
    )


class DeliveryTracker:
    """One replica's view of an agent's deliveries. `watcher` keeps each call's `status` current."""

    _call_log: CallLog  # replaced on each connection

    def __init__(self) -> None:
        self.undelivered: dict[str, TrackedOutcome] = {}
        self._unmarked_peer_calls: dict[str, TrackedOutcome] = {}
        """Calls that other replicas (peers) have requested, and marked neither as undelivered nor as delivered."""
        self._latest_peer_call_by_account: dict[str, TrackedOutcome] = {}
        self._ledger = DeliveryLedger()
        self._has_forgotten = False
        self._read_lock = asyncio.Lock()
        self.watcher = OutcomeWatcher(lambda: self._call_log, self.undelivered, self.mark_undelivered)

    @asynccontextmanager
    async def connected(self, call_log: CallLog, agent: str) -> AsyncIterator[None]:
        """Attach to the log. All other methods require this, and the async ones can raise ClusterError."""
        self._call_log = call_log
        self._ledger.attach(call_log, agent)
        for call in self.undelivered.values():
            self.watcher.watch(call)
        try:
            yield
        finally:
            await self._ledger.flush()
            await cancel_and_wait([*self._ledger.append_tasks, *self.watcher.tasks.values()])

    # ---- writing ----------------------------------------------------------------------------------------------------

    async def record_request(self, call: TrackedOutcome) -> None:
        head = await self._ledger.append_requested(call)
        await self._read_up_to(head)
        self.flag_previous_call_if_different(call.account_digest, call.digest)
        call.entry_number = head.count
        # Append old undelivered calls again, to keep them in the read window of replicas that start later.
        for old_call in list(self.undelivered.values()):
            if old_call.entry_number < self._ledger.read_position - _READ_WINDOW // 2:
                self.mark_undelivered(old_call)

    def mark_undelivered(self, call: TrackedOutcome) -> "asyncio.Task[None]":
        """Record that no client has the call's outcome. Call this again whenever a stored field changes."""
        call.entry_number = self._ledger.read_position  # the new entry will land after this
        self._unmarked_peer_calls.pop(call.call_id, None)
        self.undelivered[call.call_id] = call
        return self._ledger.queue_undelivered(call)

    def save_if_undelivered(self, call: TrackedOutcome) -> None:
        """Share a changed field with the other replicas."""
        if call.call_id in self.undelivered:
            self.mark_undelivered(call)

    def mark_delivered(self, call: TrackedOutcome) -> None:
        """Record that a client has the call's current outcome. A result that was delivered on time needs no entry."""
        call.was_reported_here = True
        # Without an entry for UNKNOWN, a peer's `reconcile_duplicates` would presume that this replica had died.
        if self.undelivered.pop(call.call_id, None) is not None or call.status is EffectStatus.UNKNOWN:
            self._ledger.queue_delivered(call.call_id)

    def flag_previous_call_if_different(self, account_digest: str, digest: str) -> None:
        """Flag the account's last call on a peer if it differs: after `set(1)`, `set(2)`, a `set(1)` is no retry.

        Called for every new request, whether it arrives here or is read from the ledger.
        """
        newest = self._latest_peer_call_by_account.pop(account_digest, None)
        if newest is not None and newest.digest != digest and newest.call_id in self._unmarked_peer_calls:
            newest.has_write_after = True

    # ---- reading the ledger -----------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        await self._read_up_to(await self._ledger.fetch_head())

    async def _read_up_to(self, head: LedgerHead) -> None:
        """Catch up with `head`, which has the ledger's length."""
        async with self._read_lock:
            await self._ledger.read_up_to(head, self._apply_peer_entry, max_count=_READ_WINDOW)
            await self._update_undelivered()

    async def _update_undelivered(self) -> None:
        """Evict old undelivered calls, and start watching new ones."""
        for newer_count, call in enumerate(reversed(list(self.undelivered.values()))):
            if call.age_s > DELIVERY_RETENTION_S:
                self.undelivered.pop(call.call_id, None)
            elif newer_count >= _MAX_UNDELIVERED:
                await self._forget(call)
            elif not call.is_loaded:  # the watcher has not read it yet
                await self.watcher.read_outcome(call)
                self.watcher.watch(call)

    async def _forget(self, call: TrackedOutcome) -> None:
        ledger = self._get_forgotten_ledger(call)
        newest = await ledger.fetch_newest_entry()
        if newest is None or newest.call_id != call.call_id:  # every replica forgets it, but only the first writes
            entry = ForgottenEntry(call.call_id, was_repeat_rejected=False)
            await ledger.append(entry, keep_ms=DELIVERY_RETENTION_S * 1000)
        self._has_forgotten = True
        self.undelivered.pop(call.call_id, None)

    async def take_forgotten(self, call: TrackedOutcome) -> bool:
        """Return whether the call equals a forgotten one, and record that. The next equal call then gets False."""
        if not self._has_forgotten and not self._ledger.has_skipped_entries:
            return False  # this replica has seen every undelivered call, so the query can be saved
        ledger = self._get_forgotten_ledger(call)
        newest = await ledger.fetch_newest_entry()
        if newest is None or newest.was_repeat_rejected:
            return False
        await ledger.append(ForgottenEntry(newest.call_id, was_repeat_rejected=True))
        return True

    def _get_forgotten_ledger(self, call: TrackedOutcome) -> TypedLedger[ForgottenEntry]:
        digest = self._call_log.hide_common_name(call.digest)
        return self._call_log.ledger(forgotten_ledger(call.tool, call.identity_digest or "", digest))

    def _apply_peer_entry(self, entry: PeerEntry) -> None:
        """Apply another replica's entry, unless the call's client is connected to this replica."""
        existing = self.undelivered.get(entry.call_id) or self._unmarked_peer_calls.get(entry.call_id)
        stored = entry.stored
        if existing is not None and existing.has_client:
            return  # a peer wrote about one of our calls, and we know better what its client has received
        self._unmarked_peer_calls.pop(entry.call_id, None)
        if entry.event is DeliveryEvent.DELIVERED:
            self.undelivered.pop(entry.call_id, None)
            return
        at_s = asyncio.get_running_loop().time() - (self._call_log.now_ms() - stored.requested_at_ms) / 1000
        call = existing or _parse_call(entry.call_id, entry.tool, at_s, stored)
        call.entry_number = entry.number
        if entry.event is DeliveryEvent.UNDELIVERED:
            # A repeat is no retry if a different call came in between, or if its account insists after being rejected
            # once as a possible duplicate. Both can change after the request.
            call.has_write_after = stored.has_write_after
            call.rejected_accounts = stored.rejected_accounts
            call.is_error_sent = stored.is_error_sent
            self.undelivered[entry.call_id] = call
        else:
            self._add_peer_call(entry.call_id, call)

    def _add_peer_call(self, call_id: str, call: TrackedOutcome) -> None:
        self.flag_previous_call_if_different(call.account_digest, call.digest)
        self._unmarked_peer_calls[call_id] = self._latest_peer_call_by_account[call.account_digest] = call
        if len(self._unmarked_peer_calls) > _READ_WINDOW:
            evicted = self._unmarked_peer_calls.pop(next(iter(self._unmarked_peer_calls)))
            if self._latest_peer_call_by_account.get(evicted.account_digest) is evicted:
                del self._latest_peer_call_by_account[evicted.account_digest]

    async def reconcile_duplicates(
        self, call: TrackedOutcome, may_repeat: Callable[[TrackedOutcome], bool] = lambda _: False
    ) -> TrackedOutcome | None:
        """Update peers' earlier identical calls that may share the account. Return one that is still running.

        `may_repeat` finds those whose digest was made with another key.

        Only a later entry waits for an earlier one, so two calls never wait for each other. Newest first, by status:

        - RUNNING: return it. Any other status removes the call from `_unmarked_peer_calls`.
        - FAILED: it did nothing, so look at the next older one.
        - SUCCEEDED: stop. Unless it is undelivered, its client is presumed to have the result.
        - UNKNOWN: stop. If its replica has not recorded this, presume that replica dead and mark the call undelivered.
        """
        duplicates = [
            other for other in self._unmarked_peer_calls.values() if other.digest == call.digest or may_repeat(other)
        ]
        for other in reversed(duplicates):
            may_share_account = other.identity_digest == call.identity_digest
            if other.entry_number > call.entry_number or not may_share_account:
                continue
            await self.watcher.read_outcome(other)
            if other.status is EffectStatus.RUNNING:
                self.watcher.watch(other)
                return other
            # The other call's client may have disconnected since the last read.
            await self.refresh()
            is_replica_silent = self._unmarked_peer_calls.pop(other.call_id, None) is not None
            if is_replica_silent and other.status is EffectStatus.UNKNOWN:
                self.mark_undelivered(other)
                self.watcher.watch(other)
            if other.status is not EffectStatus.FAILED:
                break
        return None

    async def adopt(self, call_id: str) -> None:
        """Mark a call as undelivered when this replica takes over from the dead one that was running it."""
        await self.refresh()
        if call_id in self._unmarked_peer_calls:
            await self.mark_undelivered(self._unmarked_peer_calls[call_id])
