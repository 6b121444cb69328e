"""Tracks which call outcomes have reached the MCP proxy's clients, so that a client's retry can be recognized.

A client may disconnect during `charge_card` and repeat the call through another replica. It has no readable history and
no identity that outlives its connection. All clients of an agent therefore share one ledger (an append-only list in the
log), whose entries identify the client's account:

- `CallRequested`: written before the tool starts, so that another replica can find the call if this one dies.
- `CallUnreported`: the client left without the outcome, which makes the call *pending*. The latest entry wins.
- `CallReported`: a client received the outcome of a pending call.

Outcomes are read from the calls themselves. The proxy only reports that a client has left or has received one.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from epochfence.calls.call_log import CallLog, Numbered, Standing, is_absent, is_over, ref_of
from epochfence.calls.finishing.client_retries import Fate
from epochfence.calls.finishing.rules import LEASE_MARGIN_MS, lease_end_ms
from epochfence.calls.finishing.tries_ledger import TriesLedger, first_try
from epochfence.clients.cluster_retries import retry
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Failed, Permit
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallAwaited, CallRequested, CallTold, ConversationEntry
from epochfence.protocol.conventions.tries import Ending
from epochfence.system.tasks import RunningTasks

KEEP_S = 24 * 3600
_WINDOW = 1_000
"""Replicas read only this many recent entries. A pending call is rewritten before it falls out of the window."""
_MOST_PENDING = _WINDOW // 4
_FLUSH_S = 10.0
_STORED = ("digest", "environment", "lasting", "timeout_ms", "has_write_after", "refused_for")


class RemoteClient(Protocol):
    """A client's connection to this replica."""

    @property
    def has_left(self) -> bool:
        """Whether the client has disconnected, or appears to have."""


@dataclass(eq=False)
class Delivery:
    """A call whose outcome must be delivered to a client. The names in `_STORED_FIELDS` are ledger keys."""

    call_id: str
    tool: str
    at_s: float
    """On the event loop's clock."""
    digest: str
    """The same for identical calls."""
    environment: str
    """Account fingerprint. Clients with the same value certainly use the same account."""
    lasting: str | None
    """A weaker fingerprint that survives token rotation. Clients with the same value may use the same account."""
    timeout_ms: int = 0
    has_write_after: bool = False
    refused_for: list[str] = field(default_factory=list)
    """The environments whose repeat of this call has already been rejected once."""
    fate: Fate = Fate.RUNNING
    arguments: bytes | None = None
    payload: bytes | None = None
    client: Callable[[], RemoteClient | None] = lambda: None
    is_owed_here: bool = False
    """This replica reported the call to a client, so it must also deliver any correction."""
    number: int = 0
    """The position of the call's latest ledger entry."""
    ended: "asyncio.Future[None]" = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    @property
    def age_s(self) -> float:
        return asyncio.get_running_loop().time() - self.at_s

    @property
    def has_client(self) -> bool:
        """Whether its client is still connected to this replica."""
        client = self.client()
        return client is not None and not client.has_left

    def end(self, fate: Fate, payload: bytes | None = None) -> None:
        self.fate = fate
        self.payload = payload
        if not self.ended.done():
            self.ended.set_result(None)


class Deliveries:
    """One replica's view of an agent's deliveries. If the log does not support ledgers, it sees only its own."""

    def __init__(self) -> None:
        self.pending: dict[str, Delivery] = {}
        self._of_others: dict[str, Delivery] = {}
        """Requests made through other replicas, whose clients are presumed to be connected."""
        self._newest_of: dict[str, Delivery] = {}
        """The latest peer request of each environment."""
        self._replica = secrets.token_hex(4)
        self._incarnation: int | None = None
        self._read = 0
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._writes = RunningTasks()
        self._followers: dict[Delivery, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def connected(self, calls: CallLog, agent: str) -> AsyncIterator[None]:
        """Attach to the log. All other methods require this, and the async ones can raise ClusterError."""
        self._calls = calls
        self._agent = agent
        self._ledger = calls.ledger(ledgers.conversation(f"~clients/{agent}"))
        for delivery in self.pending.values():
            self.follow(delivery)
        try:
            yield
        finally:
            if self._writes:
                await asyncio.wait(self._writes, timeout=_FLUSH_S)
            await end_tasks([*self._writes, *self._followers.values()])

    # ---- writing ----------------------------------------------------------------------------------------------------

    async def record_request(self, delivery: Delivery) -> None:
        """Record a call before its tool starts, and catch up on the preceding entries."""
        entry = CallRequested(delivery.call_id, delivery.tool, self._agent, note=self._note(delivery))
        head = await self._ledger.append(entry, keep_ms=KEEP_S * 1000)
        await self._read_up_to(head)
        self.note_write(delivery.environment, delivery.digest)
        delivery.number = 0 if head is None else head.count
        # Rewrite pending calls before they fall out of the read window.
        for old in [old for old in self.pending.values() if old.number < self._read - _WINDOW // 2]:
            self.mark_pending(old)

    def mark_pending(self, delivery: Delivery) -> "asyncio.Task[None]":
        """Record that no client has the call's outcome. Call this again whenever a stored field changes."""
        delivery.number = self._read
        self._of_others.pop(delivery.call_id, None)
        self.pending[delivery.call_id] = delivery
        return self._write(CallAwaited(delivery.call_id, delivery.tool, self._agent, note=self._note(delivery)))

    def mark_received(self, delivery: Delivery) -> None:
        """Record that a client has the call's current outcome. A result that was delivered on time needs no entry."""
        delivery.is_owed_here = True
        if self.pending.pop(delivery.call_id, None) is not None or delivery.fate is Fate.UNKNOWN:
            self._write(CallTold(delivery.call_id, self._agent, {"by": self._replica}))

    def note_write(self, environment: str, digest: str) -> None:
        """Mark the account's latest peer request as followed by a different write, so that a repeat is no retry."""
        newest = self._newest_of.pop(environment, None)
        if newest is not None and newest.digest != digest and newest.call_id in self._of_others:
            newest.has_write_after = True

    def _note(self, delivery: Delivery) -> dict[str, Any]:
        stored = {name: getattr(delivery, name) for name in _STORED}
        return stored | {"by": self._replica, "at_ms": self._calls.now_ms() - round(delivery.age_s * 1000)}

    def _write(self, entry: ConversationEntry) -> "asyncio.Task[None]":

        async def append() -> None:
            async with self._writing:
                await retry(partial(self._ledger.append, entry, keep_ms=KEEP_S * 1000))

        return self._writes.spawn(append())

    # ---- reading the ledger -----------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        """Read the entries that other replicas have written."""
        await self._read_up_to(await self._ledger.head())

    async def _read_up_to(self, head: LedgerHead | None) -> None:
        """Apply new entries, evict old pending calls, and read the outcomes of newly pending ones."""
        async with self._reading:
            if head is not None:
                for numbered in await self._new_entries(head):
                    # An entry written by another program may lack the expected fields.
                    with suppress(KeyError):
                        self._take(numbered)
                self._read = max(self._read, head.count)
            for place, delivery in enumerate(reversed(list(self.pending.values()))):
                if place >= _MOST_PENDING or delivery.age_s > KEEP_S:
                    self.pending.pop(delivery.call_id, None)
                elif delivery.arguments is None:
                    await self.read_outcome(delivery)
                    self.follow(delivery)

    async def _new_entries(self, head: LedgerHead) -> list[Numbered[ConversationEntry]]:
        """Read the unread records within the read window and the retention period, oldest first."""
        if head.incarnation != self._incarnation:
            self._incarnation = head.incarnation
            self._read = 0
        first = max(self._read, head.count - _WINDOW) + 1
        entries: list[Numbered[ConversationEntry]] = []
        if first > head.count - head.accepted:
            return entries  # at most this replica's own entry is new
        with suppress(LogError):  # older entries may be deleted
            async for numbered in self._ledger.newest_first(head):
                entries.append(numbered)
                if numbered.number <= first or numbered.at_ms < head.now_ms - KEEP_S * 1000:
                    break
        return entries[::-1]

    def _take(self, numbered: Numbered[ConversationEntry]) -> None:
        """Apply another replica's entry, unless the call's client is connected to this replica."""
        entry = numbered.entry
        if not isinstance(entry, CallRequested | CallAwaited | CallTold) or entry.note is None:
            return
        known = self.pending.get(entry.call_id) or self._of_others.get(entry.call_id)
        if entry.note["by"] == self._replica or (known is not None and known.has_client):
            return
        self._of_others.pop(entry.call_id, None)
        if isinstance(entry, CallTold):
            self.pending.pop(entry.call_id, None)
            return
        at_s = asyncio.get_running_loop().time() - (self._calls.now_ms() - entry.note["at_ms"]) / 1000
        delivery = known or Delivery(entry.call_id, entry.tool, at_s, **{name: entry.note[name] for name in _STORED})
        delivery.number = numbered.number
        if isinstance(entry, CallAwaited):
            delivery.has_write_after = entry.note["has_write_after"]
            delivery.refused_for = entry.note["refused_for"]
            self.pending[entry.call_id] = delivery
            return
        self.note_write(delivery.environment, delivery.digest)
        self._of_others[entry.call_id] = self._newest_of[delivery.environment] = delivery
        if len(self._of_others) > _WINDOW:
            del self._of_others[next(iter(self._of_others))]

    async def find_open_elsewhere(self, own: Delivery) -> Delivery | None:
        """Find an earlier identical call that is still running on another replica.

        If that replica has died, its call is marked as pending instead.
        """
        for other in [other for other in self._of_others.values() if other.digest == own.digest][::-1]:
            if other.number > own.number or other.lasting != own.lasting:
                continue
            await self.read_outcome(other)
            if other.fate is Fate.RUNNING:
                self.follow(other)
                return other
            # The other call's client may have disconnected since the last read.
            await self.refresh()
            if self._of_others.pop(other.call_id, None) is not None and other.fate is Fate.UNKNOWN:
                self.mark_pending(other)
                self.follow(other)
            if other.fate is not Fate.FAILED:
                break
        return None

    async def adopt(self, call_id: str) -> None:
        """Mark a request as pending because its replica is known to have died."""
        await self.refresh()
        if call_id in self._of_others:
            await self.mark_pending(self._of_others[call_id])

    # ---- reading a call ---------------------------------------------------------------------------------------------

    async def read_outcome(self, delivery: Delivery) -> None:
        """Update a delivery from the state of its call."""
        await self._take_state(delivery, await self._calls.state(delivery.call_id))

    def follow(self, delivery: Delivery) -> None:
        """Watch the call in the background until its outcome is known."""
        if delivery not in self._followers and delivery.fate in (Fate.RUNNING, Fate.UNKNOWN):
            self._followers[delivery] = asyncio.create_task(retry(partial(self._follow, delivery)))
            self._followers[delivery].add_done_callback(lambda _: self._followers.pop(delivery))

    async def _follow(self, delivery: Delivery) -> None:
        while delivery.age_s < KEEP_S - 1:
            wait_s = await self._take_state(delivery, await self._calls.state(delivery.call_id))
            until_s = asyncio.get_running_loop().time() + wait_s if wait_s else delivery.at_s + KEEP_S
            async with aclosing(self._calls.states(delivery.call_id, until_s)) as states:
                async for state in states:
                    await self._take_state(delivery, state)
                    if is_over(state):
                        return

    async def _take_state(self, delivery: Delivery, state: Standing | None) -> float:
        """Update the delivery from its call's state. Return the seconds until a running call's next check, or 0."""
        if state is None or isinstance(state, Cancelled):
            delivery.arguments = delivery.arguments or b""
            # A pending call is known to have been opened, so its record must have expired.
            if delivery.fate is Fate.RUNNING:
                delivery.end(Fate.UNKNOWN if delivery.call_id in self.pending else Fate.FAILED)
            return 0
        opening = await self._calls.tool_call(state.call_id, state.incarnation)
        delivery.arguments = opening.arguments
        _, undo = await self._calls.with_undo(state)
        if undo is not None:
            delivery.end(Fate.FAILED if is_absent(undo) else Fate.UNKNOWN, b"it was rolled back")
        elif isinstance(state, Committed):
            self.resolve(delivery, Fate.SUCCEEDED, state.payload)
        elif is_absent(state):
            self.resolve(delivery, Fate.FAILED, state.payload if isinstance(state, Failed) else None)
        elif delivery.fate is Fate.RUNNING:
            first = first_try(opening.occurred_at_ms, delivery.timeout_ms)
            tries, _ = await TriesLedger(self._calls, ref_of(state), first).read()
            left_ms = max(lease_end_ms(tries), tries.lands_until_ms + LEASE_MARGIN_MS) - self._calls.now_ms()
            if isinstance(state, Permit | Compensating) and tries.ending in (None, Ending.KEPT) and left_ms > 0:
                return left_ms / 1000
            if delivery.fate is Fate.RUNNING:
                delivery.end(Fate.UNKNOWN)
        return 0

    def resolve(self, delivery: Delivery, fate: Fate, payload: bytes | None) -> None:
        """Set the outcome. If this replica already reported a different one, the call becomes pending again."""
        is_news = delivery.fate not in (Fate.RUNNING, fate) and delivery.is_owed_here
        delivery.end(fate, payload or delivery.payload)
        if is_news:
            self.mark_pending(delivery)
