"""Keeps calls reachable beyond `retention_ms` while a rollback or an open parent call may still need to undo them.

The processor expires a closed call after `retention_ms`, and that cannot be extended. But the call's ToolCall and
decisions stay in the topics, and the lifetime of a ledger (an append-only list in the log) can be extended. So
unfinished work saves an *outcome pointer* for each call: the seq of the decision with its outcome, or NOTHING_TO_UNDO.

| unfinished work | needs | stores the pointer in |
|---|---|---|
| an open parent call | its nested calls | `ledgers.nested_calls`, as each one completes |
| a rollback | the calls that it has yet to undo | `ledgers.rollback_index` |
| a parent's undo | nested calls that have no pointer yet | `ledgers.rollback_index` |
| an undo call | the successful call that it undoes | its `~success` label |

Example: `retention_ms` is one day, and a rollback is stuck for three on a failing undo. The older `book_flight` expires
meanwhile, but its pointer still leads to its result, so it can be undone when its turn comes.

A *plan* (the steps of a rollback or of a parent's undo) also uses the pointers of earlier rollbacks and open undo
calls, so a request can be repeated for as long as those are unfinished.

A call found through a pointer may have been undone by an undo that has expired too. To detect this, every undo closes
the call's `undo_opened` ledger, which outlives all pointers.

Without a running agent, pointers and ledgers last 7 days beyond `retention_ms`, or 30 days once a plan exists. A
waiting plan renews them. A log that retains calls until they are archived (not `expires_by_time`) needs none of this,
because archiving stops at unfinished work.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TypeVar

from epochfence.calls.call_log import CallLog, CallState, TypedLedger, has_no_effect, is_settled, to_call_ref
from epochfence.calls.rollback.plan import LoadedCall, MissingCall, PlanInputs, RollbackScope, ScopeKind
from epochfence.calls.run_state import Run
from epochfence.clients.cluster_retries import retry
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


async def record_nested_outcome(call_log: CallLog, parent: Run, tool: str, state: CallState) -> None:
    """Save a nested call's pointer, best effort. Without it, undoing the call after it expires needs an operator."""
    if call_log.expires_by_time:
        entry = ledgers.NestedCallEntry(state.call_id, tool, parent.lineage.call_id, to_outcome_pointer(state))
        with suppress(ClusterError):
            await call_log.ledger(ledgers.nested_calls(str(parent.lineage))).append(entry)


async def mark_undo_opened(call_log: CallLog, success: CallRef) -> None:
    if call_log.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


class PlanRetention:
    """Manages one plan's outcome pointers and extends the lifetime of the ledgers that it needs."""

    def __init__(self, call_log: CallLog, scope: RollbackScope) -> None:
        self._call_log = call_log
        self._scope = scope
        # `group` is the rollback's call_id, or the parent's lineage (the name of its ledger of nested calls).
        self._pointer_ledger = call_log.ledger(ledgers.rollback_index(scope.group)) if scope.group else None
        self.pointers: dict[str, int] = {}
        """By call_id. Ledger entries store a pointer as `result_seq`."""
        self._stored: dict[str, int] = {}
        self._stored_elsewhere: dict[str, int] = {}
        """Pointers that a rerun of this plan will find in other ledgers, and that need not be stored again."""
        self._earlier_pointers: dict[str, int] | None = None
        self._already_undone: list[CallRef] = []
        self._ids_without_undo = {listed.call_id for listed in scope.listed if not listed.may_have_undo_call}
        """Calls known to have no undo call when planning began. This saves the first renewal one query each."""

    async def load(self) -> None:
        """Load the pointers that an earlier run of this rollback stored."""
        is_rollback = self._scope.kind is ScopeKind.ROLLBACK
        if is_rollback and self._pointer_ledger is not None and self._call_log.expires_by_time:
            self._stored.update(await _read_pointers(self._pointer_ledger))
            self.pointers.update(self._stored)

    def add_pointer(self, call_id: str, pointer: int) -> None:
        """Add a pointer found in a ledger of nested calls or of last releases."""
        self.pointers[call_id] = pointer
        if self._scope.kind is ScopeKind.NESTED_CALLS:
            self._stored_elsewhere[call_id] = pointer

    async def record_aborted(self, call_id: str, parent_lineage: str | None) -> None:
        """Store NOTHING_TO_UNDO for a call that the plan aborted, for both this plan and the parent's undo."""
        if not self._call_log.expires_by_time or self.pointers.get(call_id) == NOTHING_TO_UNDO:
            return
        entry = RollbackIndexEntry({call_id: NOTHING_TO_UNDO})
        for group in sorted(filter(None, {self._scope.group, parent_lineage})):
            await self._call_log.ledger(ledgers.rollback_index(group)).append(entry, keep_ms=UNDO_KEEP_MS)
        self.pointers.update(entry.result_seqs)
        self._stored.update(entry.result_seqs)

    async def fetch_state(self, call_id: str) -> CallState | MissingCall | None:
        """Fetch a call's state, falling back on its pointer if it has expired. Return None if it is unknown."""
        state = await self._call_log.fetch_state(call_id)
        if state is None and call_id not in self.pointers and self._call_log.expires_by_time:
            await self._adopt_pointer(call_id)
        pointer = self.pointers.get(call_id)
        if pointer is None:
            return state
        if pointer == NOTHING_TO_UNDO:
            return state or MissingCall.NO_EFFECT
        if isinstance(state, Committed | Failed) and state.seq == pointer:
            return await self._check_expired_undo(state)
        saved_state = await self._call_log.fetch_state_at(call_id, pointer)
        if saved_state is None or isinstance(saved_state, Cancelled):
            return MissingCall.EXPIRED
        if state is not None and not isinstance(state, Cancelled):
            # An undo's id is derived from the call_id, so a call cannot be undone once a newer one has reused its id.
            return state if state.incarnation == saved_state.incarnation else MissingCall.EXPIRED
        return await self._check_expired_undo(saved_state)

    async def _adopt_pointer(self, call_id: str) -> None:
        """Copy an expired call's pointer from an earlier plan or an open undo call."""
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
        """Read the pointer from the labels of the call's open undo call, if there is one."""
        undo = await self._call_log.fetch_state(to_undo_id(call_id))
        if not isinstance(undo, Compensating | Escalated) or is_settled(undo):
            return None
        try:
            return parse_success_seq((await self._call_log.fetch_tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:  # topic retention has deleted the event
            return None

    async def _check_expired_undo(self, state: CallState) -> CallState | MissingCall:
        """Return NO_EFFECT if the call was undone by an undo call that has since expired, otherwise `state`."""
        if not isinstance(state, Committed) or await self._call_log.fetch_state(to_undo_id(state.call_id)) is not None:
            return state
        if not await self._call_log.ledger(ledgers.undo_opened(to_call_ref(state))).is_closed():
            return state
        if await self._call_log.fetch_state(to_undo_id(state.call_id)) is not None:
            # The undo call was opened between the two queries.
            return state
        self._already_undone.append(to_call_ref(state))
        return MissingCall.NO_EFFECT

    async def renew_periodically(self, inputs: PlanInputs) -> None:
        """Renew until cancelled, often enough to save a pointer to each newly completed call before it expires."""
        while self._call_log.expires_by_time:
            lifetime_s = min(self._call_log.guaranteed_retention_ms, UNDO_KEEP_MS) / 1000
            await asyncio.sleep(max(lifetime_s / 2, 1.0))
            await retry(lambda: self.renew(inputs))

    async def renew(self, inputs: PlanInputs) -> None:
        """Store pointers to the plan's calls and extend the lifetime of their ledgers by reading with `keep_ms`."""
        if not self._call_log.expires_by_time:
            return
        loaded_calls = [loaded for loaded in inputs.calls.values() if isinstance(loaded, LoadedCall)]
        await run_in_batches(loaded_calls, self._retain_call)
        parent_lineages = [lineage for lineage, nested in inputs.nested_calls.items() if nested]
        await run_in_batches(parent_lineages, self._retain_nested_ledger)
        if any(call_holds.last_release is not None for call_holds in inputs.holds.values()):
            await self._call_log.ledger(holds.last_released_ledger(self._scope.group)).fetch_head(keep_ms=UNDO_KEEP_MS)
        await run_in_batches(self._already_undone, lambda success: mark_undo_opened(self._call_log, success))
        for call_id, loaded in inputs.calls.items():
            if loaded is MissingCall.NO_EFFECT:
                self.pointers.setdefault(call_id, NOTHING_TO_UNDO)
        await self._store_pointers()
        self._ids_without_undo.clear()

    async def _retain_call(self, loaded: LoadedCall) -> None:
        """Record a completed call's pointer, and extend its holds, start and resource ledgers."""
        ref = to_call_ref(loaded.state)
        state = loaded.state if isinstance(loaded.state, Committed) else await self._call_log.fetch_state(ref.call_id)
        may_have_undo_call = isinstance(state, Committed) and ref.call_id not in self._ids_without_undo
        if may_have_undo_call and await self._call_log.fetch_state(to_undo_id(ref.call_id)) is not None:
            # Version 0.3.0 does not set this marker when it opens an undo.
            await mark_undo_opened(self._call_log, ref)
        has_ended = isinstance(state, Committed | Failed) or has_no_effect(state)
        if state is not None and has_ended and (pointer := to_outcome_pointer(state)) is not None:
            self.pointers[ref.call_id] = pointer
        if loaded.is_keyed:  # its holds ledger lists those who share it through the key
            await self._call_log.ledger(holds.ledger(ref)).fetch_head(keep_ms=UNDO_KEEP_MS)
        if CLAIMS_LABEL in loaded.call.labels:  # it locked resources, which its start entry lists
            start_ledger = self._call_log.ledger(ledgers.tool_start(ref))
            start = await start_ledger.read_newest_record(await start_ledger.fetch_head(keep_ms=UNDO_KEEP_MS))
            for name in () if start is None else start.entry.claims:
                await self._call_log.ledger(ledgers.resource_claims(name)).fetch_head(keep_ms=UNDO_KEEP_MS)

    async def _retain_nested_ledger(self, lineage: str) -> None:
        await self._call_log.ledger(ledgers.nested_calls(lineage)).fetch_head(keep_ms=UNDO_KEEP_MS)

    async def _store_pointers(self) -> None:
        """Extend the pointer ledger's lifetime and append any unsaved pointers."""
        stored = self._stored_elsewhere | self._stored
        unsaved = {call_id: pointer for call_id, pointer in self.pointers.items() if stored.get(call_id) != pointer}
        if self._pointer_ledger is None or not (unsaved or self._stored):
            return
        head = await self._pointer_ledger.fetch_head(keep_ms=UNDO_KEEP_MS)
        if head is None:  # this log has no ledgers
            return
        for chunk in _split_by_size(unsaved, head.max_body_bytes // 2):
            await self._pointer_ledger.append(RollbackIndexEntry(chunk), keep_ms=UNDO_KEEP_MS)
            self._stored.update(chunk)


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
