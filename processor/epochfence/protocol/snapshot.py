"""Snapshots index a partition's unfinished calls, so that a new client need not read the whole log.

The client reads the listed decisions, then everything from `read_from_seq` on. A call is listed while it is open or has
an effect that needs an operator.

Each entry is a list of *marks*. A mark is a decision's sequence number (`seq`), negated if the decision is a failed
undo that escalates the call. Such undos are retried indefinitely, so only the first few and the newest of a streak are
kept. Example: `[7, 9, -12, -15]` is a call that opened, timed out, and then failed its undo twice.
"""

from typing import Final, NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import EventType, Reason, Verdict

MAX_CONSECUTIVE_RETRY_MARKS: Final = 12
"""The undo backoff has reached its cap after this many failures, so further ones do not affect it."""
MAX_MARKS: Final = 256
"""An entry of this size stops growing and is left out of snapshots. Only repeatedly resent events cause that."""


def to_snapshot_mark(decision: Decision) -> int:
    """Return the decision's mark, or 0 if it changes nothing and need not be listed."""
    if decision.incarnation is None or decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
        return 0
    if decision.verdict is Verdict.REJECT and decision.event in (EventType.TOOL_CALL, EventType.TIMEOUT):
        return 0
    if decision.verdict is Verdict.ESCALATE and decision.event is EventType.COMPENSATION:
        return -decision.seq
    return decision.seq


class SnapshotEntry:
    """The marks of one unfinished call. `omitted` counts the failed undos dropped from streaks."""

    def __init__(self, tool: str, incarnation: int, marks: list[int], omitted: int = 0) -> None:
        self.tool = tool
        self.incarnation = incarnation
        self.marks = marks
        self.omitted = omitted

    @property
    def seqs(self) -> list[int]:
        return [abs(mark) for mark in self.marks]

    @property
    def first_seq(self) -> int:
        return abs(self.marks[0])

    def add(self, mark: int) -> None:
        marks = self.marks
        if len(marks) >= MAX_MARKS:
            return
        if mark < 0 and len(marks) >= MAX_CONSECUTIVE_RETRY_MARKS and max(marks[-MAX_CONSECUTIVE_RETRY_MARKS:]) < 0:
            marks[-1] = mark
            self.omitted += 1
        else:
            marks.append(mark)


class Snapshot(NamedTuple):
    """The unfinished calls as of decision `seq`.

    `read_from_seq` equals `seq` if all calls fit. Otherwise it is the first decision of the oldest call left out.
    """

    seq: int
    read_from_seq: int
    entries: list[SnapshotEntry]

    def seqs_to_look_up(self, tool_prefix: str = "") -> list[int]:
        """Return the sorted seqs before `read_from_seq` for tools whose names start with `tool_prefix`."""
        matching = [entry for entry in self.entries if entry.tool.startswith(tool_prefix)]
        return sorted(seq for entry in matching for seq in entry.seqs if seq < self.read_from_seq)


class UnfinishedIndex:
    """The processor's live index of unfinished calls, by call_id, oldest first."""

    def __init__(self) -> None:
        self.entries: dict[str, SnapshotEntry] = {}

    def record_decision(self, record: CallRecord, mark: int) -> None:
        """Update the index from a decision's mark and the resulting call record."""
        # Reported and flagged effects arrived late and are not undone automatically, so they need an operator.
        if record.closed and not record.has_reported_effect and not record.has_flagged_effect:
            if record.call_id in self.entries:
                del self.entries[record.call_id]
            return
        entry = self.entries.get(record.call_id)
        if entry is None:
            self.entries[record.call_id] = SnapshotEntry(record.tool, record.incarnation or 0, [mark])
        else:
            entry.add(mark)

    def remove_expired(self, call_ids: list[str]) -> None:
        """Remove expired calls. A closed call is still listed at that point only if its effect needs an operator."""
        for call_id in call_ids:
            self.entries.pop(call_id, None)

    def build_snapshot(self, seq: int, max_entries: int) -> Snapshot:
        """Build a snapshot of the oldest calls as of decision `seq`. The entries are shared, not copied."""
        entries: list[SnapshotEntry] = []
        for entry in self.entries.values():
            if len(entries) >= max_entries or len(entry.marks) >= MAX_MARKS:
                return Snapshot(seq, entry.first_seq, entries)
            entries.append(entry)
        return Snapshot(seq, seq, entries)
