"""Stores the events by which the MCP proxy's replicas tell each other whether a client got a call's outcome.

A replica writes REQUESTED before `charge_card` starts, UNDELIVERED if the client disconnects, and DELIVERED once the
client has come back for the result. The events go to a *ledger*, an append-only list in the log. Its *head* has its
length. The stored entry types are shared with conversations.
"""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.ledgers import CallRequested, ConversationEntry, InterimReported, OutcomeReported
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.round_trip import retry
from epochfence.errors import LogError
from epochfence.mcp_proxy.deliveries.tracked_outcome import DELIVERY_RETENTION_S, TrackedOutcome
from epochfence.mcp_proxy.ledger_entries import DeliveryView, build_delivery_metadata, build_received_metadata
from epochfence.system.tasks import RunningTasks

_FLUSH_TIMEOUT_S = 10.0


class DeliveryEvent(Enum):
    REQUESTED = auto()
    UNDELIVERED = auto()
    DELIVERED = auto()


class PeerEntry(NamedTuple):
    """An event that another replica has written. For DELIVERED, `tool` and `stored` have no details of the call."""

    event: DeliveryEvent
    number: int
    call_id: str
    tool: str
    stored: DeliveryView


class DeliveryLedger:
    def __init__(self) -> None:
        self._replica_id = secrets.token_hex(4)
        self._ledger_incarnation: int | None = None
        self.read_position = 0
        self.has_skipped_entries = False  # within the retention period
        self._append_lock = asyncio.Lock()
        self.append_tasks = RunningTasks()

    def attach(self, call_log: CallLog, agent: str) -> None:
        """Call this before any other method, and again after reconnecting."""
        self._call_log = call_log
        self._agent = agent
        self._ledger = call_log.ledger(ledgers.conversation(f"~clients/{agent}"))

    async def append_requested(self, call: TrackedOutcome) -> LedgerHead:
        entry = CallRequested(call.call_id, call.tool, self._agent, metadata=self._build_metadata(call))
        return await self._ledger.append(entry, keep_ms=DELIVERY_RETENTION_S * 1000)

    def queue_undelivered(self, call: TrackedOutcome) -> "asyncio.Task[None]":
        entry = InterimReported(call.call_id, call.tool, self._agent, metadata=self._build_metadata(call))
        return self._append_in_background(entry)

    def queue_delivered(self, call_id: str) -> None:
        self._append_in_background(OutcomeReported(call_id, self._agent, build_received_metadata(self._replica_id)))

    async def flush(self) -> None:
        if self.append_tasks:
            await asyncio.wait(self.append_tasks, timeout=_FLUSH_TIMEOUT_S)

    def _build_metadata(self, call: TrackedOutcome) -> dict[str, Any]:
        requested_at_ms = self._call_log.now_ms() - round(call.age_s * 1000)
        return build_delivery_metadata(call, self._replica_id, requested_at_ms)

    def _append_in_background(self, entry: ConversationEntry) -> "asyncio.Task[None]":
        async def append() -> None:
            async with self._append_lock:
                await retry(partial(self._ledger.append, entry, keep_ms=DELIVERY_RETENTION_S * 1000))

        return self.append_tasks.spawn(append())

    async def fetch_head(self) -> LedgerHead:
        return await self._ledger.fetch_head()

    async def read_up_to(self, head: LedgerHead, apply: Callable[[PeerEntry], None], *, max_count: int) -> None:
        """Pass other replicas' unread entries to `apply`, oldest first. Only the last `max_count` are considered."""
        for record in await self._read_new_records(head, max_count):
            with suppress(KeyError):  # an entry written by another program may lack the expected fields
                entry = self._parse_peer_entry(record)
                if entry is not None:
                    apply(entry)
        self.read_position = max(self.read_position, head.count)

    async def _read_new_records(self, head: LedgerHead, max_count: int) -> list[LedgerRecord[ConversationEntry]]:
        """Read the unread records within the retention period, oldest first."""
        if head.incarnation != self._ledger_incarnation:  # a new or recreated ledger
            self._ledger_incarnation = head.incarnation
            self.read_position = 0
        first_number = max(self.read_position, head.count - max_count) + 1
        # Skip the read if the only new entry is our own, which the log has just accepted.
        last_number = head.count - 1 if head.accepted else head.count
        if first_number > last_number:
            return []
        records = []
        with suppress(LogError):  # older entries may be deleted
            async for record in self._ledger.iter_newest_first(head):
                records.append(record)
                if record.at_ms < head.now_ms - DELIVERY_RETENTION_S * 1000:
                    break
                if record.number <= first_number:
                    self.has_skipped_entries |= first_number > self.read_position + 1
                    break
        return records[::-1]

    def _parse_peer_entry(self, record: LedgerRecord[ConversationEntry]) -> PeerEntry | None:
        entry = record.entry
        if not isinstance(entry, CallRequested | InterimReported | OutcomeReported) or entry.metadata is None:
            return None
        stored = DeliveryView(entry.metadata)
        if stored.replica_id == self._replica_id:
            return None
        if isinstance(entry, OutcomeReported):
            return PeerEntry(DeliveryEvent.DELIVERED, record.number, entry.call_id, tool="", stored=stored)
        event = DeliveryEvent.UNDELIVERED if isinstance(entry, InterimReported) else DeliveryEvent.REQUESTED
        return PeerEntry(event, record.number, entry.call_id, entry.tool, stored)
