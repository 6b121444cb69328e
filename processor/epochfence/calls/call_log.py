"""The log as the core asks it: the state of a call, its ToolCall, and ledgers with entries in JSON.

`epochfence.protocol.conventions.ledgers` has the names of the ledgers and the types of their entries.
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
"""The state of a call that the log knows."""

NOBODY = "nobody"
"""The runner of a call that is opened only to be undone: the undo of a succeeded call, and a rollback."""
_ASK_FOR_LEDGERS_AGAIN_S = 10.0
_as_json = json.JSONEncoder(separators=(",", ":")).encode


class JsonEntry(NamedTuple):
    """An entry of a ledger as a JSON object."""

    number: int
    at_ms: int
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Numbered(Generic[EntryType]):
    """An entry of a ledger, with its number from 1 and the log's time of its append."""

    number: int
    at_ms: int
    entry: EntryType


def read(payload: bytes | None) -> dict[str, Any]:
    """Read a JSON object from the log. Returns an empty one if another program has written something else."""
    try:
        parsed = json.loads(payload or b"{}")
    except ValueError:
        return {}
    if isinstance(parsed, dict):
        return parsed
    return {}


def ref_of(state: Opened) -> CallRef:
    """The call_id and the incarnation of a state."""
    return CallRef(state.call_id, state.incarnation)


def kind_of(call_id: str) -> str:
    """The first word of a call_id, such as "step" or "key". A long id that ends in a hash has the same word."""
    return call_id.partition("/")[0].removesuffix("-sha256")


def is_over(state: Standing | None) -> bool:
    """Whether neither the call's tool nor its undo has work left."""
    if isinstance(state, Committed | Failed | Compensated):
        return not state.unsettled
    return state is None or isinstance(state, Cancelled | Kept)


def is_absent(state: Standing | None) -> bool:
    """Whether the log knows that the call has no effect."""
    return isinstance(state, Cancelled | Failed | Compensated) and is_over(state)


def known(answer: Standing | Unknown) -> Standing:
    """The state of a call. Raises ClusterError if the log did not answer."""
    if isinstance(answer, Unknown):
        raise ClusterError(answer.why)
    return answer


class CallLog:
    """The log as the core asks it. Every method raises ClusterError if the log does not answer.

    The methods for ledgers return None while the processor is held at rules without ledgers.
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
        """The same for the event loop's clock, which has no steps."""
        self._read_last: tuple[int, int, ToolCall] | None = None
        """The partition, the offset and the event of the ToolCall that was read last."""
        self.retention_ms: int | None = None
        """The processor's setting. None until a ledger has answered."""
        self.max_body_bytes: int | None = None

    @property
    def surely_remembered_ms(self) -> int:
        """The age in ms below which the log has certainly forgotten nothing. 0 until a ledger has answered."""
        if self.retention_ms == UNTIL_ARCHIVED_MS:
            return ARCHIVED_AFTER_MS
        return self.retention_ms or 0

    def is_surely_remembered(self, at_ms: int | None) -> bool:
        """Whether the log cannot have forgotten anything that has happened at this time or later."""
        return at_ms is not None and self.now_ms() - at_ms < self.surely_remembered_ms

    @property
    def forgets_by_time(self) -> bool:
        """False if the log is known to remember each call until an archive takes it, or has no ledgers to note one."""
        return self.retention_ms != UNTIL_ARCHIVED_MS and self.has_ledgers

    @property
    def is_expected_to_forget(self) -> bool:
        """As `forgets_by_time`. Until a ledger has answered, it goes by the default of this kind of log."""
        if self.retention_ms is None:
            return getattr(self.connection, "forgets_by_default", True)
        return self.forgets_by_time

    @property
    def keep_for_open_work_ms(self) -> int:
        """The time beyond `retention_ms` for which a ledger must be kept if an undo may need it."""
        if not self.forgets_by_time:
            return 0
        return KEEP_WHILE_OPEN_MS

    def now_ms(self) -> int:
        """The log's clock, from the answers of ledgers. It errs towards the past, by the quickest answer's delay."""
        return self.connection.now_ms() + self._ahead_ms

    # ---- calls ------------------------------------------------------------------------------------------------------

    async def state(self, call_id: str, *, with_reason: bool = False) -> Standing | None:
        """The state of a call. None if it was never opened, or is forgotten.

        `with_reason` also finds out why a call was given up, which may cost a search in the log.
        """
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            return await self._asked(history, call_id)

    async def read_error_detail(self, call_id: str) -> str:
        """The stored message of the error with which a call was given up. It may cost a search in the log."""
        with CallHistory(self.connection, call_id, with_reason=False) as history:
            await self._asked(history, call_id)
            return await history.read_error_detail()

    async def _asked(self, history: CallHistory, call_id: str) -> Standing | None:
        """Send a question about a call, and return the state in its decision. None if there is no such call."""
        try:
            asked = question(call_id, self.source, self.connection.now_ms())
            return known(await history.ask(asked, self.answer_timeout_ms))
        except NoSuchCallError:
            return None

    async def state_at(self, call_id: str, seq: int) -> Standing | None:
        """The state of a call after the decision `seq`, also if it is forgotten. None if the log lacks the decision."""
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
        """The event that has opened a call."""
        partition = partition_of(call_id.encode(), self.connection.partition_count)
        if self._read_last is not None and self._read_last[:2] == (partition, incarnation):
            return self._read_last[2]  # an undo reads the call that its rollback has just read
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
        """The state of a call now, and after each decision about it, until `until_s` on the event loop's clock."""
        with CallHistory(self.connection, call_id, with_reason=with_reason) as history:
            yield await self._asked(history, call_id)
            async with aclosing(self.changes(history, until_s)) as changes:
                async for state in changes:
                    yield state

    async def changes(self, history: CallHistory, until_s: float = math.inf) -> AsyncGenerator[Standing | None, None]:
        """The state of a call after each further decision about it."""
        while committed := await (history.next() if until_s == math.inf else next_until(history, until_s)):
            if committed.decision.status is not None and not committed.decision.is_question:
                yield known(await history.standing(committed))

    async def refusal(self, state: Opened) -> str | None:
        """The reason if the call's undo was refused in the epoch of `state`. An earlier refusal may not hold now."""
        lease = await self.ledger(ledgers.undos(ref_of(state))).read_newest()
        if lease is None or (lease.refused_epoch is not None and lease.refused_epoch < state.epoch):
            return None
        return lease.refused

    async def record_refusal(self, compensated: CallRef, epoch: int, reason: str) -> None:
        """Record that the compensation was refused in this epoch, and that another try cannot help."""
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
        """The state of a call, and the state of the call that rolls back its success, or None if there is none.

        The two calls may be in different partitions, and a partition forgets old calls only when it decides something.
        So the first state may show a success whose undo is forgotten already. Therefore the success is asked for again,
        and the first value is None if it is forgotten by then.
        """
        if not isinstance(state, Committed):
            return state, None
        undo = await self.state(undo_id(state.call_id))
        if undo is not None and not isinstance(undo, Cancelled) and await self.is_undo_of(undo, state):
            return state, undo
        return (state if await self.state(state.call_id) == state else None), None

    async def is_undo_of(self, undo: Opened, success: Committed) -> bool:
        """False for the undo of an expired call with the success's id. An undo is remembered longer than its call."""
        try:
            order = order_of((await self.tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:
            return True
        return order is None or order.incarnation == success.incarnation

    async def has_effect(self, call_id: str) -> bool | None:
        """Whether an effect of the call may stand. None if the log does not know the call."""
        state, undo = await self.with_undo(await self.state(call_id))
        if state is None:
            return None
        return not is_absent(state) and not is_absent(undo)

    # ---- ledgers ----------------------------------------------------------------------------------------------------

    def ledger(self, ledger: Ledger[EntryType]) -> "TypedLedger[EntryType]":
        """A ledger of this log, whose entries are read and written as their types."""
        return TypedLedger(self, ledger)

    @property
    def has_ledgers(self) -> bool:
        """False if the processor has just refused a ledger."""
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
        """The state of the ledger. With `keep_ms`, the log keeps an existing ledger longer."""
        if not self.has_ledgers:
            return None
        return await self._answered(self._ledgers.head(name, keep_ms=keep_ms))

    async def close(self, name: str, *, keep_ms: int = 0) -> LedgerHead | None:
        """Refuse all later entries of the ledger."""
        if not self.has_ledgers:
            return None
        return await self._answered(self._ledgers.close(name, keep_ms=keep_ms))

    async def is_closed(self, name: str) -> bool:
        """Whether a ledger is known to be closed."""
        head = await self.head(name)
        return head is not None and head.closed

    async def require_head(self, name: str, option: str) -> LedgerHead:
        """The head of a ledger that `option` cannot do without. Raises LedgersUnavailableError with this name."""
        try:
            return await self._noted(self._ledgers.head(name))
        except LedgersUnavailableError as error:
            raise LedgersUnavailableError(f"{option} cannot be used: {error}") from None

    async def _answered(self, request: Awaitable[LedgerHead]) -> LedgerHead | None:
        """Await a request to a ledger. None if the processor has no ledgers; they are then left alone for a while."""
        try:
            return await self._noted(request)
        except LedgersUnavailableError:
            self._no_ledgers_until_s = asyncio.get_running_loop().time() + _ASK_FOR_LEDGERS_AGAIN_S
            return None

    async def _noted(self, request: Awaitable[LedgerHead]) -> LedgerHead:
        """Await the head of a ledger, and learn the log's clock and its limits from it.

        The log has read its clock between the request and the answer. The estimate moves only as far as that requires.
        If a late answer set it back, the next lease or deadline that this process writes would end too early.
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
        """The entries of a ledger, from the newest to the oldest."""
        if head is not None:
            async for entry in self._ledgers.newest_first(head):
                yield JsonEntry(entry.number, entry.at_ms, read(entry.body))

    async def newest(self, head: LedgerHead | None) -> JsonEntry | None:
        """The newest entry of a ledger, or None if it has none."""
        if head is None:
            return None
        entries = await self.entries(head, head.count - 1)
        if not entries:
            return None
        return entries[0]

    async def entries(self, head: LedgerHead | None, after: int = 0) -> list[JsonEntry]:
        """The entries of a ledger after the number `after`, oldest first."""
        if head is None:
            return []
        entries = await self._ledgers.entries(head, after)
        return [JsonEntry(entry.number, entry.at_ms, read(entry.body)) for entry in entries]


class TypedLedger(Generic[EntryType]):
    """One ledger of a log. A request returns None under rules without ledgers, and such a head has no entries."""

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
        if keep_ms < self._ledger.rests_ms and self._calls.forgets_by_time:  # this answer has corrected the guess
            await self.head(keep_ms=self._ledger.rests_ms)
        return head

    async def head(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """The state of the ledger. With `keep_ms`, an existing ledger is remembered that much longer."""
        return await self._calls.head(self._ledger.name, keep_ms=keep_ms)

    async def require_head(self, option: str) -> LedgerHead:
        """The state of a ledger that `option` cannot do without. Raises LedgersUnavailableError with this name."""
        return await self._calls.require_head(self._ledger.name, option)

    async def close(self, *, keep_ms: int = 0) -> LedgerHead | None:
        """Refuse all later appends."""
        return await self._calls.close(self._ledger.name, keep_ms=keep_ms)

    async def is_closed(self) -> bool:
        """Whether the ledger is known to be closed."""
        return await self._calls.is_closed(self._ledger.name)

    async def entries(self, head: LedgerHead | None, after: int = 0) -> list[Numbered[EntryType]]:
        """The entries up to `head` and after the number `after`, oldest first."""
        parsed = map(self._parsed, await self._calls.entries(head, after))
        return [numbered for numbered in parsed if numbered is not None]

    async def newest_first(self, head: LedgerHead | None) -> AsyncIterator[Numbered[EntryType]]:
        """The entries from `head` back to the oldest. They are read when they are needed."""
        async for stored in self._calls.newest_first(head):
            if (numbered := self._parsed(stored)) is not None:
                yield numbered

    async def newest(self, head: LedgerHead | None) -> Numbered[EntryType] | None:
        """The newest entry up to `head`."""
        stored = await self._calls.newest(head)
        if stored is None:
            return None
        return self._parsed(stored)

    async def read_newest(self) -> EntryType | None:
        """Ask for the head, and return the newest entry."""
        newest = await self.newest(await self.head())
        if newest is None:
            return None
        return newest.entry

    def _parsed(self, stored: JsonEntry) -> Numbered[EntryType] | None:
        """A stored entry as the ledger's own type. None if its fields do not fit that type."""
        entry = self._ledger.parse(stored.fields)
        if entry is None:
            return None
        return Numbered(stored.number, stored.at_ms, entry)
