"""Checks the snapshots of a partition, which the chain does not cover.

The processor makes them from its records. This check uses only the decisions: a start from a snapshot must get those
about each unfinished call, and must not take a finished call for an open one.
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
"""No more calls are followed at a time. That is ten times the number that a snapshot lists."""


class SnapshotCheck:
    """Give it each transaction of a partition that counts. All calls are known by their incarnations."""

    def __init__(self) -> None:
        self._unfinished: dict[int, SnapshotEntry] = {}
        self._reported_ms: dict[int, int] = {}
        """The closed calls with a reported effect, and the stream time of the report. They may be forgotten."""
        self._ended_seq: dict[int, int] = {}
        """The calls that have ended since the last snapshot."""
        self._forgotten_before_ms = 0
        self._retention_ms = 0

    def fault_in(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> str | None:
        """Take a transaction. Returns what is wrong with the snapshot on its last decision, if it has one."""
        for logged in transaction:
            if logged.decision is not None:
                self._take(logged.decision, checkpoint.stream_time_ms)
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
            if expected.first_seq >= snapshot.read_from_seq:
                break
            entry = listed.get(call)
            seqs = entry.seqs if entry is not None and expected.tool in ("", entry.tool) else []
            needed = [mark for mark in expected.marks if mark > 0] + expected.seqs[-1:]
            for seq in needed:
                if seq < snapshot.read_from_seq and seq not in seqs:
                    return f"its snapshot lacks the decision with seq {seq}, whose call is not finished"
        for call, entry in listed.items():
            ended_seq = self._ended_seq.get(call, 0)
            if entry.first_seq < ended_seq and ended_seq not in entry.seqs:
                return f"its snapshot lists a call that has ended at seq {ended_seq}"
        return None
