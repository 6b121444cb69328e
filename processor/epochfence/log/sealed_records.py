"""Keep consumers of `decisions` from acting on half of a transaction (docs/protocol.md, "The seal").

A delayed Kafka commit can expose decisions 4 and 5 of a processor that then crashes, and whose successor decides them
differently. So decisions are buffered until they are *sealed*: a checkpoint ends their transaction, and continues the
previous checkpoint. That normally happens in the same fetch. Those that are never sealed are *void*, and dropped.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.errors import LogError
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
    """How far this reader has caught up: past that half, since its checkpoint may never come."""


def lost_decisions_error(topic: str, partition: int, seq: int) -> LogError:
    return LogError(
        f"{topic}[{partition}]: seq {seq} is missing: decisions were lost. `epochfence audit verify` lists all faults"
    )


class SealFilter:
    """Buffers decisions per partition until they are sealed. Those before `start_offsets` are checked but dropped."""

    def __init__(self, topic: str, decoder: OutputDecoder, start_offsets: Mapping[int, int] | None = None) -> None:
        self._topic = topic
        self._decoder = decoder
        self._start_offsets = start_offsets or {}
        self._seals: dict[int, Seal[CommittedRecord]] = {}
        self._buffered_bytes: dict[int, int] = {}
        self._partitions_with_void_tail: set[int] = set()  # nothing was sealed since their last void decision

    def add(self, record: CommittedRecord) -> list[CommittedRecord]:
        """Add a partition's next record and return the records that it seals.

        An undecodable record is passed through for the caller to reject. Raises LogError if decisions are missing.
        """
        partition = record.partition
        seal = self._seals.get(partition)
        if seal is None:
            seal = self._seals[partition] = Seal()
        try:
            seq, checkpoint = self._decoder.peek(record.value)
        except DecodeError:
            return [record]
        sealed = seal.add(record, seq, checkpoint)
        void = seal.drain_void()
        if void:
            self._record_void(partition, void)
        if sealed:
            if seal.lost_seq is not None:
                raise lost_decisions_error(self._topic, partition, seal.lost_seq)
            self._partitions_with_void_tail.discard(partition)
        self._update_buffered_bytes(record, len(seal.unsealed))
        start = self._start_offsets.get(partition, 0)
        if sealed and sealed[0].offset < start:
            return [sealed_record for sealed_record in sealed if sealed_record.offset >= start]
        return sealed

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
            if not is_checkpoint_expected:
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

    def raise_if_cut_off(self, partition: int) -> None:
        """After a read, raise LogError if a missing decision has made all later ones void."""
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
