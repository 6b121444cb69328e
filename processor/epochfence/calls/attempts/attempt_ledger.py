"""Stores the state of a call's attempts in a ledger (an append-only list in the log) that all replicas share.

Each entry holds the complete state and is appended with an expected entry count, so every write is a compare-and-set.
The state transitions are in `attempt_state`. An *attempt* executes the tool under a time-limited *lease*.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls.attempts import attempt_state
from epochfence.calls.call_log import CallLog, TypedLedger
from epochfence.calls.ledgers import UNDO_KEEP_MS, undo_leases
from epochfence.calls.ledgers.attempts import (
    IMPLICIT_FIRST_LEASE,
    LEGACY_UNDO_BARRIER,
    AttemptOutcome,
    Attempts,
    attempts_ledger,
)
from epochfence.calls.start_limit import MAX_START_DELAY_MS, max_lost_ms
from epochfence.wire.call_names import CallRef


class AttemptSnapshot(NamedTuple):
    """The attempt state, with the entry count that serves as its version."""

    attempts: Attempts
    entry_count: int


def initial_attempts(opened_ms: int, timeout_ms: int) -> Attempts:
    """Return the state implied by an empty ledger: the first attempt holds the lease."""
    latest_start_ms = opened_ms + MAX_START_DELAY_MS + max_lost_ms(timeout_ms)
    return Attempts(lease_until_ms=latest_start_ms + timeout_ms)


async def read_attempt_outcome(call_log: CallLog, call_ref: CallRef) -> AttemptOutcome | None:
    """Read the final outcome of a call's attempts, or None if it is still undecided."""
    stored = await call_log.ledger(attempts_ledger(call_ref)).fetch_newest_entry()
    return None if stored is None else stored.outcome


class AttemptLedger:
    """The attempt ledger of one call. `initial` is its state while empty. Methods can raise ClusterError."""

    def __init__(
        self, call_log: CallLog, call_ref: CallRef, initial: Attempts, *, uses_forward_recovery: bool = True
    ) -> None:
        self._call_log = call_log
        self._call_ref = call_ref
        self.initial = initial
        self.uses_forward_recovery = uses_forward_recovery
        """Whether the tool has `in_doubt="finish"`."""

    @property
    def _ledger(self) -> TypedLedger[Attempts]:
        return self._call_log.ledger(attempts_ledger(self._call_ref))

    async def read(self) -> AttemptSnapshot:
        newest = await self._ledger.read_newest_record(await self._ledger.fetch_head())
        if newest is None:
            return AttemptSnapshot(self.initial, entry_count=0)
        # A writer that did not know the timeout stores this placeholder for the implicit first lease.
        if newest.entry.lease_until_ms == IMPLICIT_FIRST_LEASE:
            return AttemptSnapshot(replace(newest.entry, lease_until_ms=self.initial.lease_until_ms), newest.number)
        return AttemptSnapshot(newest.entry, newest.number)

    async def compare_and_set(self, snapshot: AttemptSnapshot, updated: Attempts) -> bool:
        """Store `updated` if the ledger has not changed since `snapshot`. Return whether it was stored."""
        stored = updated
        is_first_entry = snapshot.entry_count == 0
        if self.uses_forward_recovery and is_first_entry and await self._has_stored_undo():
            stored = replace(snapshot.attempts, outcome=AttemptOutcome.ROLLED_BACK)
        keep_ms = UNDO_KEEP_MS if self.uses_forward_recovery else self._call_log.info.open_call_keep_ms
        head = await self._ledger.append(stored, expect=snapshot.entry_count, keep_ms=keep_ms)
        return head.accepted and stored == updated

    async def _has_stored_undo(self) -> bool:
        """Release 0.3.0 undid such a call without recording an attempt. Once that began, it cannot be completed."""
        leases = await self._call_log.ledger(undo_leases(self._call_ref)).fetch_records()
        return bool(leases) and leases[0].entry != LEGACY_UNDO_BARRIER

    async def update(self, transition: Callable[[Attempts], Attempts]) -> Attempts:
        """Apply `transition` to the latest state, retrying on conflict, and return the new state."""
        while True:
            snapshot = await self.read()
            updated = transition(snapshot.attempts)
            if updated == snapshot.attempts or await self.compare_and_set(snapshot, updated):
                return updated

    async def set_outcome(self, outcome: AttemptOutcome) -> Attempts:
        """Propose a final outcome and return the resulting state, in which an earlier outcome may have won."""
        return await self.update(lambda state: attempt_state.set_outcome(state, outcome))
