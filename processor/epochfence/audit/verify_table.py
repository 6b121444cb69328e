"""Compares the epoch table with the state that `audit verify` gets by replaying the log.

The epoch table is a compacted topic with one record per call, plus a checkpoint with the seq of the last decision that
it reflects. The verifier loads it first and calls `compare` when the replay reaches that seq. Reading the table before
the decisions guarantees that they include this seq, even while a processor is running.
"""

from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import fields

from epochfence.audit.archive import Archive
from epochfence.audit.verify_findings import first_difference
from epochfence.audit.verify_on_disk import new_dict
from epochfence.log.archive_marks import is_taken_up
from epochfence.log.interface import TABLE_MAX_BEHIND, PartitionHistory
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.errors import DecodeError

_FIELDS = tuple(field.name for field in fields(CallRecord))
_POINT_FIELDS = tuple(field.name for field in fields(Checkpoint))

Report = Callable[[str | None, str, str | None, object, object], None]
"""Called with (call_id, detail, field, value in the table, replayed value)."""


def has_lost_its_end(history: PartitionHistory, topic: str, read_to: int, at_seq: int, last_seq: int) -> bool:
    """Whether the table lags further behind the decisions than a processor ever lets it.

    The table had `table_seq` when it was read up to `end_offset`. A newer checkpoint since then means that the
    processor has merely moved on, and nothing was lost.
    """
    if last_seq - at_seq < TABLE_MAX_BEHIND:
        return False
    records = history.read(topic, read_to, history.bounds(topic).high_watermark)
    return not any(record.key == CHECKPOINT_KEY for record in records)


class TableCheck:
    """Loads one partition of the epoch table, keeping the latest value of each key."""

    def __init__(self, archive: Archive, number: int, report: Report, on_disk: bool = False) -> None:
        self._report = report
        self._decoder = OutputDecoder(archive.lookup)
        self.there = archive.partitions[number].has_table
        self._lowest_seq = archive.partitions[number].table_seq
        self._history = archive.partition(number)
        self._topic = archive.facts.table_topic
        bounds = self._history.bounds(self._topic)
        self._read_to = bounds.high_watermark
        self._newest: MutableMapping[bytes, bytes] = new_dict(on_disk)
        for record in self._history.read(self._topic, *bounds):
            if record.value is None:
                self._newest.pop(record.key or b"", None)
            else:
                self._newest[record.key or b""] = record.value
        self._checkpoint: Checkpoint | None = None
        self.readable = True
        self.compared = False
        value = self._newest.pop(CHECKPOINT_KEY, None)
        self.records = len(self._newest)
        if value is not None:
            try:
                self._checkpoint = self._decoder.checkpoint(value)
            except DecodeError as error:
                self.readable = False
                report(None, f"its checkpoint cannot be read: {error}", None, None, None)

    @property
    def at_seq(self) -> int | None:
        if self._checkpoint is None:
            return None
        return self._checkpoint.seq

    def is_behind(self, last_seq: int) -> bool:
        """Whether the table is further behind `last_seq` than allowed."""
        if self.at_seq is None or self.at_seq >= last_seq:
            return False
        if self._lowest_seq is not None:
            return self.at_seq < self._lowest_seq
        return has_lost_its_end(self._history, self._topic, self._read_to, self.at_seq, last_seq)

    def compare(
        self,
        stated: Checkpoint | None,
        calls: Mapping[str, CallRecord],
        untrusted: Callable[[str], bool],
        after_seq: int,
    ) -> int:
        """Report each difference from the replayed calls, and return the number of calls compared.

        `expected_checkpoint` is that of the decision with the same seq, or None if it is itself faulty. Calls last
        changed at or before `base_seq` predate the replay and are skipped.
        """
        self.compared = True
        if stated is not None and self._checkpoint != stated:
            what = "its checkpoint is not that of the decision with the same seq"
            self._report(None, what, *first_difference(_POINT_FIELDS, self._checkpoint, stated))
        compared = 0
        for key, value in self._newest.items():
            call_id = key.decode("utf-8", "replace")
            if untrusted(call_id):
                continue
            is_compared = self._compare(call_id, value, calls.get(call_id), after_seq)
            if is_compared and not is_ledger_row(key):
                compared += 1
        for call_id in calls:
            if call_id.encode() not in self._newest and not untrusted(call_id):
                self._report(call_id, "the table lacks this call", "call_id", None, call_id)
        self._newest = {}
        return compared

    def _compare(self, call_id: str, value: bytes, folded: CallRecord | None, after_seq: int) -> bool:
        """Compare one record. Returns whether that was possible."""
        try:
            record = self._decoder.record(value)
        except DecodeError as error:
            self._report(call_id, f"its record cannot be read: {error}", None, None, None)
            return True
        # Skip records that predate the replay, and ledgers that were rebuilt without their archived beginning.
        if (folded is None and record.seq <= after_seq) or is_taken_up(record):
            return False
        if folded is None:
            self._report(call_id, "the table has a call that the fold does not have", "call_id", call_id, None)
        elif record != folded:
            name = next(name for name in _FIELDS if getattr(record, name) != getattr(folded, name))
            self._report(call_id, "the table differs from the fold", name, getattr(record, name), getattr(folded, name))
        return True
