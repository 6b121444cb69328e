"""Query the log for call states, ToolCall events and ledgers.

A ledger is a named append-only list in the log, through which replicas share state. Every ledger request returns its
*head*: the entry count, the log's clock, and whether an append was accepted. `protocol.conventions.ledgers` defines the
ledger names and entry types.

The state types come from `clients.outcomes`; `Permit` means that the call is still open. A successful call is rolled
back by a separate *undo call*, whose id is `undo_id(call_id)`.
"""

import asyncio
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple

from epochfence.clients.call_state import CallHistory
from epochfence.clients.connections.interface import Connection
from epochfence.clients.ledgers import LedgerHead, Ledgers, LedgersUnavailableError
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    Unknown,
)
from epochfence.clients.planner import Planner
from epochfence.clients.planner_call import next_until
from epochfence.clients.round_trip import NoSuchCallError, question
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.admission import ARCHIVED_AFTER_MS, UNTIL_ARCHIVED_MS
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import KEEP_WHILE_OPEN_MS, CallRef, EntryType, Ledger, UndoLeaseEntry
from epochfence.protocol.conventions.ledgers import KEEP_WHILE_UNDONE_MS as KEEP_WHILE_UNDONE_MS
from epochfence.protocol.conventions.ledgers import as_label as as_label
from epochfence.protocol.conventions.relations import ROLLBACK as ROLLBACK
from epochfence.protocol.conventions.relations import TRANSACTION as TRANSACTION
from epochfence.protocol.conventions.relations import order_of, undo_id
from epochfence.protocol.events import ToolCall
from epochfence.system.asyncio_compat import timeout
from epochfence.wire.routing import partition_of

Opened = Permit | Committed | Failed | Compensating | Compensated | Escalated
Standing = Opened | Cancelled
"""Any state of a call in the log. `Cancelled` means cancelled before it opened."""

NOBODY = "nobody"
"""The runner name of calls that run no tool and exist only to be compensated: undo calls and rollbacks."""
_ASK_FOR_LEDGERS_AGAIN_S = 10.0
_as_json = json.JSONEncoder(separators=(",", ":")).encode


class JsonEntry(NamedTuple):
    """An untyped `LedgerRecord`."""

    number: int
    at_ms: int
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Numbered(Generic[EntryType]):
    """A ledger entry with its 1-based position and its append time on the log's clock."""

    number: int
    at_ms: int
    entry: EntryType


def read(payload: bytes | None) -> dict[str, Any]:
    """Parse a JSON object. Return {} for anything else, since other programs can write to the log."""
    try:
        parsed = json.loads(payload or b"{}")
    except ValueError:
        return {}
    if isinstance(parsed, dict):
        return parsed
    return {}


def ref_of(state: Opened) -> CallRef:
    return CallRef(state.call_id, state.incarnation)


def kind_of(call_id: str) -> str:
    """Return the call_id's prefix, such as "step" or "key", without the "-sha256" that marks a hashed id."""
    return call_id.partition("/")[0].removesuffix("-sha256")


def is_over(state: Standing | None) -> bool:
    """Return whether neither the tool nor its undo has work left. A missing call (None) counts as settled."""
    if isinstance(state, Committed | Failed | Compensated):
        return not state.unsettled
    return state is None or isinstance(state, Cancelled | Kept)


def is_absent(state: Standing | None) -> bool:
    """Return whether the log proves that the call left no effect. False for a missing call (None)."""
    return isinstance(state, Cancelled | Failed | Compensated) and is_over(state)


def known(answer: Standing | Unknown) -> Standing:
    """Return the state, or raise ClusterError if the log did not respond in time."""
    if isinstance(answer, Unknown):
        raise ClusterError(answer.why)
    return answer


class CallLog:
    """The runtime's access to the log. All I/O methods raise ClusterError if the log does not respond.

    Ledger methods return None while the processor is pinned to a rules version without ledgers.
    """

    def __init__(self, connection: Connection, source: str, answer_timeout_ms: int) -> None:
        self.connection = connection
        self.source = source
        self.answer_timeout_ms = answer_timeout_ms
        self.planner = Planner(connection, source, answer_timeout_ms=answer_timeout_ms)
        self._ledgers = Ledgers(connection, source, answer_timeout_ms=answer_timeout_ms)
        self._no_ledgers_until_s = -math.inf
        self._ahead_ms = 0
        """How far the log's clock is ahead of this machine's."""
        self._ahead_of_loop_ms = -math.inf
        """The same offset from the event loop's monotonic clock."""
        self._read_last: tuple[int, int, ToolCall] | None = None
        """(partition, incarnation, event) of the last ToolCall fetched."""
        self.retention_ms: int | None = None
        """The processor's setting. None until the first ledger response."""
        self.max_body_bytes: int | None = None

    @property
    def surely_remembered_ms(self) -> int:
        """The age below which nothing can have expired. 0 until the first ledger response."""
        if self.retention_ms == UNTIL_ARCHIVED_MS:
            return ARCHIVED_AFTER_MS
        return self.retention_ms or 0

    def is_surely_remembered(self, at_ms: int | None) -> bool:
        """Return whether everything logged at or after `at_ms` is certainly still retained."""
        return at_ms is not None and self.now_ms() - at_ms < self.surely_remembered_ms

    @property
    def forgets_by_time(self) -> bool:
        """False if the log is known to retain calls until they are archived, or does not support ledgers."""
        return self.retention_ms != UNTIL_ARCHIVED_MS and self.has_ledgers

    @property
    def is_expected_to_forget(self) -> bool:
        """Like `expires_by_time`, but uses the connection's default until the retention is known."""
        if self.retention_ms is None:
            return getattr(self.connection, "forgets_by_default", True)
        return self.forgets_by_time

    @property
    def keep_for_open_work_ms(self) -> int:
        """Extra retention, beyond `retention_ms`, for a ledger that an undo may need."""
        if not self.forgets_by_time:
            return 0
        return KEEP_WHILE_OPEN_MS

    def now_ms(self) -> int:
        """Estimate the log's clock from ledger responses. The estimate lags by the fastest response's latency."""
        return self.connection.now_ms() + self._ahead_ms

    # ---- calls ------------------------------------------------------------------------------------------------------

    async def state(self, call_id: str, *, with_reason: bool = False) -> Standing | None:
        """Return the call's state, or None if it was never opened or has expired.

        `with_reason` also fetches the reason for an abort, which may require searching the log.
        """
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            return await self._asked(history, call_id)

    async def read_error_detail(self, call_id: str) -> str:
        """Return the stored message of the error that aborted the call. This may require searching the log."""
        with CallHistory(self.connection, call_id, with_reason=False) as history:
            await self._asked(history, call_id)
            return await history.read_error_detail()

    async def _asked(self, history: CallHistory, call_id: str) -> Standing | None:
        try:
            asked = question(call_id, self.source, self.connection.now_ms())
            return known(await history.ask(asked, self.answer_timeout_ms))
        except NoSuchCallError:
            return None

    async def state_at(self, call_id: str, seq: int) -> Standing | None:
        """Return the state after decision `seq`, even for an expired call. None if that decision is missing."""
        partition = partition_of(call_id.encode(), self.connection.partition_count)
        try:
            async with timeout(self.answer_timeout_ms / 1000):
                committed = await self.connection.decision(partition, seq)
                if committed.decision.call_id != call_id or committed.decision.status is None:
                    return None
                with CallHistory(self.connection, call_id, with_reason=False) as history:
                    return known(await history.standing(committed))
        except LogError:
            return None
        except TimeoutError:
            raise ClusterError(f"call {call_id!r} could not be read in time") from None

    async def tool_call(self, call_id: str, incarnation: int) -> ToolCall:
        """Return the event that opened the call. The incarnation is that event's offset."""
        partition = partition_of(call_id.encode(), self.connection.partition_count)
        if self._read_last is not None and self._read_last[:2] == (partition, incarnation):
            # A common hit: an undo needs the event that its rollback has just fetched.
            return self._read_last[2]
        try:
            async with timeout(self.answer_timeout_ms / 1000):
                call = await self.connection.tool_call(partition, incarnation)
            self._read_last = partition, incarnation, call
            return call
        except TimeoutError:
            raise ClusterError(f"call {call_id!r} could not be read in time") from None

    async def states(
        self, call_id: str, until_s: float = math.inf, *, with_reason: bool = False
    ) -> AsyncGenerator[Standing | None, None]:
        """Yield the current state, then the state after each new decision, until `until_s` (event loop time)."""
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            yield await self._asked(history, call_id)
            async with aclosing(self.changes(history, until_s)) as changes:
                async for state in changes:
                    yield state

    async def changes(self, history: CallHistory, until_s: float = math.inf) -> AsyncGenerator[Standing | None, None]:
        """Yield the state after each new decision, skipping responses to state queries."""
        while committed := await (history.next() if until_s == math.inf else next_until(history, until_s)):
            if committed.decision.status is not None and not committed.decision.is_question:
                yield known(await history.standing(committed))

    async def refusal(self, state: Opened) -> str | None:
        """Return why the call's undo was refused, or None. Refusals from earlier epochs no longer apply."""
        lease = await self.ledger(ledgers.undos(ref_of(state))).read_newest()
        if lease is None or (lease.refused_epoch is not None and lease.refused_epoch < state.epoch):
            return None
        return lease.refused

    async def record_refusal(self, compensated: CallRef, epoch: int, reason: str) -> None:
        """Record that the undo was refused in this epoch, so retrying it is pointless."""
        leases = self.ledger(ledgers.undos(compensated))
        while (head := await leases.head()) is not None:
            newest = await leases.newest(head)
            lease = UndoLeaseEntry() if newest is None else newest.entry
            if lease.refused_epoch is not None and lease.refused_epoch >= epoch:
                return
            refused = replace(lease, refused=reason, refused_epoch=epoch)
            entered = await leases.append(refused, expect=head.count, keep_ms=KEEP_WHILE_UNDONE_MS)
            if entered is None or entered.accepted or entered.closed:
                return

    async def with_undo(self, state: Standing | None) -> tuple[Standing | None, Opened | None]:
        """Return (state, undo state). The undo state is None unless the call succeeded and has an undo call.

        The two calls may be in different partitions, and a partition expires old calls only when it processes an event.
        So `state` may be a stale success whose undo has already expired. If no undo is found, the call is therefore
        queried again, and the result is (None, None) if it has expired too.
        """
        if not isinstance(state, Committed):
            return state, None
        undo = await self.state(undo_id(state.call_id))
        if undo is not None and not isinstance(undo, Cancelled) and await self.is_undo_of(undo, state):
            return state, undo
        return (state if await self.state(state.call_id) == state else None), None

    async def is_undo_of(self, undo: Opened, success: Committed) -> bool:
        """Return False if `undo` targets an older call with the same id. An undo call outlives its target."""
        try:
            order = order_of((await self.tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:
            return True
        return order is None or order.incarnation == success.incarnation

    async def has_effect(self, call_id: str) -> bool | None:
        """Return whether the call's effect may still exist, or None if the call is not in the log."""
        state, undo = await self.with_undo(await self.state(call_id))
        if state is None:
            return None
        return not is_absent(state) and not is_absent(undo)

    # ---- ledgers ----------------------------------------------------------------------------------------------------

    def ledger(self, ledger: Ledger[EntryType]) -> "TypedLedger[EntryType]":
        return TypedLedger(self, ledger)

    @property
    def has_ledgers(self) -> bool:
        """False if the processor recently rejected a ledger request as unsupported."""
        return asyncio.get_running_loop().time() >= self._no_ledgers_until_s

    async def append(
        self, name: str, fields: Mapping[str, Any], *, expect: int | None = None, keep_ms: int = 0
    ) -> LedgerHead | None:
        """Add an entry, unless the ledger is closed or its count is not `expect`."""
        if not self.has_ledgers:
            return None
        body = _as_json(fields).encode()
        return await self._answered(self._ledgers.append(name, body, expect=expect, keep_ms=keep_ms))

    async def head(self, name: str, *, keep_ms: int = 0) -> LedgerHead | None:
        """Return the ledger's head. `keep_ms` extends the retention of an existing ledger."""
        if not self.has_ledgers:
            return None
        return await self._answered(self._ledgers.head(name, keep_ms=keep_ms))

    async def close(self, name: str, *, keep_ms: int = 0) -> LedgerHead | None:
        """Make the ledger reject all further appends."""
        if not self.has_ledgers:
            return None
        return await self._answered(self._ledgers.close(name, keep_ms=keep_ms))

    async def is_closed(self, name: str) -> bool:
        head = await self.head(name)
        return head is not None and head.closed

    async def require_head(self, name: str, option: str) -> LedgerHead:
        """Return the ledger's head, or raise LedgersUnavailableError naming the `feature` that needs it."""
        try:
            return await self._noted(self._ledgers.head(name))
        except LedgersUnavailableError as error:
            raise LedgersUnavailableError(f"{option} cannot be used: {error}") from None

    async def _answered(self, request: Awaitable[LedgerHead]) -> LedgerHead | None:
        """Await a ledger response. If ledgers are unsupported, return None and suspend ledger requests briefly."""
        try:
            return await self._noted(request)
        except LedgersUnavailableError:
            self._no_ledgers_until_s = asyncio.get_running_loop().time() + _ASK_FOR_LEDGERS_AGAIN_S
            return None

    async def _noted(self, request: Awaitable[LedgerHead]) -> LedgerHead:
        """Await a ledger response, and update the clock estimate and the log's limits from it.

        The log read its clock between `sent_ms` and `received_ms`, which bounds the offset on both sides. The previous
        estimate is only clamped to those bounds: if a slow response could set it back, the next lease or deadline
        written by this process would expire too early.
        """
        clock = asyncio.get_running_loop().time
        asked_ms = int(clock() * 1000)
        head = await request
        answered_ms = int(clock() * 1000)
        self._ahead_of_loop_ms = min(max(self._ahead_of_loop_ms, head.now_ms - answered_ms), head.now_ms - asked_ms)
        self._ahead_ms = answered_ms + int(self._ahead_of_loop_ms) - self.connection.now_ms()
        self._no_ledgers_until_s = -math.inf
        self.retention_ms = head.retention_ms
        self.max_body_bytes = head.max_body_bytes
        return head

    async def newest_first(self, head: LedgerHead | None) -> AsyncIterator[JsonEntry]:
        if head is not None:
            async for entry in self._ledgers.newest_first(head):
                yield JsonEntry(entry.number, entry.at_ms, read(entry.body))

    async def newest(self, head: LedgerHead | None) -> JsonEntry | None:
        if head is None:
            return None
        entries = await self.entries(head, head.count - 1)
        if not entries:
            return None
        return entries[0]

    async def entries(self, head: LedgerHead | None, after: int = 0) -> list[JsonEntry]:
        """Return the records after position `after`, oldest first."""
        if head is None:
            return []
        entries = await self._ledgers.entries(head, after)
        return [JsonEntry(entry.number, entry.at_ms, read(entry.body)) for entry in entries]


class TypedLedger(Generic[EntryType]):
    """One ledger, with typed entries. Stored entries that do not match the type are skipped.

    If ledgers are unsupported, requests return None, and a head of None reads as an empty ledger.
    """

    __slots__ = ("_calls", "_ledger")

    def __init__(self, calls: CallLog, ledger: Ledger[EntryType]) -> None:
        self._calls = calls
        self._ledger = ledger

    async def append(self, entry: EntryType, *, expect: int | None = None, keep_ms: int = 0) -> LedgerHead | None:
        """Add an entry. It is not accepted if the ledger is closed, or if its count is not `expect`."""
        if self._ledger.serves_open_work:
            keep_ms += self._calls.keep_for_open_work_ms
        if self._ledger.rests_ms and self._calls.is_expected_to_forget:
            keep_ms = max(keep_ms, self._ledger.rests_ms)
        head = await self._calls.append(self._ledger.name, entry.to_fields(), expect=expect, keep_ms=keep_ms)
        # The response may reveal that the log expires entries after all. If so, extend the retention now.
        if keep_ms < self._ledger.rests_ms and self._calls.forgets_by_time:
            await self.head(keep_ms=self._ledger.rests_ms)
        return head

    async def head(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """Return the ledger's head. `keep_ms` extends the retention of an existing ledger."""
        return await self._calls.head(self._ledger.name, keep_ms=keep_ms)

    async def require_head(self, option: str) -> LedgerHead:
        """Return the ledger's head, or raise LedgersUnavailableError naming the `feature` that needs it."""
        return await self._calls.require_head(self._ledger.name, option)

    async def close(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """Make the ledger reject all further appends."""
        return await self._calls.close(self._ledger.name, keep_ms=keep_ms)

    async def is_closed(self) -> bool:
        return await self._calls.is_closed(self._ledger.name)

    async def entries(self, head: LedgerHead | None, after: int = 0) -> list[Numbered[EntryType]]:
        """Return the records after position `after` and up to `head`, oldest first."""
        parsed = map(self._parsed, await self._calls.entries(head, after))
        return [numbered for numbered in parsed if numbered is not None]

    async def newest_first(self, head: LedgerHead | None) -> AsyncIterator[Numbered[EntryType]]:
        """Lazily yield the records from `head` back to the oldest."""
        async for stored in self._calls.newest_first(head):
            if (numbered := self._parsed(stored)) is not None:
                yield numbered

    async def newest(self, head: LedgerHead | None) -> Numbered[EntryType] | None:
        stored = await self._calls.newest(head)
        if stored is None:
            return None
        return self._parsed(stored)

    async def read_newest(self) -> EntryType | None:
        newest = await self.newest(await self.head())
        if newest is None:
            return None
        return newest.entry

    def _parsed(self, stored: JsonEntry) -> Numbered[EntryType] | None:
        entry = self._ledger.parse(stored.fields)
        if entry is None:
            return None
        return Numbered(stored.number, stored.at_ms, entry)
