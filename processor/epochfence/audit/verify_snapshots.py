"""Verifies a partition's snapshots against its decisions, since the hash chain does not cover them.

A snapshot is an index, attached to the last decision of some transactions, that lists the seqs of the decisions about
each unfinished call. Clients start from it instead of reading the whole partition. So it must not omit a decision about
an unfinished call, or make a finished call look open.
"""

from typing import Final

from epochfence.log.interface import RecordWithSnapshot
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.snapshot import Snapshot, SnapshotEntry, mark_of
from epochfence.protocol.vocabulary import Status, Verdict
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.wire.errors import DecodeError
from epochfence.wire.snapshots import decode_snapshot

_MAX_CALLS: Final = 20_000
"""Bounds memory use. Ten times the number of calls that a snapshot can list."""


class SnapshotCheck:
    """Rebuilds the expected snapshot. Calls are keyed by incarnation, the offset of the event that opened them."""

    def __init__(self) -> None:
        self._unfinished: dict[int, SnapshotEntry] = {}
        self._reported_ms: dict[int, int] = {}
        """The stream time at which a closed call had a late effect reported. It is listed until it expires."""
        self._ended_seq: dict[int, int] = {}
        """The final seq of each call that finished since the last snapshot."""
        self._forgotten_before_ms = 0
        self._retention_ms = 0

    def fault_in(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> str | None:
        """Apply the next valid transaction. If it carries a faulty snapshot, return a description of the fault."""
        for logged in transaction:
            if logged.decision is not None:
                self._take(logged.decision, checkpoint.stream_time_ms)
        # A change of retention takes effect one transaction later.
        retention_ms = self._retention_ms or checkpoint.retention_ms
        self._forgotten_before_ms = max(self._forgotten_before_ms, checkpoint.stream_time_ms - retention_ms)
        self._retention_ms = checkpoint.retention_ms
        record = transaction[-1].record
        if not isinstance(record, RecordWithSnapshot):
            return None
        try:
            snapshot = decode_snapshot(record.snapshot, checkpoint)
        except DecodeError as error:
            return f"its snapshot cannot be read, so clients ignore it: {error}"
        self._forget()
        fault = self._compare(snapshot)
        self._ended_seq.clear()
        return fault

    def _take(self, decision: Decision, stream_time_ms: int) -> None:
        # The mark is the decision's seq, negated for a failed undo that escalates, or 0 if snapshots omit it.
        mark = mark_of(decision)
        if not mark:
            return
        call = decision.incarnation or 0
        if decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and not decision.unsettled:
            self._unfinished.pop(call, None)
            self._reported_ms.pop(call, None)
            if len(self._ended_seq) < _MAX_CALLS:
                self._ended_seq[call] = decision.seq
        elif call in self._unfinished:
            self._unfinished[call].add(mark)
        elif len(self._unfinished) < _MAX_CALLS:
            is_open = decision.status is not Status.COMMITTED or decision.unsettled or decision.dispatch is not None
            is_reported = not is_open and decision.orphaned_effect and decision.rules_version > 1
            if is_open or is_reported:
                self._unfinished[call] = SnapshotEntry(decision.tool or "", call, [mark])
            if is_reported:
                self._reported_ms[call] = stream_time_ms

    def _forget(self) -> None:
        for call, reported_ms in list(self._reported_ms.items()):
            if reported_ms < self._forgotten_before_ms:
                del self._reported_ms[call]
                del self._unfinished[call]

    def _compare(self, snapshot: Snapshot) -> str | None:
        listed = {entry.incarnation: entry for entry in snapshot.entries}
        for call, expected in self._unfinished.items():
            # Clients read everything from `read_from_seq` on, so newer calls need no entry.
            if expected.first_seq >= snapshot.read_from_seq:
                break
            entry = listed.get(call)
            seqs = entry.seqs if entry is not None and expected.tool in ("", entry.tool) else []
            # A snapshot may omit repeated undo failures (negative marks), but never the latest decision.
            needed = [mark for mark in expected.marks if mark > 0] + expected.seqs[-1:]
            for seq in needed:
                if seq < snapshot.read_from_seq and seq not in seqs:
                    return f"its snapshot lacks the decision with seq {seq}, whose call is not finished"
        for call, entry in listed.items():
            ended_seq = self._ended_seq.get(call, 0)
            if entry.first_seq < ended_seq and ended_seq not in entry.seqs:
                return f"its snapshot lists a call that has ended at seq {ended_seq}"
        return None
