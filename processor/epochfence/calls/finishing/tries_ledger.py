"""Stores the state of a call's attempts in a ledger (an append-only list in the log) that all replicas share.

Each entry holds the complete state and is appended with an expected entry count, so every write is a compare-and-set.
The state transitions are in `rules`.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, CallLog, TypedLedger
from epochfence.calls.finishing import rules
from epochfence.compat.calls.undo_barrier import bar_older_replicas
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.tries import FIRST_LEASE, Ending, Tries, tries

START_DELAY_MS = 1_000
"""A first attempt that starts within this time of its ToolCall has an implicit lease and writes no entry."""


class Reading(NamedTuple):
    """The attempt state, with the entry count that serves as its version."""

    tries: Tries
    entries: int


def first_try(opened_ms: int, timeout_ms: int) -> Tries:
    """Return the state implied by an empty ledger: the first attempt holds the lease."""
    return Tries(runs_until_ms=opened_ms + START_DELAY_MS + timeout_ms)


async def stored_ending(calls: CallLog, call: CallRef) -> Ending | None:
    """Read the final outcome of a call's attempts, or None if it is still undecided."""
    stored = await calls.ledger(tries(call)).read_newest()
    if stored is None:
        return None
    return stored.ending


class TriesLedger:
    """The attempt ledger of one call. `initial` is its state while empty. Methods can raise ClusterError."""

    def __init__(self, calls: CallLog, call: CallRef, first: Tries, *, finishes: bool = True) -> None:
        self._calls = calls
        self._call = call
        self.first = first
        self.finishes = finishes
        """Whether the tool has `in_doubt="finish"`. Other tools get one attempt if the log has no ledger support."""

    @property
    def _ledger(self) -> TypedLedger[Tries]:
        return self._calls.ledger(tries(self._call))

    async def read(self) -> Reading:
        newest = await self._ledger.newest(await self._ledger.head())
        if newest is None:
            return Reading(self.first, 0)
        # A writer that did not know the timeout stores this placeholder for the implicit first lease.
        if newest.entry.runs_until_ms == FIRST_LEASE:
            return Reading(replace(newest.entry, runs_until_ms=self.first.runs_until_ms), newest.number)
        return Reading(newest.entry, newest.number)

    async def replace(self, reading: Reading, changed: Tries) -> bool:
        """Store `updated` if the ledger has not changed since `snapshot`. Return whether it was stored."""
        stored = changed
        if self.finishes and not reading.entries and not await bar_older_replicas(self._calls, self._call):
            # A 0.3.0 replica has already started the undo, so the call can no longer be completed.
            stored = replace(reading.tries, ending=Ending.TAKEN_BACK)
        keep_ms = KEEP_WHILE_UNDONE_MS if self.finishes else self._calls.keep_for_open_work_ms
        head = await self._ledger.append(stored, expect=reading.entries, keep_ms=keep_ms)
        return head is not None and head.accepted and stored == changed

    async def change(self, transition: Callable[[Tries], Tries]) -> Tries:
        """Apply `transition` to the latest state, retrying on conflict, and return the new state."""
        while True:
            reading = await self.read()
            changed = transition(reading.tries)
            if changed == reading.tries or await self.replace(reading, changed):
                return changed
            if not self.finishes and not self._calls.has_ledgers:
                return changed

    async def end(self, ending: Ending) -> Tries:
        """Propose a final outcome and return the resulting state, in which an earlier outcome may have won."""
        return await self.change(lambda state: rules.end(state, ending))
