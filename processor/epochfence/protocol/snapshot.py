"""A snapshot says where the decisions about a partition's unfinished calls are (protocol, *Snapshots*).

A client that reads the listed decisions, and then all decisions from `read_from_seq` on, finds the same open work as a
client that reads the whole partition.

1. A call is listed while it is open, or while an effect of it needs an operator.
2. Its entry has the `seq` of each decision since then, except rejected ToolCalls and Timeouts, which change nothing.
3. An escalated undo is retried for ever. Of such failures in a row, the entry has the first ones and the newest.
"""

from typing import Final, NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import EventType, Reason, Verdict

RETRIES_IN_A_ROW: Final = 12
"""After this many failures the backoff of an undo has reached its cap, so their exact number changes nothing."""
MAX_MARKS: Final = 256
"""An entry stops growing here, and is not listed. Only a sender that repeats itself gets so far."""


def mark_of(decision: Decision) -> int:
    """The number that stands for a decision in an entry: its `seq`, negated for rule 3. 0 if it is left out."""
    if decision.incarnation is None or decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
        return 0
    if decision.verdict is Verdict.REJECT and decision.event in (EventType.TOOL_CALL, EventType.TIMEOUT):
        return 0
    if decision.verdict is Verdict.ESCALATE and decision.event is EventType.COMPENSATION:
        return -decision.seq
    return decision.seq


class SnapshotEntry:
    """The decisions about one unfinished call. `omitted` counts the failures that rule 3 has left out."""

    def __init__(self, tool: str, incarnation: int, marks: list[int], omitted: int = 0) -> None:
        self.tool = tool
        self.incarnation = incarnation
        self.marks = marks
        self.omitted = omitted

    @property
    def seqs(self) -> list[int]:
        """The `seq` of each listed decision, ascending."""
        return [abs(mark) for mark in self.marks]

    @property
    def first_seq(self) -> int:
        """The `seq` of the oldest listed decision."""
        return abs(self.marks[0])

    def add(self, mark: int) -> None:
        """Add the call's next decision."""
        marks = self.marks
        if len(marks) >= MAX_MARKS:
            return
        if mark < 0 and len(marks) >= RETRIES_IN_A_ROW and max(marks[-RETRIES_IN_A_ROW:]) < 0:
            marks[-1] = mark
            self.omitted += 1
        else:
            marks.append(mark)


class Snapshot(NamedTuple):
    """The unfinished calls after the decision `seq`. A call without an entry has its decisions from `read_from_seq` on.

    `read_from_seq` is `seq`, unless the entries have not all fitted.
    """

    seq: int
    read_from_seq: int
    entries: list[SnapshotEntry]

    def seqs_to_look_up(self, tool_prefix: str = "") -> list[int]:
        """The listed decisions before `read_from_seq` of the tools whose names begin with the prefix, ascending."""
        wanted = [entry for entry in self.entries if entry.tool.startswith(tool_prefix)]
        return sorted(seq for entry in wanted for seq in entry.seqs if seq < self.read_from_seq)


class UnfinishedIndex:
    """The entries of a partition's unfinished calls by call_id, in the order of their first decisions."""

    def __init__(self) -> None:
        self.entries: dict[str, SnapshotEntry] = {}

    def note(self, after: CallRecord, mark: int) -> None:
        """Take a decision by its mark, and the record that it has led to."""
        if after.closed and not after.has_reported_effect and not after.has_flagged_effect:
            self.entries.pop(after.call_id, None)
            return
        entry = self.entries.get(after.call_id)
        if entry is None:
            self.entries[after.call_id] = SnapshotEntry(after.tool, after.incarnation or 0, [mark])
        else:
            entry.add(mark)

    def forget(self, call_ids: list[str]) -> None:
        """Drop the calls that the processor has forgotten. Only a call with a reported effect is still listed then."""
        for call_id in call_ids:
            self.entries.pop(call_id, None)

    def snapshot(self, seq: int, max_entries: int) -> Snapshot:
        """The snapshot after the decision `seq`, with the oldest calls. It shares its entries with this index."""
        listed: list[SnapshotEntry] = []
        for entry in self.entries.values():
            if len(listed) >= max_entries or len(entry.marks) >= MAX_MARKS:
                return Snapshot(seq, entry.first_seq, listed)
            listed.append(entry)
        return Snapshot(seq, seq, listed)
