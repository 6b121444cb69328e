"""Let a slow rollback find calls that expire before it gets to undo them.

A finished call expires after `retention_ms`, say one day. If a rollback is stuck for three days on cancelling a hotel,
the flight that it must cancel next can no longer be looked up by call_id. But the record with the flight's result is
still in the topic. So its sequence number (`seq`) is saved in time, as the call's *pointer*.

Pointers are stored in *ledgers*: named, append-only lists in the log, whose lifetime can be extended. Each *plan* has
one. A plan undoes the calls of a conversation (CONVERSATION), or those that one parent call made (NESTED_CALLS).

A log that keeps calls until they are archived (not `expires_by_time`) needs no pointers.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, is_settled, to_call_ref
from epochfence.calls.rollback.plan_types import MissingCall, RollbackScope, ScopeKind
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.typed_ledger import TypedLedger
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import NOTHING_TO_UNDO, UNDO_KEEP_MS, CallRef, RollbackIndexEntry
from epochfence.protocol.conventions.relations import parse_success_seq, to_undo_id
from epochfence.protocol.events import MAX_TIMEOUT_MS

_KEEP_UNDO_OPENED_MS = MAX_TIMEOUT_MS + ledgers.OPEN_CALL_KEEP_MS + 24 * 3600 * 1000
"""The longest transaction (30 days), plus the lifetime of the log positions it saves, plus a day for clock skew."""


def to_outcome_pointer(state: CallState) -> int | None:
    """Return the seq of the record that has the call's result, or None if it is unknown.

    An aborted call maps to NOTHING_TO_UNDO, because it expires only after it is undone or an operator closes it.
    """
    if isinstance(state, Committed | Failed):
        return state.seq or None
    return NOTHING_TO_UNDO


async def record_nested_outcome(call_log: CallLog, parent: ToolExecution, tool: str, state: CallState) -> None:
    """Save a nested call's pointer as it completes, since it may expire while its parent is still running.

    The pointer goes into the parent's ledger of nested calls. This is best effort:
    without the pointer, undoing the call after it expires needs an operator.
    """
    if call_log.info.expires_by_time:
        parent_ref = parent.lineage  # the parent's call, or its first one if it was resumed after user input
        entry = ledgers.NestedCallEntry(state.call_id, tool, parent_ref.call_id, to_outcome_pointer(state))
        with suppress(ClusterError):
            await call_log.ledger(ledgers.nested_calls(str(parent_ref))).append(entry)


class PointerStore:
    """The pointers of one plan."""

    def __init__(self, call_log: CallLog, scope: RollbackScope) -> None:
        self._call_log = call_log
        self._scope = scope
        # A plan for a single call has no id, and saves nothing.
        self._pointer_ledger = _get_pointer_ledger(call_log, scope.plan_id) if scope.plan_id else None
        self.by_call_id: dict[str, int] = {}
        self.calls_with_expired_undo: list[CallRef] = []
        # What `save` need not write again.
        self._saved_in_own_ledger: dict[str, int] = {}
        self._saved_in_other_ledgers: dict[str, int] = {}
        self._earlier_pointers: dict[str, int] | None = None  # caches `_read_earlier_pointers`

    async def load(self) -> None:
        """Load what a conversation's rollback saved before a restart. Other plans do so only when a call is missing."""
        is_conversation = self._scope.kind is ScopeKind.CONVERSATION
        if is_conversation and self._pointer_ledger is not None and self._call_log.info.expires_by_time:
            self._saved_in_own_ledger.update(await _read_pointers(self._pointer_ledger))
            self.by_call_id.update(self._saved_in_own_ledger)

    def add(self, call_id: str, pointer: int) -> None:
        """Add a pointer that was found in another ledger, such as a parent's list of nested calls."""
        self.by_call_id[call_id] = pointer
        if self._scope.kind is ScopeKind.NESTED_CALLS:  # it reads that ledger again after a restart, so needs no copy
            self._saved_in_other_ledgers[call_id] = pointer

    async def save(self) -> None:
        """Append the unsaved pointers to the plan's ledger, and extend its lifetime."""
        stored = self._saved_in_other_ledgers | self._saved_in_own_ledger
        unsaved = {call_id: pointer for call_id, pointer in self.by_call_id.items() if stored.get(call_id) != pointer}
        if self._pointer_ledger is None or not (unsaved or self._saved_in_own_ledger):
            return
        head = await self._pointer_ledger.fetch_head(keep_ms=UNDO_KEEP_MS)
        if head is None:  # during an upgrade, the log may not support ledgers yet
            return
        for chunk in _split_by_size(unsaved, head.max_body_bytes // 2):
            await self._pointer_ledger.append(RollbackIndexEntry(chunk), keep_ms=UNDO_KEEP_MS)
            self._saved_in_own_ledger.update(chunk)

    async def record_aborted(self, call_id: str, parent_ledger_id: str | None) -> None:
        """Store NOTHING_TO_UNDO for a call that the plan aborted, for both this plan and the parent's undo."""
        if not self._call_log.info.expires_by_time or self.by_call_id.get(call_id) == NOTHING_TO_UNDO:
            return
        entry = RollbackIndexEntry({call_id: NOTHING_TO_UNDO})
        # The plan that undoes a parent's nested calls uses the parent's ledger id as its own id.
        for plan_id in sorted(filter(None, {self._scope.plan_id, parent_ledger_id})):
            await _get_pointer_ledger(self._call_log, plan_id).append(entry, keep_ms=UNDO_KEEP_MS)
        self.by_call_id.update(entry.result_seqs)
        self._saved_in_own_ledger.update(entry.result_seqs)

    async def fetch_state(self, call_id: str) -> CallState | MissingCall | None:
        """Fetch a call's state, even if it has expired. Return None if there is neither a state nor a pointer.

        NO_EFFECT means that nothing is left to undo. EXPIRED means that the call can no longer be undone from here.
        """
        state = await self._call_log.fetch_state(call_id)
        if state is None and call_id not in self.by_call_id and self._call_log.info.expires_by_time:
            await self._adopt_pointer(call_id)
        pointer = self.by_call_id.get(call_id)
        if pointer is None:
            return state
        if pointer == NOTHING_TO_UNDO:
            return state or MissingCall.NO_EFFECT
        return await self._follow_pointer(call_id, pointer, state)

    async def _follow_pointer(self, call_id: str, pointer: int, current: CallState | None) -> CallState | MissingCall:
        """Reconcile the pointer with `current`, the state that the log has for this call_id now.

        A `Cancelled` state counts as no call: it only blocks an id under which no call was open.
        """
        if isinstance(current, Committed | Failed) and current.seq == pointer:  # no need to read the record
            return await self._exclude_if_undone(current)
        saved = await self._call_log.fetch_state_at(call_id, pointer)
        if saved is None or isinstance(saved, Cancelled):  # e.g. topic retention has deleted the record too
            return MissingCall.EXPIRED
        if current is None or isinstance(current, Cancelled):  # the call has expired, and the pointer recovers it
            return await self._exclude_if_undone(saved)
        # An undo's id is derived from the call_id, so a call cannot be undone once a newer one has reused its id.
        is_id_reused = current.incarnation != saved.incarnation
        return MissingCall.EXPIRED if is_id_reused else current

    async def _exclude_if_undone(self, state: CallState) -> CallState | MissingCall:
        """Return NO_EFFECT for a success that was undone so long ago that its undo has expired, otherwise `state`."""
        if isinstance(state, Committed) and await _has_expired_undo(self._call_log, to_call_ref(state)):
            self.calls_with_expired_undo.append(to_call_ref(state))
            return MissingCall.NO_EFFECT
        return state

    async def _adopt_pointer(self, call_id: str) -> None:
        """Copy an expired call's pointer from an unfinished plan or undo, so that a stuck rollback can be retried."""
        if self._earlier_pointers is None:
            self._earlier_pointers = await self._read_earlier_pointers()
        pointer = self._earlier_pointers.get(call_id)
        if pointer is None:
            pointer = await self._read_pointer_from_undo(call_id)
        if pointer is not None:
            self.by_call_id[call_id] = pointer

    async def _read_earlier_pointers(self) -> dict[str, int]:
        """Read the pointers of this plan from before a restart, or of the conversation's unfinished rollbacks."""
        if self._pointer_ledger is not None and self._scope.kind is ScopeKind.NESTED_CALLS:
            return await _read_pointers(self._pointer_ledger)
        pointers: dict[str, int] = {}
        for rollback in self._scope.earlier_rollbacks:
            if not is_settled(await self._call_log.fetch_state(rollback)):  # it still has work left
                pointers |= await _read_pointers(_get_pointer_ledger(self._call_log, rollback))
        return pointers

    async def _read_pointer_from_undo(self, call_id: str) -> int | None:
        """Read the pointer from the labels of the call's unfinished undo, if it has one."""
        undo = await self._call_log.fetch_state(to_undo_id(call_id))
        if not isinstance(undo, Compensating | Escalated) or is_settled(undo):
            return None
        try:
            return parse_success_seq((await self._call_log.fetch_tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:  # topic retention has deleted the event
            return None


def _get_pointer_ledger(call_log: CallLog, plan_id: str) -> TypedLedger[RollbackIndexEntry]:
    return call_log.ledger(ledgers.rollback_index(plan_id))


async def _read_pointers(ledger: TypedLedger[RollbackIndexEntry]) -> dict[str, int]:
    pointers: dict[str, int] = {}
    for record in await ledger.read_records(await ledger.fetch_head()):
        pointers.update(record.entry.result_seqs)
    return pointers


def _split_by_size(pointers: Mapping[str, int], max_bytes: int) -> Iterator[dict[str, int]]:
    """Split the pointers into chunks of about `max_bytes` of JSON, so that each fits into a ledger entry."""
    chunk: dict[str, int] = {}
    size = 0
    for call_id, pointer in pointers.items():
        chunk[call_id] = pointer
        size += len(json.dumps([call_id, pointer]))
        if size >= max_bytes:
            yield chunk
            chunk = {}
            size = 0
    if chunk:
        yield chunk


async def mark_undo_opened(call_log: CallLog, success: CallRef) -> None:
    """Set a marker (an empty, closed ledger) that keeps a success from being undone twice.

    Its undo call expires like any call, after which a slow rollback could still find the success by its pointer.
    """
    if call_log.info.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


async def has_undo_call(call_log: CallLog, call_id: str) -> bool:
    return await call_log.fetch_state(to_undo_id(call_id)) is not None


async def _has_expired_undo(call_log: CallLog, success: CallRef) -> bool:
    """Whether the call has a marker but no undo call. That undo is complete, since only finished calls expire."""
    if await has_undo_call(call_log, success.call_id):
        return False
    if not await call_log.ledger(ledgers.undo_opened(success)).is_closed():
        return False
    # Check again: the undo call may have been opened between the two queries.
    return not await has_undo_call(call_log, success.call_id)
