"""Tracks which call outcomes have reached the MCP proxy's clients, so that a client's retry can be recognized.

A client disconnects from replica A during `charge_card`, and repeats the call on replica B. It should get the first
result, not a second charge. But had it received that result, the repeat would be a new purchase. To tell the two apart,
the replicas share a *ledger* (an append-only list in the log). A call is *undelivered* if its client has left
without the outcome. The proxy calls:

    replica   method             when                         ledger entry
    A         record_request     before the tool starts       CallRequested
    A         mark_undelivered   the client leaves            InterimReported
    B         refresh            to read A's entries
    B         mark_received      the client has the outcome   OutcomeReported

The entry types are borrowed from agent conversations. Here `InterimReported` means only "the outcome is still owed".
If A never wrote that entry, perhaps because it died, B finds the call with `reconcile_duplicates`.
The ledger holds no outcomes: `watcher` reads those from each call's own state in the log.

A `TrackedOutcome` is one call and its outcome. An *account* is the user as whom a client acts. Calls are matched by
hashes:

    digest            of the request: equal for identical calls
    account_digest    of the client's credentials: if equal, it is certainly the same account
    identity_digest   survives a renewal of the access token: if equal, it may be the same account
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Container
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled
from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.success_window import fetch_time_to_succeed_ms
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.cluster_retries import retry
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Failed
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, InterimReported, OutcomeReported
from epochfence.protocol.conventions.proxy_entries import DeliveryView, build_delivery_metadata, build_received_metadata
from epochfence.system.tasks import RunningTasks

DELIVERY_RETENTION_S = 24 * 3600

_READ_WINDOW = 1_000
"""Replicas read only this many recent entries."""
_MAX_UNDELIVERED = _READ_WINDOW // 4
_FLUSH_TIMEOUT_S = 10.0


class _RemoteClient(Protocol):
    """A client's connection to this replica."""

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected, or appears to have."""


@dataclass(eq=False)
class TrackedOutcome:
    call_id: str
    tool: str
    requested_at_s: float
    """On the event loop's clock."""
    digest: str
    account_digest: str
    identity_digest: str | None
    timeout_ms: int = 0
    has_write_after: bool = False  # the account has made a different call since
    rejected_accounts: list[str] = field(default_factory=list)
    """Account digests. A repeat that may or may not be a retry is rejected once per account, and runs the next time."""
    status: EffectStatus = EffectStatus.RUNNING
    arguments: bytes | None = None  # None until the call has been read from the log
    payload: bytes | None = None
    client: Callable[[], _RemoteClient | None] = lambda: None  # a weak reference
    was_reported_here: bool = False
    """This replica reported the call to a client, so it must also deliver any correction."""
    entry_number: int = 0
    """The ledger position of the call's latest entry, or a lower bound if that was appended in the background."""
    outcome_ready: "asyncio.Future[None]" = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    @property
    def age_s(self) -> float:
        return asyncio.get_running_loop().time() - self.requested_at_s

    @property
    def has_client(self) -> bool:
        """Whether its client is still connected to this replica."""
        client = self.client()
        return client is not None and not client.is_disconnected

    def set_outcome(self, status: EffectStatus, payload: bytes | None = None) -> None:
        self.status = status
        self.payload = payload
        if not self.outcome_ready.done():
            self.outcome_ready.set_result(None)


def _parse_delivery(call_id: str, tool: str, requested_at_s: float, stored: DeliveryView) -> TrackedOutcome:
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
    )


class DeliveryTracker:
    """One replica's view of an agent's deliveries. If the log is too old for ledgers, it sees only its own."""

    def __init__(self) -> None:
        self.undelivered: dict[str, TrackedOutcome] = {}
        self._peer_calls: dict[str, TrackedOutcome] = {}
        """Calls made through other replicas, whose clients are presumed to be connected."""
        self._latest_peer_call_by_account: dict[str, TrackedOutcome] = {}
        self._replica_id = secrets.token_hex(4)
        self._ledger_incarnation: int | None = None
        self._read_position = 0
        self._read_lock = asyncio.Lock()
        self._append_lock = asyncio.Lock()
        self._append_tasks = RunningTasks()
        self.watcher = _OutcomeWatcher(self.undelivered, self.mark_undelivered)

    @asynccontextmanager
    async def connected(self, call_log: CallLog, agent: str) -> AsyncIterator[None]:
        """Attach to the log. All other methods require this, and the async ones can raise ClusterError."""
        self._call_log = self.watcher.call_log = call_log
        self._agent = agent
        self._ledger = call_log.ledger(ledgers.conversation(f"~clients/{agent}"))
        for delivery in self.undelivered.values():
            self.watcher.watch(delivery)
        try:
            yield
        finally:
            if self._append_tasks:
                await asyncio.wait(self._append_tasks, timeout=_FLUSH_TIMEOUT_S)
            await cancel_and_wait([*self._append_tasks, *self.watcher.tasks.values()])

    # ---- writing ----------------------------------------------------------------------------------------------------

    async def record_request(self, delivery: TrackedOutcome) -> None:
        entry = CallRequested(delivery.call_id, delivery.tool, self._agent, metadata=self._build_metadata(delivery))
        head = await self._ledger.append(entry, keep_ms=DELIVERY_RETENTION_S * 1000)
        await self._read_up_to(head)
        self.record_account_call(delivery.account_digest, delivery.digest)
        delivery.entry_number = 0 if head is None else head.count  # None: the log does not support ledgers
        self._republish_old_undelivered()

    def _republish_old_undelivered(self) -> None:
        """Append old undelivered calls again, to keep them in the read window of replicas that start later."""
        for delivery in list(self.undelivered.values()):
            if delivery.entry_number < self._read_position - _READ_WINDOW // 2:
                self.mark_undelivered(delivery)

    def mark_undelivered(self, delivery: TrackedOutcome) -> "asyncio.Task[None]":
        """Record that no client has the call's outcome. Call this again whenever a stored field changes."""
        delivery.entry_number = self._read_position  # the new entry will land after this
        self._peer_calls.pop(delivery.call_id, None)
        self.undelivered[delivery.call_id] = delivery
        metadata = self._build_metadata(delivery)
        entry = InterimReported(delivery.call_id, delivery.tool, self._agent, metadata=metadata)
        return self._append_in_background(entry)

    def save_if_undelivered(self, delivery: TrackedOutcome) -> None:
        """Share a changed field with the other replicas."""
        if delivery.call_id in self.undelivered:
            self.mark_undelivered(delivery)

    def mark_received(self, delivery: TrackedOutcome) -> None:
        """Record that a client has the call's current outcome. A result that was delivered on time needs no entry."""
        delivery.was_reported_here = True
        if self.undelivered.pop(delivery.call_id, None) is not None or delivery.status is EffectStatus.UNKNOWN:
            entry = OutcomeReported(delivery.call_id, self._agent, build_received_metadata(self._replica_id))
            self._append_in_background(entry)

    def record_account_call(self, account_digest: str, digest: str) -> None:
        """Flag the account's previous call if it differs: after `set(1)`, `set(2)`, another `set(1)` is no retry."""
        newest = self._latest_peer_call_by_account.pop(account_digest, None)
        if newest is not None and newest.digest != digest and newest.call_id in self._peer_calls:
            newest.has_write_after = True

    def _build_metadata(self, delivery: TrackedOutcome) -> dict[str, Any]:
        requested_at_ms = self._call_log.now_ms() - round(delivery.age_s * 1000)
        return build_delivery_metadata(delivery, self._replica_id, requested_at_ms)

    def _append_in_background(self, entry: ConversationEntry) -> "asyncio.Task[None]":
        async def append() -> None:
            async with self._append_lock:
                await retry(partial(self._ledger.append, entry, keep_ms=DELIVERY_RETENTION_S * 1000))

        return self._append_tasks.spawn(append())

    # ---- reading the ledger -----------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        await self._read_up_to(await self._ledger.fetch_head())

    async def _read_up_to(self, head: LedgerHead | None) -> None:
        """Catch up with `head`, which has the ledger's length. It is None if the log does not support ledgers."""
        async with self._read_lock:
            if head is not None:
                await self._apply_new_records(head)
            await self._update_undelivered()

    async def _apply_new_records(self, head: LedgerHead) -> None:
        for record in await self._read_new_records(head):
            with suppress(KeyError):  # an entry written by another program may lack the expected fields
                self._apply_record(record)
        self._read_position = max(self._read_position, head.count)

    async def _update_undelivered(self) -> None:
        """Evict old undelivered calls, and start watching new ones."""
        for newer_count, delivery in enumerate(reversed(list(self.undelivered.values()))):
            if newer_count >= _MAX_UNDELIVERED or delivery.age_s > DELIVERY_RETENTION_S:
                self.undelivered.pop(delivery.call_id, None)
            elif delivery.arguments is None:  # its call has not been read yet
                await self.watcher.read_outcome(delivery)
                self.watcher.watch(delivery)

    async def _read_new_records(self, head: LedgerHead) -> list[LedgerRecord[ConversationEntry]]:
        """Read the unread records within the read window and the retention period, oldest first."""
        if head.incarnation != self._ledger_incarnation:  # a new or recreated ledger
            self._ledger_incarnation = head.incarnation
            self._read_position = 0
        first_number = max(self._read_position, head.count - _READ_WINDOW) + 1
        records: list[LedgerRecord[ConversationEntry]] = []
        # `accepted`: the head is the response to our own append, whose entry we need not read.
        last_number = head.count - 1 if head.accepted else head.count
        if first_number > last_number:
            return records
        with suppress(LogError):  # older entries may be deleted
            async for record in self._ledger.iter_newest_first(head):
                records.append(record)
                if record.number <= first_number or record.at_ms < head.now_ms - DELIVERY_RETENTION_S * 1000:
                    break
        return records[::-1]

    def _apply_record(self, record: LedgerRecord[ConversationEntry]) -> None:
        """Apply another replica's entry, unless the call's client is connected to this replica."""
        entry = record.entry
        if not isinstance(entry, CallRequested | InterimReported | OutcomeReported) or entry.metadata is None:
            return
        existing = self.undelivered.get(entry.call_id) or self._peer_calls.get(entry.call_id)
        stored = DeliveryView(entry.metadata)
        if stored.replica_id == self._replica_id or (existing is not None and existing.has_client):
            return
        self._peer_calls.pop(entry.call_id, None)
        if isinstance(entry, OutcomeReported):
            self.undelivered.pop(entry.call_id, None)
            return
        at_s = asyncio.get_running_loop().time() - (self._call_log.now_ms() - stored.requested_at_ms) / 1000
        delivery = existing or _parse_delivery(entry.call_id, entry.tool, at_s, stored)
        delivery.entry_number = record.number
        if isinstance(entry, InterimReported):
            delivery.has_write_after = stored.has_write_after
            delivery.rejected_accounts = stored.rejected_accounts
            self.undelivered[entry.call_id] = delivery
        else:
            self._add_peer_call(entry.call_id, delivery)

    def _add_peer_call(self, call_id: str, delivery: TrackedOutcome) -> None:
        self.record_account_call(delivery.account_digest, delivery.digest)
        self._peer_calls[call_id] = self._latest_peer_call_by_account[delivery.account_digest] = delivery
        if len(self._peer_calls) > _READ_WINDOW:
            evicted = self._peer_calls.pop(next(iter(self._peer_calls)))
            if self._latest_peer_call_by_account.get(evicted.account_digest) is evicted:
                del self._latest_peer_call_by_account[evicted.account_digest]

    async def reconcile_duplicates(self, delivery: TrackedOutcome) -> TrackedOutcome | None:
        """Update other replicas' earlier identical calls that may share the account. Return one that is still running.

        Only a later entry waits for an earlier one, so two calls never wait for each other. Newest first, by status:

        - RUNNING: return it. Any other status removes the call from `_peer_calls`.
        - FAILED: it did nothing, so look at the next older one.
        - SUCCEEDED: stop. Unless it is undelivered, its client is presumed to have the result.
        - UNKNOWN: stop. If its replica has not recorded this, presume that replica dead and mark the call undelivered.
        """
        duplicates = [other for other in self._peer_calls.values() if other.digest == delivery.digest]
        for other in reversed(duplicates):
            may_share_account = other.identity_digest == delivery.identity_digest
            if other.entry_number > delivery.entry_number or not may_share_account:
                continue
            await self.watcher.read_outcome(other)
            if other.status is EffectStatus.RUNNING:
                self.watcher.watch(other)
                return other
            # The other call's client may have disconnected since the last read.
            await self.refresh()
            # `refresh` removes the call from `_peer_calls` if its replica has marked it as undelivered or received.
            is_replica_silent = self._peer_calls.pop(other.call_id, None) is not None
            if is_replica_silent and other.status is EffectStatus.UNKNOWN:
                self.mark_undelivered(other)
                self.watcher.watch(other)
            if other.status is not EffectStatus.FAILED:
                break
        return None

    async def adopt(self, call_id: str) -> None:
        """Mark a call as undelivered because its replica is known to have died."""
        await self.refresh()
        if call_id in self._peer_calls:
            await self.mark_undelivered(self._peer_calls[call_id])


class _OutcomeWatcher:
    """Keeps each delivery's status in step with the log, since its call may run on another replica.

        SUCCEEDED   the log accepted the tool's result
        FAILED      the call had no effect, or was rolled back
        UNKNOWN     the call is overdue, has expired from the log, or its rollback is incomplete
        RUNNING     otherwise

    If a client was told UNKNOWN and the call then succeeds, it is undelivered again until the client is corrected.
    """

    call_log: CallLog  # set by the owner each time it connects

    def __init__(
        self, undelivered_call_ids: Container[str], mark_undelivered: Callable[[TrackedOutcome], object]
    ) -> None:
        self._undelivered_call_ids = undelivered_call_ids
        self._mark_undelivered = mark_undelivered
        self.tasks: dict[TrackedOutcome, asyncio.Task[None]] = {}

    async def read_outcome(self, delivery: TrackedOutcome) -> None:
        await self._update_status(delivery, await self.call_log.fetch_state(delivery.call_id))

    def watch(self, delivery: TrackedOutcome) -> None:
        """Watch the call in the background until its outcome is known."""
        if delivery not in self.tasks and delivery.status in (EffectStatus.RUNNING, EffectStatus.UNKNOWN):
            self.tasks[delivery] = asyncio.create_task(retry(partial(self._watch, delivery)))
            self.tasks[delivery].add_done_callback(lambda _: self.tasks.pop(delivery))

    async def _watch(self, delivery: TrackedOutcome) -> None:
        while delivery.age_s < DELIVERY_RETENTION_S - 1:
            overdue_in_s = await self._update_status(delivery, await self.call_log.fetch_state(delivery.call_id))
            expires_s = delivery.requested_at_s + DELIVERY_RETENTION_S
            until_s = expires_s if overdue_in_s is None else asyncio.get_running_loop().time() + overdue_in_s
            async with aclosing(self.call_log.watch_states(delivery.call_id, until_s)) as states:
                async for state in states:
                    await self._update_status(delivery, state)
                    if is_settled(state):  # neither the tool nor an undo has work left
                        return

    async def _update_status(self, delivery: TrackedOutcome, state: CallState | None) -> float | None:
        """Derive the status from the call's state. If it stays RUNNING, return the seconds until it is overdue."""
        if state is None or isinstance(state, Cancelled):  # no record, or cancelled before it opened
            self._handle_missing_call(delivery)
            return None
        tool_call = await self.call_log.fetch_tool_call(state.call_id, state.incarnation)
        delivery.arguments = tool_call.arguments
        _, undo = await self.call_log.fetch_with_undo(state)
        if undo is not None:  # the call succeeded, and its rollback was requested later
            is_undone = has_no_effect(undo)  # an undo's state describes the original call's effect
            status = EffectStatus.FAILED if is_undone else EffectStatus.UNKNOWN
            delivery.set_outcome(status, b"it was rolled back")
        elif isinstance(state, Committed):  # the tool succeeded
            self.resolve(delivery, EffectStatus.SUCCEEDED, state.payload)
        elif has_no_effect(state):
            self.resolve(delivery, EffectStatus.FAILED, state.payload if isinstance(state, Failed) else None)
        elif delivery.status is EffectStatus.RUNNING:
            return await self._time_out_if_overdue(delivery, state, tool_call.occurred_at_ms)
        return None

    def _handle_missing_call(self, delivery: TrackedOutcome) -> None:
        """An undelivered call was in the log once, so it has expired from there. Any other counts as never started."""
        delivery.arguments = delivery.arguments or b""
        if delivery.status is EffectStatus.RUNNING:
            has_expired = delivery.call_id in self._undelivered_call_ids
            delivery.set_outcome(EffectStatus.UNKNOWN if has_expired else EffectStatus.FAILED)

    async def _time_out_if_overdue(
        self, delivery: TrackedOutcome, state: OpenedState, opened_at_ms: int
    ) -> float | None:
        """Return the seconds that the call has left. If it has none, its replica may have died: set UNKNOWN."""
        remaining_ms = await fetch_time_to_succeed_ms(self.call_log, state, opened_at_ms, delivery.timeout_ms)
        if remaining_ms > 0:
            return remaining_ms / 1000
        if delivery.status is EffectStatus.RUNNING:  # another task may have resolved it during the read
            delivery.set_outcome(EffectStatus.UNKNOWN)
        return None

    def resolve(self, delivery: TrackedOutcome, status: EffectStatus, payload: bytes | None) -> None:
        """Set the outcome. If this replica already reported a different one, the call becomes undelivered again."""
        needs_correction = delivery.status not in (EffectStatus.RUNNING, status) and delivery.was_reported_here
        delivery.set_outcome(status, payload or delivery.payload)
        if needs_correction:
            self._mark_undelivered(delivery)
