"""Filter a live stream of `decisions` records down to the valid ones.

A decision is valid, or *sealed*, once a checkpoint ends its transaction and continues the previous checkpoint. A
delayed Kafka commit or abort can expose other, *void* decisions, which no client may act on (docs/protocol.md, "The
seal"). Decisions are therefore buffered until their checkpoint arrives, normally in the same fetch.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.errors import LogError
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.reader import Fetched
from epochfence.logger import Log
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

log = Log()

_HELD_MAX_BYTES = 64 << 20


class Sealed(NamedTuple):
    records: list[CommittedRecord]
    next_offsets: dict[int, int]
    """For each partition that advanced, a safe offset for a new reader to resume from."""
    read_to: dict[int, int]
    """For each partition, the offset below which all sealed decisions have been returned."""


def lost_decisions(topic: str, number: int, seq: int) -> LogError:
    return LogError(
        f"{topic}[{number}]: seq {seq} is missing: decisions were lost. `epochfence audit verify` lists all faults"
    )


class SealedRecords:
    """Buffers decisions per partition until they are sealed. Those before `start_offsets` are checked but dropped."""

    def __init__(self, topic: str, decoder: OutputDecoder, start: Mapping[int, int] | None = None) -> None:
        self._topic = topic
        self._decoder = decoder
        self._start = start or {}
        self._seals: dict[int, Seal[CommittedRecord]] = {}
        self._held_bytes: dict[int, int] = {}
        self._void: set[int] = set()

    def take(self, record: CommittedRecord) -> list[CommittedRecord]:
        """Add a partition's next record and return the records that it seals.

        An undecodable record is passed through for the caller to reject. Raises LogError if decisions are missing.
        """
        number = record.partition
        seal = self._seals.get(number)
        if seal is None:
            seal = self._seals[number] = Seal()
        try:
            seq, checkpoint = self._decoder.glance(record.value)
        except DecodeError:
            return [record]
        sealed = seal.take(record, seq, checkpoint)
        void = seal.take_void()
        if void:
            self._note_void(number, void)
        if sealed and seal.missing is not None:
            raise lost_decisions(self._topic, number, seal.missing)
        if sealed:
            self._void.discard(number)
        if seal.unsealed:
            held = 0
            if len(seal.unsealed) != 1:
                held = self._held_bytes.get(number, 0)
            self._held_bytes[number] = held + len(record.value or b"")
        else:
            self._held_bytes.pop(number, None)
        start = self._start.get(number, 0)
        if sealed and sealed[0].offset < start:
            return [counting for counting in sealed if counting.offset >= start]
        return sealed

    def of(self, fetched: Fetched) -> Sealed:
        records: list[CommittedRecord] = []
        next_offsets: dict[int, int] = {}
        for record in fetched.records:
            sealed = self.take(record)
            if sealed:
                records += sealed
                next_offsets[record.partition] = record.offset + 1
        read_to: dict[int, int] = {}
        for number, offset in fetched.next_offsets.items():
            if number in fetched.at_end:
                # There is nothing more to fetch here, so other partitions must not be paused in favor of this one.
                self._held_bytes.pop(number, None)
            if number in fetched.at_end or not self.unsealed(number):
                read_to[number] = offset
            # Never resume after void or unsealed decisions: stay right after the last valid checkpoint.
            if offset >= self._start.get(number, 0) and number not in self._void and not self.unsealed(number):
                next_offsets[number] = offset
        return Sealed(records, next_offsets, read_to)

    def _note_void(self, number: int, void: list[CommittedRecord]) -> None:
        self._void.add(number)
        log.info(
            "void decisions are skipped",
            topic=self._topic,
            partition=number,
            from_offset=void[0].offset,
            to_offset=void[-1].offset,
            decisions=len(void),
        )

    def refuse_cut_off(self, number: int) -> None:
        """After a read, raise LogError if a missing decision has made all later ones void."""
        seal = self._seals.get(number)
        if seal is not None and seal.cut_off is not None:
            raise lost_decisions(self._topic, number, seal.cut_off)

    def unsealed(self, number: int) -> list[CommittedRecord]:
        seal = self._seals.get(number)
        if seal is None:
            return []
        return seal.unsealed

    def to_pause(self, partitions: Iterable[int]) -> set[int]:
        """When over the memory limit, select all partitions except the fullest, so that it can drain."""
        if len(self._held_bytes) < 2 or sum(self._held_bytes.values()) <= _HELD_MAX_BYTES:
            return set()
        most = max(self._held_bytes, key=self._held_bytes.__getitem__)
        return set(partitions) - {most}
