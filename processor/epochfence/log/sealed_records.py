"""Keep consumers of `decisions` from acting on half of a transaction (docs/protocol.md, "The seal").

A delayed Kafka commit can expose decisions 4 and 5 of a processor that then crashes, and whose successor decides them
differently. So decisions are buffered until they are *sealed*: a checkpoint ends their transaction, and continues the
previous checkpoint. That normally happens in the same fetch. Those that are never sealed are *void*, and dropped.

A lost decision makes all later ones void. So every reader must also call `raise_if_stuck` or `raise_if_cut_off`.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.log.gap_watch import GapWatch, lost_decisions_error, update_gap_watch
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.reader import FetchedBatch
from epochfence.logger import Logger
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

log = Logger()

_MAX_BUFFERED_BYTES = 64 << 20


class SealedBatch(NamedTuple):
    """Sealed records, and two offsets per partition. They differ if the log ends in half a transaction."""

    records: list[CommittedRecord]
    resume_offsets: dict[int, int]
    """Where a new reader can start: before that half."""
    delivered_offsets: dict[int, int]
    """How far this reader has caught up: past that half, since its checkpoint may never come. Never past a gap."""


class SealFilter:
    """Buffers decisions per partition until they are sealed. Those before `start_offsets` are checked but dropped."""

    def __init__(self, topic: str, decoder: OutputDecoder, start_offsets: Mapping[int, int] | None = None) -> None:
        self._topic = topic
        self._decoder = decoder
        self._start_offsets = start_offsets or {}
        self._read_offsets: Mapping[int, int] = {}
        self._seals: dict[int, Seal[CommittedRecord]] = {}
        self._buffered_bytes: dict[int, int] = {}
        self._partitions_with_void_tail: set[int] = set()  # nothing was sealed since their last void decision
        self._partitions_at_end: set[int] = set()
        self.gap_watches: dict[int, GapWatch] = {}

    def begin_at(self, read_offsets: Mapping[int, int]) -> None:
        """Say where reading begins. From offset 0 nothing is archived, so the first decision must have seq 1."""
        self._read_offsets = read_offsets

    def add(self, record: CommittedRecord) -> list[CommittedRecord]:
        """Add a partition's next record and return the records that it seals.

        An undecodable record is passed through for the caller to reject. Raises LogError if decisions are missing.
        """
        partition = record.partition
        seal = self._seals.get(partition)
        if seal is None:
            seal = self._seals[partition] = Seal(at_log_start=self._read_offsets.get(partition) == 0)
        try:
            seq, checkpoint = self._decoder.peek(record.value)
        except DecodeError:
            return [record]
        sealed = seal.add(record, seq, checkpoint)
        void = seal.drain_void()
        if void:
            self._record_void(partition, void)
        if checkpoint is not None:
            self._watch_gap(record, seal)
        if sealed:
            if seal.lost_seq is not None:
                raise lost_decisions_error(self._topic, partition, seal.lost_seq)
            self._partitions_with_void_tail.discard(partition)
        self._update_buffered_bytes(record, len(seal.unsealed))
        start = self._start_offsets.get(partition, 0)
        if sealed and sealed[0].offset < start:
            return [sealed_record for sealed_record in sealed if sealed_record.offset >= start]
        return sealed

    def _watch_gap(self, record: CommittedRecord, seal: Seal[CommittedRecord]) -> None:
        watch = update_gap_watch(self.gap_watches.pop(record.partition, None), seal, record.timestamp_ms)
        if watch is not None:
            self.gap_watches[record.partition] = watch

    def add_batch(self, batch: FetchedBatch) -> SealedBatch:
        records: list[CommittedRecord] = []
        resume_offsets: dict[int, int] = {}
        for record in batch.records:
            sealed = self.add(record)
            if sealed:
                records += sealed
                resume_offsets[record.partition] = record.offset + 1
        delivered_offsets: dict[int, int] = {}
        for partition, offset in batch.next_offsets.items():
            if partition in batch.at_end:
                # There is nothing more to fetch here, so `select_partitions_to_pause` must not favor this partition.
                self._buffered_bytes.pop(partition, None)
            is_checkpoint_expected = partition not in batch.at_end and bool(self.get_unsealed(partition))
            watch = self.gap_watches.get(partition)
            if not is_checkpoint_expected and not (watch and watch.is_gap()):
                delivered_offsets[partition] = offset
            if self._can_resume_at(partition, offset):
                resume_offsets[partition] = offset
        return SealedBatch(records, resume_offsets, delivered_offsets)

    def _can_resume_at(self, partition: int, fetched_to: int) -> bool:
        """A new reader trusts the first checkpoint that it sees, so it must start right after a sealed decision."""
        is_last_decision_sealed = partition not in self._partitions_with_void_tail and not self.get_unsealed(partition)
        return is_last_decision_sealed and fetched_to >= self._start_offsets.get(partition, 0)

    def _update_buffered_bytes(self, record: CommittedRecord, unsealed_count: int) -> None:
        if unsealed_count:
            earlier_bytes = self._buffered_bytes.get(record.partition, 0) if unsealed_count > 1 else 0
            self._buffered_bytes[record.partition] = earlier_bytes + len(record.value or b"")
        else:
            self._buffered_bytes.pop(record.partition, None)

    def _record_void(self, partition: int, void: list[CommittedRecord]) -> None:
        self._partitions_with_void_tail.add(partition)
        log.info(
            "void decisions are skipped",
            topic=self._topic,
            partition=partition,
            from_offset=void[0].offset,
            to_offset=void[-1].offset,
            decisions=len(void),
        )

    def find_stuck(self, batch: FetchedBatch) -> dict[int, int]:
        """Return the missing seq of each partition that cannot go on. Call it after each fetch, even if empty."""
        self._partitions_at_end.difference_update(batch.next_offsets)
        self._partitions_at_end.update(batch.at_end)
        return {
            partition: watch.seq
            for partition, watch in self.gap_watches.items()
            if partition in self._partitions_at_end and watch.is_cut_off()
        }

    def raise_if_stuck(self, batch: FetchedBatch) -> None:
        """Like `find_stuck`, but raise LogError."""
        for partition, seq in self.find_stuck(batch).items():
            raise lost_decisions_error(self._topic, partition, seq)

    def raise_if_cut_off(self, partition: int) -> None:
        """At the end of a finite read, raise LogError if a missing decision has made all later ones void."""
        seal = self._seals.get(partition)
        if seal is not None and seal.trailing_gap_seq is not None:
            raise lost_decisions_error(self._topic, partition, seal.trailing_gap_seq)

    def get_unsealed(self, partition: int) -> list[CommittedRecord]:
        seal = self._seals.get(partition)
        return [] if seal is None else seal.unsealed

    def select_partitions_to_pause(self, partitions: Iterable[int]) -> set[int]:
        """When over the memory limit, select all partitions except the fullest, so that it can drain."""
        if len(self._buffered_bytes) < 2 or sum(self._buffered_bytes.values()) <= _MAX_BUFFERED_BYTES:
            return set()
        largest = max(self._buffered_bytes, key=self._buffered_bytes.__getitem__)
        return set(partitions) - {largest}
