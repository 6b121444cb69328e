"""Choose the *cut* of a Kafka partition: the point before which the archiver may delete its records.

A cut is at a checkpoint, which ends a processor transaction. The processor must be able to rebuild each row of its
state table from the log, so each row limits the cut. Suppose the checkpoints after decisions 100, 200 and 300 are old
enough, but a call opened at 250 is still in the table. The cut is then at 200.

A row can also be a *ledger*: an append-only list, such as the calls of one conversation, which may block the cut for
years. `BlockingLedgers` proposes a *carryover* for it: a new entry that makes the older ones unnecessary.
"""

from collections import deque
from collections.abc import Iterable
from functools import reduce
from typing import NamedTuple

from epochfence.audit.archive import read_checkpointed_records
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.log.archive_marks import needs_only_newest_entry
from epochfence.operations.archiving.ledgers import BlockingLedgers, LedgerCarryover
from epochfence.operations.archiving.segments import read_checkpoints
from epochfence.operations.archiving.table_reader import NO_LIMIT, TableReader, get_next_call_offset
from epochfence.protocol import ledgers
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import OutputDecoder


class _CutLimit(NamedTuple):
    """The oldest record that a cut must keep, given in whichever of three ways is known."""

    offset: int = NO_LIMIT  # in the input topic `tool-calls`
    seq: int = NO_LIMIT  # a decision's sequence number within its partition
    time_ms: int = NO_LIMIT

    def allows(self, cut: Checkpoint) -> bool:
        return get_next_call_offset(cut) <= self.offset and cut.seq < self.seq and cut.stream_time_ms < self.time_ms

    def find_last_allowed(self, candidates: Iterable[tuple[int, Checkpoint]]) -> tuple[int, Checkpoint] | None:
        last_allowed = None
        for end_offset, checkpoint in candidates:
            if self.allows(checkpoint):
                last_allowed = end_offset, checkpoint
        return last_allowed

    def intersect(self, other: "_CutLimit") -> "_CutLimit":
        return _CutLimit(min(self.offset, other.offset), min(self.seq, other.seq), min(self.time_ms, other.time_ms))


class Cut(NamedTuple):
    end_offset: int  # the first offset of `decisions` that stays in the log
    checkpoint: Checkpoint | None  # the last archived one, or None if nothing can be archived
    decision_count: int
    blocked_by: list[str]  # the keys of the table rows that prevent a later cut
    carryovers: list[LedgerCarryover]  # writes that would allow a later cut


class CutFinder:
    def __init__(self, log: ClusterSource, decoder: OutputDecoder, table: TableReader) -> None:
        self._log = log
        self._decisions_topic = log.facts.decisions_topic
        self._decoder = decoder
        self._table = table

    def find_cut(
        self, partition: int, cutoff_ms: int, now_ms: int, retained_ids: set[str], *, dry_run: bool = False
    ) -> Cut:
        """Find the latest checkpoint before `cutoff_ms` that keeps the records of every row in the partition's table.

        A real run first sends a no-op event, which expires old rows, and later the carryovers. A dry run sends nothing,
        so it simulates both. `retained_ids` are the old but unexpired calls, which conversations must go on listing.
        """
        history, topic = self._log.partition(partition), self._decisions_topic
        bounds = history.bounds(topic)
        begin, end = bounds.earliest, fetch_offset_for_time(history, topic, cutoff_ms)
        table_checkpoint, rows = self._table.read_old_rows(partition, end)
        newest = deque(read_checkpoints(self._log, partition, begin, end), maxlen=1)
        if table_checkpoint is None or not newest:
            return Cut(begin, checkpoint=None, decision_count=0, blocked_by=[], carryovers=[])
        _, cut_by_age = newest[0]

        retained_since_ms = now_ms - table_checkpoint.retention_ms
        if dry_run:  # the no-op event would have expired the older rows
            rows = [row for row in rows if (row.closed_at_ms or now_ms) >= retained_since_ms]
        rows.sort(key=lambda row: row.opened_at_ms)
        limits = {row.call_id: _get_cut_limit(row) for row in rows}

        # Propose carryovers for the ledgers in the way. One that already has an "archived" mark needs nothing older.
        blocking_ledgers = BlockingLedgers(row for row in rows if not limits[row.call_id].allows(cut_by_age))
        idle_since_ms = min(cutoff_ms, retained_since_ms)  # a ledger with an entry since then is still in use
        decisions = read_checkpointed_records(self._log, partition, bounds)  # only complete transactions
        blocking_ledgers.scan(decisions, self._decoder, idle_since_ms, retained_ids)
        limits |= {key: _CutLimit(seq=seq) for key, seq in blocking_ledgers.archive_mark_seqs.items()}
        if dry_run:  # the proposed carryovers would have lifted these limits
            limits |= {carryover.record.call_id: _CutLimit() for carryover in blocking_ledgers.carryovers}

        # A restarting processor needs the transaction that last updated the table, so that must stay too. In a dry run,
        # it would have been that of the no-op event, one decision later.
        recovery_limit = _CutLimit(seq=table_checkpoint.seq + (1 if dry_run else 0))
        tightest = reduce(_CutLimit.intersect, limits.values(), recovery_limit)

        candidates = newest if tightest.allows(cut_by_age) else read_checkpoints(self._log, partition, begin, end)
        cut_offset, cut = tightest.find_last_allowed(candidates) or (begin, None)
        blocked_by = [key for key, limit in limits.items() if not limit.allows(cut_by_age)]
        decision_count = 0 if cut is None else cut.seq - self._read_first_seq(partition, begin, cut_offset) + 1
        return Cut(cut_offset, cut, decision_count, blocked_by, blocking_ledgers.carryovers)

    def _read_first_seq(self, partition: int, begin: int, end: int) -> int:
        first = next(self._log.partition(partition).read(self._decisions_topic, begin, end))
        return self._decoder.peek(first.value).seq


def _get_cut_limit(row: CallRecord) -> _CutLimit:
    """Return the oldest log record that a table row needs. Calls and ledgers are both stored as `CallRecord`."""
    opening_offset = row.incarnation  # where in `tool-calls` the row was opened
    if opening_offset is None:
        # A call that was cancelled before it opened has no `tool-calls` offset, so fall back to its time.
        return _CutLimit(time_ms=row.opened_at_ms)
    name = row.call_id.removeprefix(ledgers.LEDGER_ROW_PREFIX)
    if ledgers.is_ledger_key(row.call_id) and needs_only_newest_entry(name) and row.commit_seq:
        return _CutLimit(seq=row.commit_seq)  # for a ledger, the seq of its newest entry
    return _CutLimit(offset=opening_offset)
