"""Lets a slow rollback find calls that expire before it gets to undo them.

The processor forgets a finished call after `retention_ms`, say one day. If a rollback is stuck for three days on
cancelling a hotel, the flight that it must cancel next has expired by then. The decision with the flight's result is
still in the topic, but can no longer be found by call_id.

So that decision's sequence number is saved in time, as the call's *pointer*. Pointers are stored in *ledgers*: named,
append-only lists in the log, whose lifetime, unlike a call's, can be extended.

A *plan* is the list of calls to undo, for a rollback or for an aborted parent call such as a transaction. Each has a
`PlanRetention`:

1. `PlanLoader` calls `load` for the pointers that were saved before a restart.
2. It reads each call with `fetch_state`, which follows the pointer if the call has expired.
3. Before the first undo, the plan's executor calls `renew`, which saves the pointers and extends the ledgers.
4. `renew_periodically` repeats that until the plan is finished.

| what | written by | lifetime beyond `retention_ms` |
|---|---|---|
| a finished call, or a finished undo | the processor | none |
| a parent's pointers to its nested calls | `record_nested_outcome` | 7 days |
| a plan's pointers, and the ledgers that it needs | `renew` | 30 days from the last renewal |
| the marker that prevents a second undo | `mark_undo_opened` | 38 days |

A log that retains calls until they are archived (not `expires_by_time`) needs none of this, because archiving stops at
unfinished work.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, is_settled, to_call_ref
from epochfence.calls.rollback.plan_types import LoadedCall, MissingCall, PlanInputs, RollbackScope, ScopeKind
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.typed_ledger import TypedLedger
from epochfence.clients.cluster_retries import retry
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.ledgers import NOTHING_TO_UNDO, UNDO_KEEP_MS, CallRef, RollbackIndexEntry
from epochfence.protocol.conventions.relations import CLAIMS_LABEL, parse_success_seq, to_undo_id
from epochfence.protocol.events import MAX_TIMEOUT_MS

_KEEP_UNDO_OPENED_MS = MAX_TIMEOUT_MS + ledgers.OPEN_CALL_KEEP_MS + 24 * 3600 * 1000
"""The longest transaction (30 days), plus the lifetime of its pointers, plus a day for clock skew."""
_BATCH_SIZE = 64

Item = TypeVar("Item")


async def run_in_batches(items: Iterable[Item], action: Callable[[Item], Awaitable[object]]) -> None:
    """Run `action` on the items in concurrent batches. An error is raised only after its whole batch has finished."""
    all_items = list(items)
    for start in range(0, len(all_items), _BATCH_SIZE):
        results = await asyncio.gather(*map(action, all_items[start : start + _BATCH_SIZE]), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result


def to_outcome_pointer(state: CallState) -> int | None:
    """Return the seq of the decision that has the call's result, or None if it is unknown.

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
        entry = ledgers.NestedCallEntry(state.call_id, tool, parent.lineage.call_id, to_outcome_pointer(state))
        with suppress(ClusterError):
            await call_log.ledger(ledgers.nested_calls(str(parent.lineage))).append(entry)


async def mark_undo_opened(call_log: CallLog, success: CallRef) -> None:
    """Leave a marker, in the form of a closed, empty ledger, that the undo of a successful call has begun.

    That undo is logged as a separate *undo call*, which expires too. A pointer still leads to the original success
    after that, so without the marker the call would be undone again.
    """
    if call_log.info.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


class PlanRetention:
    def __init__(self, call_log: CallLog, scope: RollbackScope) -> None:
        self._call_log = call_log
        self._scope = scope
        plan_id = scope.plan_id  # empty if the plan undoes a single call
        self._pointer_ledger = call_log.ledger(ledgers.rollback_index(plan_id)) if plan_id else None

        self.pointers: dict[str, int] = {}
        """All pointers that the plan uses, by call_id. `renew` saves those that are in neither of the next two."""
        self._saved_in_own_ledger: dict[str, int] = {}
        self._saved_in_other_ledgers: dict[str, int] = {}
        self._earlier_pointers: dict[str, int] | None = None

        self._already_undone: list[CallRef] = []
        """Calls whose undo is known only from its marker, which `renew` must therefore keep alive."""
        self._ids_without_undo = {listed.call_id for listed in scope.listed if not listed.may_have_undo_call}
        """Calls known to have no undo call when planning began. This saves the first renewal one query each."""

    async def load(self) -> None:
        is_rollback = self._scope.kind is ScopeKind.ROLLBACK
        if is_rollback and self._pointer_ledger is not None and self._call_log.info.expires_by_time:
            self._saved_in_own_ledger.update(await _read_pointers(self._pointer_ledger))
            self.pointers.update(self._saved_in_own_ledger)

    def add_pointer(self, call_id: str, pointer: int) -> None:
        """Add a pointer that the loader found in another ledger, such as a parent's list of nested calls.

        The plan for a parent's undo reads those ledgers again after a restart, so it needs no copy of its own.
        """
        self.pointers[call_id] = pointer
        if self._scope.kind is ScopeKind.NESTED_CALLS:
            self._saved_in_other_ledgers[call_id] = pointer

    async def record_aborted(self, call_id: str, parent_ledger_id: str | None) -> None:
        """Store NOTHING_TO_UNDO for a call that the plan aborted, for both this plan and the parent's undo."""
        if not self._call_log.info.expires_by_time or self.pointers.get(call_id) == NOTHING_TO_UNDO:
            return
        entry = RollbackIndexEntry({call_id: NOTHING_TO_UNDO})
        for plan_id in sorted(filter(None, {self._scope.plan_id, parent_ledger_id})):
            await self._call_log.ledger(ledgers.rollback_index(plan_id)).append(entry, keep_ms=UNDO_KEEP_MS)
        self.pointers.update(entry.result_seqs)
        self._saved_in_own_ledger.update(entry.result_seqs)

    async def fetch_state(self, call_id: str) -> CallState | MissingCall | None:
        """Fetch a call's state, even if it has expired. Return None if there is neither a state nor a pointer.

        NO_EFFECT means that nothing is left to undo. EXPIRED means that the call can no longer be undone from here.
        """
        state = await self._call_log.fetch_state(call_id)
        if state is None and call_id not in self.pointers and self._call_log.info.expires_by_time:
            await self._adopt_pointer(call_id)
        pointer = self.pointers.get(call_id)
        if pointer is None:
            return state
        if pointer == NOTHING_TO_UNDO:
            return state or MissingCall.NO_EFFECT
        return await self._follow_pointer(call_id, pointer, state)

    async def _follow_pointer(self, call_id: str, pointer: int, current: CallState | None) -> CallState | MissingCall:
        """Reconcile the pointer with `current`, the state that the processor has for this call_id now.

        A `Cancelled` state counts as no call: it only blocks an id for which the processor knew none.
        """
        if isinstance(current, Committed | Failed) and current.seq == pointer:  # no need to read the decision
            return await self._apply_undo_marker(current)
        saved = await self._call_log.fetch_state_at(call_id, pointer)
        if saved is None or isinstance(saved, Cancelled):  # e.g. topic retention has deleted the decision too
            return MissingCall.EXPIRED
        if current is None or isinstance(current, Cancelled):  # the call has expired, and the pointer recovers it
            return await self._apply_undo_marker(saved)
        # An undo's id is derived from the call_id, so a call cannot be undone once a newer one has reused its id.
        is_id_reused = current.incarnation != saved.incarnation
        return MissingCall.EXPIRED if is_id_reused else current

    async def _adopt_pointer(self, call_id: str) -> None:
        """Copy an expired call's pointer from an unfinished plan or undo, so that a stuck rollback can be retried."""
        if self._earlier_pointers is None:
            self._earlier_pointers = await self._read_earlier_pointers()
        pointer = self._earlier_pointers.get(call_id)
        if pointer is None:
            pointer = await self._read_pointer_from_undo(call_id)
        if pointer is not None:
            self.pointers[call_id] = pointer

    async def _read_earlier_pointers(self) -> dict[str, int]:
        """Read the pointers of this plan's earlier runs, or of the conversation's earlier unfinished rollbacks."""
        if self._pointer_ledger is not None and self._scope.kind is ScopeKind.NESTED_CALLS:
            return await _read_pointers(self._pointer_ledger)
        pointers: dict[str, int] = {}
        for rollback in self._scope.earlier_rollbacks:
            if not is_settled(await self._call_log.fetch_state(rollback)):  # it still has work left
                pointers |= await _read_pointers(self._call_log.ledger(ledgers.rollback_index(rollback)))
        return pointers

    async def _read_pointer_from_undo(self, call_id: str) -> int | None:
        """Read the pointer that an undo call carries in its labels, if the call has an unfinished one."""
        undo = await self._call_log.fetch_state(to_undo_id(call_id))
        if not isinstance(undo, Compensating | Escalated) or is_settled(undo):
            return None
        try:
            return parse_success_seq((await self._call_log.fetch_tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:  # topic retention has deleted the event
            return None

    async def _apply_undo_marker(self, state: CallState) -> CallState | MissingCall:
        """Return NO_EFFECT for a success that has an undo marker but no undo call, otherwise `state`.

        The marker proves that an undo call existed, and only a finished call can have expired.
        """
        if not isinstance(state, Committed) or await self._has_undo_call(state.call_id):
            return state
        if not await self._call_log.ledger(ledgers.undo_opened(to_call_ref(state))).is_closed():
            return state
        if await self._has_undo_call(state.call_id):
            # The undo call was opened between the two queries.
            return state
        self._already_undone.append(to_call_ref(state))
        return MissingCall.NO_EFFECT

    async def _has_undo_call(self, call_id: str) -> bool:
        return await self._call_log.fetch_state(to_undo_id(call_id)) is not None

    async def renew_periodically(self, inputs: PlanInputs) -> None:
        """Renew until cancelled, often enough to save a pointer to each newly completed call before it expires."""
        while self._call_log.info.expires_by_time:
            lifetime_s = min(self._call_log.info.guaranteed_retention_ms, UNDO_KEEP_MS) / 1000
            await asyncio.sleep(max(lifetime_s / 2, 1.0))
            await retry(lambda: self.renew(inputs))

    async def renew(self, inputs: PlanInputs) -> None:
        """Save pointers to the calls that the plan has read (`inputs`), and extend the ledgers that it needs."""
        if not self._call_log.info.expires_by_time:
            return
        loaded_calls = [loaded for loaded in inputs.calls.values() if isinstance(loaded, LoadedCall)]
        await run_in_batches(loaded_calls, self._retain_call)
        parent_ledger_ids = [nested_ledger_id for nested_ledger_id, nested in inputs.nested_calls.items() if nested]
        await run_in_batches(parent_ledger_ids, self._retain_nested_ledger)
        # A call that several callers share is undone only when the last of them releases its *hold*, as in reference
        # counting. The plan lists the calls for which it did so in one more ledger.
        if any(call_holds.last_release is not None for call_holds in inputs.holds.values()):
            await _extend_lifetime(self._call_log.ledger(holds.last_released_ledger(self._scope.plan_id)))
        await run_in_batches(self._already_undone, lambda success: mark_undo_opened(self._call_log, success))
        for call_id, loaded in inputs.calls.items():
            if loaded is MissingCall.NO_EFFECT:
                self.pointers.setdefault(call_id, NOTHING_TO_UNDO)
        await self._store_pointers()
        self._ids_without_undo.clear()

    async def _retain_call(self, loaded: LoadedCall) -> None:
        """Add the call's pointer if it has ended, and extend the ledgers that its undo will read."""
        ref = to_call_ref(loaded.state)
        state = loaded.state if isinstance(loaded.state, Committed) else await self._call_log.fetch_state(ref.call_id)
        if isinstance(state, Committed):
            await self._mark_legacy_undo(ref)
        has_ended = isinstance(state, Committed | Failed) or has_no_effect(state)
        if state is not None and has_ended and (pointer := to_outcome_pointer(state)) is not None:
            self.pointers[ref.call_id] = pointer
        if loaded.is_keyed:  # callers with the same key share the call, so it has holds
            await _extend_lifetime(self._call_log.ledger(holds.ledger(ref)))
        if CLAIMS_LABEL in loaded.call.labels:  # it locked resources, and listed their names when it started
            start_ledger = self._call_log.ledger(ledgers.tool_start(ref))
            start = await start_ledger.read_newest_record(await _extend_lifetime(start_ledger))
            for name in () if start is None else start.entry.claims:
                await _extend_lifetime(self._call_log.ledger(ledgers.resource_claims(name)))

    async def _retain_nested_ledger(self, nested_ledger_id: str) -> None:
        await _extend_lifetime(self._call_log.ledger(ledgers.nested_calls(nested_ledger_id)))

    async def _store_pointers(self) -> None:
        stored = self._saved_in_other_ledgers | self._saved_in_own_ledger
        unsaved = {call_id: pointer for call_id, pointer in self.pointers.items() if stored.get(call_id) != pointer}
        if self._pointer_ledger is None or not (unsaved or self._saved_in_own_ledger):
            return
        head = await _extend_lifetime(self._pointer_ledger)
        if head is None:  # no ledgers yet: the processor is held at an older rules version during an upgrade
            return
        for chunk in _split_by_size(unsaved, head.max_body_bytes // 2):
            await self._pointer_ledger.append(RollbackIndexEntry(chunk), keep_ms=UNDO_KEEP_MS)
            self._saved_in_own_ledger.update(chunk)

    async def _mark_legacy_undo(self, success: CallRef) -> None:
        """Set the marker if the call has an undo call, because version 0.3.0 opens those without setting it."""
        if success.call_id not in self._ids_without_undo and await self._has_undo_call(success.call_id):
            await mark_undo_opened(self._call_log, success)


async def _extend_lifetime(ledger: TypedLedger[Any]) -> LedgerHead | None:
    return await ledger.fetch_head(keep_ms=UNDO_KEEP_MS)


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
