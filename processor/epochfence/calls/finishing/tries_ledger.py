"""Reads and changes the ledger of a call's tries. `rules` has the transitions."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, CallLog, TypedLedger
from epochfence.calls.finishing import rules
from epochfence.compat.calls.undo_barrier import bar_older_replicas
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.tries import FIRST_LEASE, Ending, Tries, tries

START_DELAY_MS = 1_000
"""The first try has a lease without an entry, if it starts within this time after its ToolCall was sent."""


class Reading(NamedTuple):
    """The state of the tries, and the number of entries that the ledger had."""

    tries: Tries
    entries: int


def first_try(opened_ms: int, timeout_ms: int) -> Tries:
    """The state of a call whose ledger has no entry."""
    return Tries(runs_until_ms=opened_ms + START_DELAY_MS + timeout_ms)


async def stored_ending(calls: CallLog, call: CallRef) -> Ending | None:
    """The ending of a finishing call, or None while it is in doubt."""
    stored = await calls.ledger(tries(call)).read_newest()
    if stored is None:
        return None
    return stored.ending


class TriesLedger:
    """The ledger of one call. `first` is its state while it has no entry. Its methods raise ClusterError."""

    def __init__(self, calls: CallLog, call: CallRef, first: Tries, *, finishes: bool = True) -> None:
        self._calls = calls
        self._call = call
        self.first = first
        self.finishes = finishes
        """False for a call that is undone in doubt. It also runs on a log without ledgers, with one try."""

    @property
    def _ledger(self) -> TypedLedger[Tries]:
        return self._calls.ledger(tries(self._call))

    async def read(self) -> Reading:
        """Ask the log for the state."""
        newest = await self._ledger.newest(await self._ledger.head())
        if newest is None:
            return Reading(self.first, 0)
        if newest.entry.runs_until_ms == FIRST_LEASE:
            return Reading(replace(newest.entry, runs_until_ms=self.first.runs_until_ms), newest.number)
        return Reading(newest.entry, newest.number)

    async def replace(self, reading: Reading, changed: Tries) -> bool:
        """Store a state that was decided from `reading`. Returns False if the ledger now has another state."""
        stored = changed
        if self.finishes and not reading.entries and not await bar_older_replicas(self._calls, self._call):
            stored = replace(reading.tries, ending=Ending.TAKEN_BACK)
        keep_ms = KEEP_WHILE_UNDONE_MS if self.finishes else self._calls.keep_for_open_work_ms
        head = await self._ledger.append(stored, expect=reading.entries, keep_ms=keep_ms)
        return head is not None and head.accepted and stored == changed

    async def change(self, transition: Callable[[Tries], Tries]) -> Tries:
        """Apply a transition to the newest state, whatever that is. Returns the state after it."""
        while True:
            reading = await self.read()
            changed = transition(reading.tries)
            if changed == reading.tries or await self.replace(reading, changed):
                return changed
            if not self.finishes and not self._calls.has_ledgers:
                return changed

    async def end(self, ending: Ending) -> Tries:
        """Ask for an ending. Returns the state with the ending that counts."""
        return await self.change(lambda state: rules.end(state, ending))
