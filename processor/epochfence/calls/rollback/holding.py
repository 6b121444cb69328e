"""Reads and writes the holds on a keyed call.

All requests with the same key share one call. Holds are its reference count: each parent call that reuses the result
adds one, and the call is undone when the last is released. From then on its result is *withheld* from new requests. The
rules are in `epochfence.protocol.conventions.holds`. `OPENER` is the hold of whoever first made the call. A ledger is
an append-only list in the log, and its *head* is its state after a request.
"""

from collections.abc import Callable

from epochfence.calls.call_log import CallLog, to_call_ref
from epochfence.calls.resources import BusyError
from epochfence.calls.rollback.plan import LoadedCall
from epochfence.calls.rollback.retention import to_outcome_pointer
from epochfence.calls.run_state import Run
from epochfence.clients.outcomes import Committed
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.holds import OPENER, ForcedUndo, Holder, HoldRelease, HoldsEntry, HoldState
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS, NestedCallEntry, to_label
from epochfence.protocol.conventions.relations import PARENT_LABEL

HoldsUpdate = Callable[[HoldState], HoldRelease | ForcedUndo | None]
"""Returns the entry to append, or None if no change is needed."""


class TakenBackInPartError(BusyError):
    """An earlier call with this key is being rolled back, and its undo did not finish within the wait timeout."""

    def __init__(self, earlier: str, *, has_undo: bool) -> None:
        problem = f"an earlier call has this key ({earlier}), and it is being taken back"
        hint = "The key is free after the undo of the whole call"
        if not has_undo:
            hint = "Its tool has no undo, so the key stays taken"
        EpochfenceError.__init__(self, f"{problem}. {hint}")


def override_holds(current: HoldState) -> ForcedUndo | None:
    """Return the entry that ends all holds when a call is undone by id, or None if they have already ended."""
    return None if current.should_undo else ForcedUndo()


async def record_reuse(
    call_log: CallLog, success: Committed, conversation: str | None, parent: Run | None
) -> HoldState:
    """Record a request to reuse a result. Only `is_withheld` and `is_undo_forced` of the returned holds are valid."""
    ledger = call_log.ledger(holds.ledger(to_call_ref(success)))
    holder = None if parent is None else await _register_with_parent(call_log, success, parent)
    head = None
    if conversation is not None or holder is not None:
        head = await ledger.append(holds.RepeatRequest(conversation and to_label(conversation), holder))
    # The `withheld` ledger is a flag, set by closing it. It saves reading all holds in the common case.
    if not await call_log.ledger(holds.withheld_flag(to_call_ref(success))).is_closed():
        return HoldState()
    entries = await ledger.read_records(head or await ledger.fetch_head())
    return holds.fold((record.entry for record in entries), parent_id=None)


async def _register_with_parent(call_log: CallLog, success: Committed, parent: Run) -> Holder | None:
    """List the reused call as nested in `parent`. Return the new holder, or None if the parent's undo has started.

    This must be written before the hold, so that the parent's undo finds every hold that it has to release.
    """
    lineage = to_label(str(parent.lineage))
    call = await call_log.fetch_tool_call(success.call_id, success.incarnation)
    entry = NestedCallEntry(success.call_id, call.tool, parent.lineage.call_id)
    # `quiet_ms` is how long the parent's backend requests can still take effect.
    head = await call_log.ledger(ledgers.nested_calls(lineage)).append(entry, keep_ms=parent.tool.quiet_ms)
    if head is None or not head.accepted:
        return None
    parent.nested_call_ids.append(success.call_id)
    return Holder(parent.lineage.call_id, lineage)


class HoldsLedger:
    """A cached view of one call's holds. In a preview, updates are applied only in memory."""

    def __init__(self, call_log: CallLog, loaded: LoadedCall, *, is_preview: bool) -> None:
        self._call_log = call_log
        self._loaded = loaded
        self._ledger = call_log.ledger(holds.ledger(to_call_ref(loaded.state)))
        self._withheld_flag = call_log.ledger(holds.withheld_flag(to_call_ref(loaded.state)))
        self._parent_id = loaded.call.labels.get(PARENT_LABEL)
        self._is_preview = is_preview
        self._entries: list[HoldsEntry] = []
        self._entry_count: int | None = None
        """None if the ledger must be read: initially, and after an unacknowledged append."""

    async def update(self, *updates: HoldsUpdate) -> HoldState:
        """Apply the updates, retrying on conflict, and return the resulting holds."""
        if self._entry_count is None:
            await self._read()
        for update in updates:
            while (entry := update(self._fold_holds())) is not None:
                await self._append(entry)
        return self._fold_holds()

    def _fold_holds(self) -> HoldState:
        return holds.fold(self._entries, self._parent_id)

    async def _read(self) -> None:
        head = await self._ledger.fetch_head()
        self._entries = [record.entry for record in await self._ledger.read_records(head)]
        self._entry_count = 0 if head is None else head.count

    async def _append(self, entry: HoldRelease | ForcedUndo) -> None:
        """Append the entry, or reread the ledger if another writer got there first."""
        if self._is_preview:
            self._entries.append(entry)
            return
        count = self._entry_count
        assert count is not None, "the ledger has been read"
        self._entry_count = None
        if isinstance(entry, HoldRelease) and entry.is_last and entry.holder != OPENER:
            await self._record_last_release(entry.group)
        if isinstance(entry, ForcedUndo) or entry.is_last:
            # Set the flag before the entry, because `record_reuse` reads the entries only if the flag is set.
            await self._withheld_flag.close(keep_ms=UNDO_KEEP_MS)
        head = await self._ledger.append(entry, expect=count)
        # No head means that the log does not support ledgers, so there can be no other holders.
        if head is None or head.accepted:
            self._entries.append(entry)
            self._entry_count = count + 1
        else:
            await self._read()

    async def _record_last_release(self, group: str) -> None:
        """Record that the rollback `group` is about to release the last hold.

        Otherwise a crash right after the release could leave the call with neither a holder nor an undo.
        """
        state, call = self._loaded
        pointer = to_outcome_pointer(state) if self._call_log.expires_by_time else None  # the seq of its result
        entry = holds.LastReleased(call.call_id, call.tool, pointer)
        await self._call_log.ledger(holds.last_released_ledger(group)).append(entry, keep_ms=UNDO_KEEP_MS)
