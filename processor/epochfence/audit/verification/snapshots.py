"""Verifies a partition's snapshots against its decisions, since the hash chain does not cover them.

A snapshot is an index, attached to the last decision of some transactions, that lists the seqs of the decisions about
each unfinished call. Clients start from it instead of reading the whole partition. So it must not omit a decision about
an unfinished call, or make a finished call look open. An *unsettled* call is unfinished: a late effect awaits its undo.
"""

from typing import Final

from epochfence.log.interface import RecordWithSnapshot
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.snapshot import Snapshot, SnapshotEntry, to_snapshot_mark
from epochfence.protocol.vocabulary import Status, Verdict
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.wire.errors import DecodeError
from epochfence.wire.snapshots import decode_snapshot

_MAX_TRACKED_CALLS: Final = 20_000
"""Bounds memory use. Ten times the number of calls that a snapshot can list."""


class SnapshotChecker:
    """Rebuilds the expected snapshot. Calls are keyed by incarnation, the offset of the event that opened them."""

    def __init__(self) -> None:
        self._unfinished: dict[int, SnapshotEntry] = {}
        self._late_effect_ms: dict[int, int] = {}
        """The stream time at which a finished call had a late effect reported. It is listed until it expires."""
        self._finished_seq: dict[int, int] = {}
        """The final seq of each call that finished since the last snapshot."""
        self._expiry_cutoff_ms = 0
        self._retention_ms = 0

    def check_transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> str | None:
        """Apply the next valid transaction. If it carries a faulty snapshot, return a description of the fault."""
        for logged in transaction:
            if logged.decision is not None:
                self._apply(logged.decision, checkpoint.stream_time_ms)
        # A change of retention takes effect one transaction later.
        retention_ms = self._retention_ms or checkpoint.retention_ms
        self._expiry_cutoff_ms = max(self._expiry_cutoff_ms, checkpoint.stream_time_ms - retention_ms)
        self._retention_ms = checkpoint.retention_ms
        record = transaction[-1].record
        if not isinstance(record, RecordWithSnapshot):
            return None
        try:
            snapshot = decode_snapshot(record.snapshot, checkpoint)
        except DecodeError as error:
            return f"its snapshot cannot be read, so clients ignore it: {error}"
        self._evict_expired()
        fault = self._find_mismatch(snapshot)
        self._finished_seq.clear()
        return fault

    def _apply(self, decision: Decision, stream_time_ms: int) -> None:
        # The mark is the decision's seq, negated for a failed undo that escalates, or 0 if snapshots omit it.
        mark = to_snapshot_mark(decision)
        if not mark:
            return
        incarnation = decision.incarnation or 0
        if decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and not decision.unsettled:
            self._unfinished.pop(incarnation, None)
            self._late_effect_ms.pop(incarnation, None)
            if len(self._finished_seq) < _MAX_TRACKED_CALLS:
                self._finished_seq[incarnation] = decision.seq
        elif incarnation in self._unfinished:
            self._unfinished[incarnation].add(mark)
        elif len(self._unfinished) < _MAX_TRACKED_CALLS:
            is_open = decision.status is not Status.COMMITTED or decision.unsettled or decision.dispatch is not None
            has_late_effect = not is_open and decision.orphaned_effect and decision.rules_version > 1
            if is_open or has_late_effect:
                self._unfinished[incarnation] = SnapshotEntry(decision.tool or "", incarnation, [mark])
            if has_late_effect:  # only reported, with no undo. Rules version 1 did not track these
                self._late_effect_ms[incarnation] = stream_time_ms

    def _evict_expired(self) -> None:
        for incarnation, reported_ms in list(self._late_effect_ms.items()):
            if reported_ms < self._expiry_cutoff_ms:
                del self._late_effect_ms[incarnation]
                del self._unfinished[incarnation]

    def _find_mismatch(self, snapshot: Snapshot) -> str | None:
        entries = {entry.incarnation: entry for entry in snapshot.entries}
        for incarnation, expected in self._unfinished.items():
            # Clients read everything from `read_from_seq` on, so newer calls need no entry.
            if expected.first_seq >= snapshot.read_from_seq:
                break
            entry = entries.get(incarnation)
            listed_seqs = entry.seqs if entry is not None and expected.tool in ("", entry.tool) else []
            # A snapshot may omit repeated undo failures (negative marks), but never the latest decision.
            required_seqs = [mark for mark in expected.marks if mark > 0] + expected.seqs[-1:]
            for seq in required_seqs:
                if seq < snapshot.read_from_seq and seq not in listed_seqs:
                    return f"its snapshot lacks the decision with seq {seq}, whose call is not finished"
        for incarnation, entry in entries.items():
            finished_seq = self._finished_seq.get(incarnation, 0)
            if entry.first_seq < finished_seq and finished_seq not in entry.seqs:
                return f"its snapshot lists a call that has ended at seq {finished_seq}"
        return None
