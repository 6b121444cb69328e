"""Read the state that an agent's processes share through the log, and append to their shared lists.

A process may have to undo a booking that another one made before it crashed. All that it needs is in the log, and the
call runtime and `epochfence undo` get it through a `CallLog`:

1. Which calls were made? `ledger` gives access to a *ledger*: a named append-only list, such as a conversation's calls.
2. Did the booking succeed? `fetch_state` asks the processor, the service that decides every call's state.
   `watch_states` also follows later changes.
3. Was it undone already? A success is final, so its undo is logged as a separate *undo call*. `fetch_with_undo` returns
   the states of both.
4. What were its arguments? `fetch_tool_call` reads the event that opened the call.

Finished calls expire, and their ids can then be used again. A call's *incarnation*, the offset of the event that opened
it, tells such calls apart.
"""

import asyncio
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple

from epochfence.calls.log_clock import LogClock
from epochfence.clients.call_state import CallHistory
from epochfence.clients.connections.interface import Connection
from epochfence.clients.ledgers import LedgerEntry, LedgerHead, Ledgers, LedgersUnavailableError
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Running,
    Unknown,
)
from epochfence.clients.planner import Planner
from epochfence.clients.planner_call import wait_for_decision
from epochfence.clients.round_trip import NoSuchCallError, build_state_query
from epochfence.errors import ClusterError, LogError
from epochfence.logger import Logger, Throttle
from epochfence.protocol.admission import MIN_ARCHIVE_AGE_MS, RETAIN_UNTIL_ARCHIVED_MS
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import OPEN_CALL_KEEP_MS, CallRef, EntryType, Ledger, UndoLeaseEntry
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS as UNDO_KEEP_MS
from epochfence.protocol.conventions.ledgers import to_label as to_label
from epochfence.protocol.conventions.relations import ROLLBACK as ROLLBACK
from epochfence.protocol.conventions.relations import TRANSACTION as TRANSACTION
from epochfence.protocol.conventions.relations import parse_undo_order, to_undo_id
from epochfence.protocol.events import ToolCall
from epochfence.system.asyncio_compat import timeout
from epochfence.wire.routing import partition_for_key

log = Logger()

OpenedState = Running | Committed | Failed | Compensating | Compensated | Escalated
"""In this order: running, succeeded, failed without an effect, being undone, undone, handed to an operator."""
CallState = OpenedState | Cancelled
"""Any state of a call in the log. `Cancelled` means cancelled before it opened."""

NO_RUNNER = "nobody"
"""The runner name of calls that run no tool and exist only to be compensated: undo calls and rollbacks."""
_LEDGER_RECHECK_DELAY_S = 10.0
_encode_json = json.JSONEncoder(separators=(",", ":")).encode


@dataclass(frozen=True, slots=True)
class LedgerRecord(Generic[EntryType]):
    """A ledger entry with its 1-based position and its append time on the log's clock."""

    number: int
    at_ms: int
    entry: EntryType


class StateWithUndo(NamedTuple):
    """`state` is None if the call is not in the log. `undo` is None unless it succeeded and has an undo call."""

    state: CallState | None
    undo: OpenedState | None = None


def parse_json_object(payload: bytes | None) -> dict[str, Any]:
    """Parse a JSON object. Return {} for anything else, since other programs can write to the log."""
    try:
        parsed = json.loads(payload or b"{}")
    except ValueError:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def to_call_ref(state: OpenedState) -> CallRef:
    return CallRef(state.call_id, state.incarnation)


def parse_call_kind(call_id: str) -> str:
    """Return the call_id's prefix, such as "step" or "key", without the "-sha256" that marks a hashed id."""
    return call_id.partition("/")[0].removesuffix("-sha256")


def is_settled(state: CallState | None) -> bool:
    """Return whether neither the tool nor its undo has work left. A missing call (None) counts as settled."""
    if isinstance(state, Committed | Failed | Compensated):
        return not state.unsettled  # set while the effect of another attempt is still being undone
    return state is None or isinstance(state, Cancelled | Kept)  # Kept: aborted, but an operator kept the effect


def has_no_effect(state: CallState | None) -> bool:
    """Return whether the log proves that the call left no effect. False for a missing call (None)."""
    return isinstance(state, Cancelled | Failed | Compensated) and is_settled(state)


def require_known(response: CallState | Unknown) -> CallState:
    if isinstance(response, Unknown):
        raise ClusterError(response.why)
    return response


class CallLog:
    """The runtime's access to the log. All I/O methods raise ClusterError if the log does not respond.

    How long finished calls last is a setting of the processor, which this class learns from ledger responses:

        retention_ms              guaranteed_retention_ms  expires_by_time  is_expiry_expected
        a duration                that duration            True             True
        RETAIN_UNTIL_ARCHIVED_MS  MIN_ARCHIVE_AGE_MS       False            False
        None (no response yet)    0                        True             True on Kafka, False on SQLite
    """

    def __init__(self, connection: Connection, source: str, answer_timeout_ms: int) -> None:
        self.connection = connection
        self.source = source
        self.answer_timeout_ms = answer_timeout_ms
        self.planner = Planner(connection, source, answer_timeout_ms=answer_timeout_ms)
        self._ledgers = Ledgers(connection, source, answer_timeout_ms=answer_timeout_ms)
        self._tool_call_cache: dict[tuple[int, int], ToolCall] = {}
        """Only the last ToolCall fetched, keyed by (partition, offset)."""
        self.malformed_entry_throttle = Throttle()

        # What is known about the processor. `await_head` updates all of it from each ledger response.
        self._no_ledgers_until_s = -math.inf
        self._log_clock = LogClock()
        self.retention_ms: int | None = None
        self.max_body_bytes: int | None = None

    @property
    def guaranteed_retention_ms(self) -> int:
        """The age below which nothing can have expired."""
        if self.retention_ms == RETAIN_UNTIL_ARCHIVED_MS:
            return MIN_ARCHIVE_AGE_MS
        return self.retention_ms or 0

    def is_within_retention(self, at_ms: int | None) -> bool:
        """Return whether everything logged at or after `at_ms` is certainly still retained."""
        return at_ms is not None and self.now_ms() - at_ms < self.guaranteed_retention_ms

    @property
    def expires_by_time(self) -> bool:
        """Whether ledgers may expire unless their retention is extended. An unknown retention counts as limited."""
        return self.retention_ms != RETAIN_UNTIL_ARCHIVED_MS and self.has_ledgers

    @property
    def is_expiry_expected(self) -> bool:
        """Like `expires_by_time`, but while the retention is unknown, assume True on Kafka and False on SQLite."""
        if self.retention_ms is None:
            return getattr(self.connection, "forgets_by_default", True)
        return self.expires_by_time

    @property
    def open_call_keep_ms(self) -> int:
        """Extra retention, beyond `retention_ms`, for a ledger that an undo may need."""
        return OPEN_CALL_KEEP_MS if self.expires_by_time else 0

    def now_ms(self) -> int:
        """Estimate the log's clock from ledger responses. The estimate lags by the fastest response's latency."""
        return self.connection.now_ms() + self._log_clock.wall_offset_ms

    # ---- calls ------------------------------------------------------------------------------------------------------

    async def fetch_state(self, call_id: str, *, with_reason: bool = False) -> CallState | None:
        """Return the state, or None if unopened or expired. `with_reason` may search the log for an abort's reason."""
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            return await self._query_state(history, call_id)

    async def read_error_detail(self, call_id: str) -> str:
        """Return the stored message of the error that aborted the call. This may require searching the log."""
        with CallHistory(self.connection, call_id, with_reason=False) as history:
            await self._query_state(history, call_id)
            return await history.read_error_detail()

    async def _query_state(self, history: CallHistory, call_id: str) -> CallState | None:
        try:
            query = build_state_query(call_id, self.source, self.connection.now_ms())
            return require_known(await history.submit(query, self.answer_timeout_ms))
        except NoSuchCallError:
            return None

    async def fetch_state_at(self, call_id: str, seq: int) -> CallState | None:
        """Return the state after decision `seq`, even for an expired call. None if that decision is missing."""
        partition = partition_for_key(call_id.encode(), self.connection.partition_count)
        try:
            async with timeout(self.answer_timeout_ms / 1000):
                logged = await self.connection.decision(partition, seq)
                if logged.decision.call_id != call_id or logged.decision.status is None:
                    return None
                with CallHistory(self.connection, call_id, with_reason=False) as history:
                    return require_known(await history.resolve_state(logged))
        except LogError:
            return None
        except TimeoutError:
            raise ClusterError(f"call {call_id!r} could not be read in time") from None

    async def fetch_tool_call(self, call_id: str, incarnation: int) -> ToolCall:
        """Return the event that opened the call."""
        partition = partition_for_key(call_id.encode(), self.connection.partition_count)
        if (partition, incarnation) in self._tool_call_cache:
            # A common hit: an undo needs the event that its rollback has just fetched.
            return self._tool_call_cache[partition, incarnation]
        try:
            async with timeout(self.answer_timeout_ms / 1000):
                call = await self.connection.tool_call(partition, incarnation)
            self._tool_call_cache = {(partition, incarnation): call}
            return call
        except TimeoutError:
            raise ClusterError(f"call {call_id!r} could not be read in time") from None

    async def watch_states(
        self, call_id: str, until_s: float = math.inf, *, with_reason: bool = False
    ) -> AsyncGenerator[CallState | None, None]:
        """Yield the current state, then the state after each new decision, until `until_s` (event loop time)."""
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            yield await self._query_state(history, call_id)
            async with aclosing(self.watch_changes(history, until_s)) as changes:
                async for state in changes:
                    yield state

    async def watch_changes(
        self, history: CallHistory, until_s: float = math.inf
    ) -> AsyncGenerator[CallState | None, None]:
        """Yield the state after each new decision, except state queries ("questions") and those without a state."""
        while logged := await (history.next() if until_s == math.inf else wait_for_decision(history, until_s)):
            if logged.decision.status is not None and not logged.decision.is_question:
                yield require_known(await history.resolve_state(logged))

    async def fetch_undo_refusal(self, state: OpenedState) -> str | None:
        """Return why the call's undo failed in a way that a retry cannot fix, or None.

        The reason is stored with the lease that a process takes to run the undo. It applies to one *epoch*, the call's
        generation counter. Once the call has moved on to a higher epoch, the refusal no longer counts.
        """
        lease = await self.ledger(ledgers.undo_leases(to_call_ref(state))).fetch_newest_entry()
        if lease is None or (lease.refused_epoch is not None and lease.refused_epoch < state.epoch):
            return None
        return lease.refusal_reason

    async def record_undo_refusal(self, call_ref: CallRef, epoch: int, reason: str) -> None:
        """Record that the undo was refused in this epoch, so retrying it is pointless."""
        leases = self.ledger(ledgers.undo_leases(call_ref))
        # Compare-and-swap: start again if another process appends between the read and the write.
        while (head := await leases.fetch_head()) is not None:
            newest = await leases.read_newest_record(head)
            lease = UndoLeaseEntry() if newest is None else newest.entry
            if lease.refused_epoch is not None and lease.refused_epoch >= epoch:
                return
            refused_lease = replace(lease, refusal_reason=reason, refused_epoch=epoch)
            response = await leases.append(refused_lease, expect=head.count, keep_ms=UNDO_KEEP_MS)
            if response is None or response.accepted or response.closed:
                return

    async def fetch_with_undo(self, state: CallState | None) -> StateWithUndo:
        """Pair a call's state with that of its undo call."""
        if not isinstance(state, Committed):
            return StateWithUndo(state)
        undo = await self.fetch_state(to_undo_id(state.call_id))
        if undo is not None and not isinstance(undo, Cancelled) and await self.is_undo_of(undo, state):
            return StateWithUndo(state, undo)
        # The undo may have expired before the success: they can be in different partitions, and a partition expires
        # calls only when it processes an event. A second query reveals such a stale success.
        is_current = await self.fetch_state(state.call_id) == state
        return StateWithUndo(state if is_current else None)

    async def is_still_in_effect(self, success: Committed) -> bool:
        """Whether a success is still in the log, and has no undo call."""
        return await self.fetch_with_undo(success) == StateWithUndo(success, undo=None)

    async def is_undo_of(self, undo: OpenedState, success: Committed) -> bool:
        """Return False if `undo` targets an older call with the same id. An undo call outlives its target."""
        try:
            target = parse_undo_order((await self.fetch_tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:
            return True
        return target is None or target.incarnation == success.incarnation

    async def may_have_effect(self, call_id: str) -> bool | None:
        """Return whether the call's effect may still exist, or None if the call is not in the log."""
        state, undo = await self.fetch_with_undo(await self.fetch_state(call_id))
        if state is None:
            return None
        return not has_no_effect(state) and not has_no_effect(undo)

    # ---- ledgers ----------------------------------------------------------------------------------------------------

    def ledger(self, ledger: Ledger[EntryType]) -> "TypedLedger[EntryType]":
        return TypedLedger(self, self._ledgers, ledger)

    @property
    def has_ledgers(self) -> bool:
        """False if the processor recently rejected a ledger request as unsupported.

        That happens during an upgrade, while the processor still behaves like a release that had no ledgers.
        """
        return asyncio.get_running_loop().time() >= self._no_ledgers_until_s

    async def send_if_supported(self, send_request: Callable[[], Awaitable[LedgerHead]]) -> LedgerHead | None:
        """Send a ledger request. If ledgers are unsupported, return None and suspend ledger requests briefly."""
        if not self.has_ledgers:
            return None
        try:
            return await self.await_head(send_request())
        except LedgersUnavailableError:
            self._no_ledgers_until_s = asyncio.get_running_loop().time() + _LEDGER_RECHECK_DELAY_S
            return None

    async def await_head(self, request: Awaitable[LedgerHead]) -> LedgerHead:
        """Await a ledger response (a *head*), and update the clock estimate and the log's limits from it."""
        clock = asyncio.get_running_loop().time
        sent_ms = int(clock() * 1000)
        head = await request
        received_ms = int(clock() * 1000)
        wall_ms = self.connection.now_ms()
        self._log_clock.update(log_ms=head.now_ms, sent_ms=sent_ms, received_ms=received_ms, wall_ms=wall_ms)
        self._no_ledgers_until_s = -math.inf
        self.retention_ms = head.retention_ms
        self.max_body_bytes = head.max_body_bytes
        return head


class TypedLedger(Generic[EntryType]):
    """One ledger, with typed entries. Stored entries that do not match the type are skipped.

    Every request returns the ledger's head: its entry count, and whether an append was accepted. To read entries, pass
    a head to a `read_` method. Without `CallLog.has_ledgers`, the head is None, which reads as an empty ledger.
    """

    __slots__ = ("_call_log", "_client", "_ledger")

    def __init__(self, call_log: CallLog, client: Ledgers, ledger: Ledger[EntryType]) -> None:
        self._call_log = call_log
        self._client = client
        self._ledger = ledger

    async def append(self, entry: EntryType, *, expect: int | None = None, keep_ms: int = 0) -> LedgerHead | None:
        """Add an entry, unless the ledger is closed or its count is not `expect`.

        The ledger is then retained for `retention_ms` plus `keep_ms`. On a log that expires by time, some get more:

        - A ledger that an undo needs gets 7 days on top, because the undo may have to wait for an agent to come back.
        - A conversation's ledger gets at least its `min_keep_ms`, 30 days, so that a rollback can still list its calls.
        """
        if self._ledger.is_needed_for_undo:
            keep_ms += self._call_log.open_call_keep_ms
        if self._ledger.min_keep_ms and self._call_log.is_expiry_expected:
            keep_ms = max(keep_ms, self._ledger.min_keep_ms)
        name = self._ledger.name
        head = await self._call_log.send_if_supported(
            lambda: self._client.append(name, _encode_json(entry.to_fields()).encode(), expect=expect, keep_ms=keep_ms)
        )
        # The response may reveal that the log expires entries after all. If so, extend the retention now.
        if keep_ms < self._ledger.min_keep_ms and self._call_log.expires_by_time:
            await self.fetch_head(keep_ms=self._ledger.min_keep_ms)
        return head

    async def fetch_head(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """Return the ledger's head. `keep_ms` extends the retention of an existing ledger."""
        return await self._call_log.send_if_supported(lambda: self._client.head(self._ledger.name, keep_ms=keep_ms))

    async def require_head(self, feature: str) -> LedgerHead:
        """Return the ledger's head, or raise LedgersUnavailableError naming the `feature` that needs it."""
        try:
            return await self._call_log.await_head(self._client.head(self._ledger.name))
        except LedgersUnavailableError as error:
            raise LedgersUnavailableError(f"{feature} cannot be used: {error}") from None

    async def close(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """Make the ledger reject all further appends."""
        return await self._call_log.send_if_supported(lambda: self._client.close(self._ledger.name, keep_ms=keep_ms))

    async def is_closed(self) -> bool:
        head = await self.fetch_head()
        return head is not None and head.closed

    async def read_records(self, head: LedgerHead | None, after: int = 0) -> list[LedgerRecord[EntryType]]:
        """Return the records after position `after` and up to `head`, oldest first."""
        if head is None:
            return []
        parsed = map(self._parse, await self._client.entries(head, after))
        return [record for record in parsed if record is not None]

    async def read_append_times_ms(self, head: LedgerHead, after: int) -> list[int]:
        """Return when each entry after position `after` was appended, including entries of unknown types."""
        return [raw.at_ms for raw in await self._client.entries(head, after)]

    async def iter_newest_first(self, head: LedgerHead | None) -> AsyncIterator[LedgerRecord[EntryType]]:
        if head is None:
            return
        async for raw in self._client.newest_first(head):
            if (record := self._parse(raw)) is not None:
                yield record

    async def read_newest_record(self, head: LedgerHead | None) -> LedgerRecord[EntryType] | None:
        records = [] if head is None else await self.read_records(head, head.count - 1)
        return records[0] if records else None

    async def fetch_newest_entry(self) -> EntryType | None:
        newest = await self.read_newest_record(await self.fetch_head())
        return None if newest is None else newest.entry

    def _parse(self, raw: LedgerEntry) -> LedgerRecord[EntryType] | None:
        fields = parse_json_object(raw.body)
        if (entry := self._ledger.parse(fields)) is not None:
            return LedgerRecord(raw.number, raw.at_ms, entry)
        is_malformed = not fields or self._ledger.has_invalid_value(fields)
        if is_malformed and self._call_log.malformed_entry_throttle.allow():
            advice = "Check whether another program appends to this ledger"
            kind = self._ledger.name.partition("/")[0]  # the rest may derive from a tool's arguments
            log.warning("skipped a malformed ledger entry", kind=kind, entry=raw.number, advice=advice)
        return None
