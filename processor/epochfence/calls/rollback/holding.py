"""Reads and writes the holds on a keyed call.

All requests with the same key share one call. Holds are its reference count: each parent call that reuses the result
adds one, and the call is undone when the last is released. From then on its result is *withheld* from new requests. The
rules are in `epochfence.protocol.conventions.holds`.
"""

from collections.abc import Callable

from epochfence.calls.call_log import CallLog, ref_of
from epochfence.calls.resources import BusyError
from epochfence.calls.rollback.plan import KnownCall
from epochfence.calls.rollback.retention import note_of
from epochfence.calls.run_state import Run
from epochfence.clients.outcomes import Committed
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.holds import (
    OPENER,
    Holder,
    Holds,
    HoldsEntry,
    LastReleased,
    Override,
    Release,
    Repetition,
)
from epochfence.protocol.conventions.ledgers import KEEP_WHILE_UNDONE_MS, InnerCallEntry, as_label
from epochfence.protocol.conventions.relations import OUTER

Change = Callable[[Holds], Release | Override | None]
"""Returns the entry to append, or None if no change is needed."""


class TakenBackInPartError(BusyError):
    """An earlier call with this key is being rolled back, and its undo did not finish within the wait timeout."""

    def __init__(self, earlier: str, *, has_undo: bool) -> None:
        why = f"an earlier call has this key ({earlier}), and it is being taken back"
        then = "The key is free after the undo of the whole call"
        if not has_undo:
            then = "Its tool has no undo, so the key stays taken"
        EpochfenceError.__init__(self, f"{why}. {then}")


def override(present: Holds) -> Override | None:
    """Return the entry that ends all holds when a call is undone by id, or None if they have already ended."""
    return None if present.has_ended else Override()


async def enter_repetition(calls: CallLog, success: Committed, conversation: str | None, outer: Run | None) -> Holds:
    """Record a request to reuse a keyed call's result.

    Only `is_withheld` and `is_overridden` are meaningful in the returned holds.
    """
    ledger = calls.ledger(holds.ledger(ref_of(success)))
    holder = None if outer is None else await _enter_outer_call(calls, success, outer)
    head = None
    if conversation is not None or holder is not None:
        head = await ledger.append(Repetition(conversation and as_label(conversation), holder))
    # The `withheld` ledger is a flag, set by closing it. It saves reading all holds in the common case.
    if not await calls.ledger(holds.withheld(ref_of(success))).is_closed():
        return Holds()
    entries = await ledger.entries(head or await ledger.head())
    return holds.fold((numbered.entry for numbered in entries), None)


async def _enter_outer_call(calls: CallLog, success: Committed, outer: Run) -> Holder | None:
    """List the reused call as nested in `parent`. Return the new holder, or None if the parent's undo has started.

    This must be written before the hold, so that the parent's undo finds every hold that it has to release.
    """
    lineage = as_label(str(outer.lineage))
    call = await calls.tool_call(success.call_id, success.incarnation)
    entry = InnerCallEntry(success.call_id, call.tool, outer.lineage.call_id)
    entered = await calls.ledger(ledgers.inner(lineage)).append(entry, keep_ms=outer.tool.quiet_ms)
    if entered is None or not entered.accepted:
        return None
    outer.inner.append(success.call_id)
    return Holder(outer.lineage.call_id, lineage)


class HoldsLedger:
    """A cached view of one call's holds. In a preview, updates are applied only in memory."""

    def __init__(self, calls: CallLog, found: KnownCall, *, is_preview: bool) -> None:
        self._calls = calls
        self._found = found
        self._ledger = calls.ledger(holds.ledger(ref_of(found.state)))
        self._withheld = calls.ledger(holds.withheld(ref_of(found.state)))
        self._outer = found.call.labels.get(OUTER)
        self._is_preview = is_preview
        self._entries: list[HoldsEntry] = []
        self._count: int | None = None
        """None if the ledger must be read: initially, and after an unacknowledged append."""

    async def changed(self, *changes: Change) -> Holds:
        """Apply the updates, retrying on conflict, and return the resulting holds."""
        if self._count is None:
            await self._read()
        for change in changes:
            while (entry := change(self._holds())) is not None:
                await self._append(entry)
        return self._holds()

    def _holds(self) -> Holds:
        return holds.fold(self._entries, self._outer)

    async def _read(self) -> None:
        head = await self._ledger.head()
        self._entries = [numbered.entry for numbered in await self._ledger.entries(head)]
        self._count = 0 if head is None else head.count

    async def _append(self, entry: Release | Override) -> None:
        """Append the entry, or reread the ledger if another writer got there first."""
        if self._is_preview:
            self._entries.append(entry)
            return
        count = self._count
        assert count is not None, "the ledger has been read"
        self._count = None
        if isinstance(entry, Release) and entry.is_last and entry.holder != OPENER:
            await self._record_last_release(entry.group)
        if isinstance(entry, Override) or entry.is_last:
            await self._withheld.close(keep_ms=KEEP_WHILE_UNDONE_MS)
        head = await self._ledger.append(entry, expect=count)
        # No head means that the log does not support ledgers, so there can be no other holders.
        if head is None or head.accepted:
            self._entries.append(entry)
            self._count = count + 1
        else:
            await self._read()

    async def _record_last_release(self, group: str) -> None:
        """Record that the rollback `group` is about to release the last hold.

        Otherwise a crash right after the release could leave the call with neither a holder nor an undo.
        """
        state, call = self._found
        note = note_of(state) if self._calls.forgets_by_time else None
        entry = LastReleased(call.call_id, call.tool, note)
        await self._calls.ledger(holds.last_released(group)).append(entry, keep_ms=KEEP_WHILE_UNDONE_MS)
