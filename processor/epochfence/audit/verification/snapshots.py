"""Verifies a partition's snapshots against its decisions, since the hash chain does not cover them.

A snapshot lists the sequence numbers (seqs) of the decisions about each unfinished call. Clients start from it instead
of reading the whole partition, so if it omitted a booking's timeout, they would miss that its undo is due.

For each transaction, `_apply` updates the expected list. If the transaction carries a snapshot, `_find_mismatch` checks
that it omits nothing, and makes no finished call look unfinished.

Each decision has a *mark*, which says whether a snapshot lists it:

    seq    required
    -seq   optional: a failed undo that went to an operator, of which there can be any number
    0      not listed, because it changed nothing
"""

from typing import Final

from epochfence.log.interface import RecordWithSnapshot
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.snapshot import Snapshot, SnapshotEntry, to_snapshot_mark
from epochfence.protocol.vocabulary import Status, Verdict
from epochfence.wire.errors import DecodeError
from epochfence.wire.snapshots import decode_snapshot

_UNKNOWN_TOOL: Final = ""
_MAX_TRACKED_CALLS: Final = 20_000
"""Bounds memory use. Ten times the number of calls that a snapshot can list."""


class SnapshotChecker:
    """Calls are keyed by incarnation, the offset of the event that opened them."""

    def __init__(self) -> None:
        self._expected: dict[int, SnapshotEntry] = {}
        self._late_effect_at_ms: dict[int, int] = {}
        """Calls whose effect arrived after they finished, and gets no undo. They are listed again until they expire."""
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
        mark = to_snapshot_mark(decision)
        if not mark:
            return
        incarnation = decision.incarnation or 0  # never None for a listed decision
        awaits_undo = decision.unsettled
        accepts_result_or_undo = decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
        if decision.reported and accepts_result_or_undo:
            self._expected.setdefault(incarnation, SnapshotEntry(decision.tool or _UNKNOWN_TOOL, incarnation, []))
            self._expected[incarnation].add(mark)
            self._late_effect_at_ms[incarnation] = stream_time_ms
        elif accepts_result_or_undo and not awaits_undo:
            self._expected.pop(incarnation, None)
            self._late_effect_at_ms.pop(incarnation, None)
            if len(self._finished_seq) < _MAX_TRACKED_CALLS:
                self._finished_seq[incarnation] = decision.seq
        elif incarnation in self._expected:
            self._expected[incarnation].add(mark)
        elif len(self._expected) < _MAX_TRACKED_CALLS:
            has_final_outcome = decision.status is Status.COMMITTED
            starts_tool_or_undo = decision.dispatch is not None or decision.starts_epoch_by_hand
            has_work_left = not has_final_outcome or awaits_undo or starts_tool_or_undo
            tracks_late_effects = decision.rules_version > 1  # the protocol's first version did not list them
            has_late_effect = not has_work_left and decision.orphaned_effect and tracks_late_effects
            if has_work_left or has_late_effect:
                self._expected[incarnation] = SnapshotEntry(decision.tool or _UNKNOWN_TOOL, incarnation, [mark])
            if has_late_effect:
                self._late_effect_at_ms[incarnation] = stream_time_ms

    def _evict_expired(self) -> None:
        for incarnation, late_effect_ms in list(self._late_effect_at_ms.items()):
            if late_effect_ms < self._expiry_cutoff_ms:
                del self._late_effect_at_ms[incarnation]
                del self._expected[incarnation]

    def _find_mismatch(self, snapshot: Snapshot) -> str | None:
        entries = {entry.incarnation: entry for entry in snapshot.entries}
        for incarnation, expected in self._expected.items():
            # Clients read everything from `read_from_seq` on, so this call and the newer ones after it need no entry.
            if expected.first_seq >= snapshot.read_from_seq:
                break
            entry = entries.get(incarnation)
            # Clients select entries by tool, so they would miss one under the wrong tool.
            listed_seqs = entry.seqs if entry is not None and expected.tool in (_UNKNOWN_TOOL, entry.tool) else []
            # The latest decision is required, whatever its mark.
            required_seqs = [mark for mark in expected.marks if mark > 0] + expected.seqs[-1:]
            for seq in required_seqs:
                if seq < snapshot.read_from_seq and seq not in listed_seqs:
                    return f"its snapshot lacks the decision with seq {seq}, whose call is not finished"
        for incarnation, entry in entries.items():
            finished_seq = self._finished_seq.get(incarnation, 0)
            if entry.first_seq < finished_seq and finished_seq not in entry.seqs:
                return f"its snapshot lists a call that has ended at seq {finished_seq}"
        return None
