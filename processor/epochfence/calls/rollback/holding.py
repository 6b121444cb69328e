"""The requests to the ledger of a keyed call's holds. `epochfence.protocol.conventions.holds` has its rules."""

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
"""Gives the entry to append, or None if the holds are as they should be."""


class TakenBackInPartError(BusyError):
    """A keyed call gives no answer any more, and it was not undone within the time that a call may wait."""

    def __init__(self, earlier: str, *, has_undo: bool) -> None:
        why = f"an earlier call has this key ({earlier}), and it is being taken back"
        then = "The key is free after the undo of the whole call"
        if not has_undo:
            then = "Its tool has no undo, so the key stays taken"
        EpochfenceError.__init__(self, f"{why}. {then}")


def override(present: Holds) -> Override | None:
    """The entry by which an undo of the call's own id ends all its holds. None if they have ended already."""
    return None if present.has_ended else Override()


async def enter_repetition(calls: CallLog, success: Committed, conversation: str | None, outer: Run | None) -> Holds:
    """Enter a request for the answer of a keyed call. Of the result, only `is_withheld` and `is_overridden` count."""
    ledger = calls.ledger(holds.ledger(ref_of(success)))
    holder = None if outer is None else await _enter_outer_call(calls, success, outer)
    head = None
    if conversation is not None or holder is not None:
        head = await ledger.append(Repetition(conversation and as_label(conversation), holder))
    if not await calls.ledger(holds.withheld(ref_of(success))).is_closed():
        return Holds()
    entries = await ledger.entries(head or await ledger.head())
    return holds.fold((numbered.entry for numbered in entries), None)


async def _enter_outer_call(calls: CallLog, success: Committed, outer: Run) -> Holder | None:
    """Enter a repeated keyed call among the inner calls of `outer`, and return that call as its holder.

    This comes before the hold, so that the outer call's undo finds each hold. None if that undo has begun.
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
    """The holds of one call, as a plan has read and changed them. In a preview, the changes stay in this object."""

    def __init__(self, calls: CallLog, found: KnownCall, *, is_preview: bool) -> None:
        self._calls = calls
        self._found = found
        self._ledger = calls.ledger(holds.ledger(ref_of(found.state)))
        self._withheld = calls.ledger(holds.withheld(ref_of(found.state)))
        self._outer = found.call.labels.get(OUTER)
        self._is_preview = is_preview
        self._entries: list[HoldsEntry] = []
        self._count: int | None = None
        """None until the ledger is read, and after an append without an answer."""

    async def changed(self, *changes: Change) -> Holds:
        """Append the entries that these changes ask for, and return the holds after them."""
        if self._count is None:
            await self._read()
        for change in changes:
            while (entry := change(self._holds())) is not None:
                await self._append(entry)
        return self._holds()

    def _holds(self) -> Holds:
        """The holds by the entries that this object has read or written."""
        return holds.fold(self._entries, self._outer)

    async def _read(self) -> None:
        """Read all entries of the ledger of holds."""
        head = await self._ledger.head()
        self._entries = [numbered.entry for numbered in await self._ledger.entries(head)]
        self._count = 0 if head is None else head.count

    async def _append(self, entry: Release | Override) -> None:
        """Append the entry, or read the ledger again if another entry was first."""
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
        if head is None or head.accepted:  # under rules without ledgers, nothing else holds the call
            self._entries.append(entry)
            self._count = count + 1
        else:
            await self._read()

    async def _record_last_release(self, group: str) -> None:
        """Record that this group will release the last hold.

        A crash after the release then cannot leave a call that has neither a holder nor an undo.
        """
        state, call = self._found
        note = note_of(state) if self._calls.forgets_by_time else None
        entry = LastReleased(call.call_id, call.tool, note)
        await self._calls.ledger(holds.last_released(group)).append(entry, keep_ms=KEEP_WHILE_UNDONE_MS)
