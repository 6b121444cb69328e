"""Gives out only those records of `decisions` that count (protocol, *The seal*).

It holds a decision until the checkpoint of its run has come. In a sound log both come with the same fetch, because a
transaction becomes visible as a whole.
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
"""If the held records are larger than this, only one partition is fetched further."""


class Sealed(NamedTuple):
    """The result of a fetch."""

    records: list[CommittedRecord]
    next_offsets: dict[int, int]
    """For each partition that has moved, the offset where a later reader may begin."""
    read_to: dict[int, int]
    """For each partition, the offset up to which all decisions that count were given out."""


def lost_decisions(topic: str, number: int, seq: int) -> LogError:
    """The error of a reader that finds a gap."""
    return LogError(
        f"{topic}[{number}]: seq {seq} is missing: decisions were lost. `epochfence audit verify` lists all faults"
    )


class SealedRecords:
    """Takes the records of several partitions, each in the order of its offsets.

    Records before the offsets in `start` are not given out.
    """

    def __init__(self, topic: str, decoder: OutputDecoder, start: Mapping[int, int] | None = None) -> None:
        self._topic = topic
        self._decoder = decoder
        self._start = start or {}
        self._seals: dict[int, Seal[CommittedRecord]] = {}
        self._held_bytes: dict[int, int] = {}
        self._void: set[int] = set()
        """Partitions with void decisions after the newest checkpoint that counts."""

    def take(self, record: CommittedRecord) -> list[CommittedRecord]:
        """Take the next record of its partition. Returns the records that it seals.

        A record that is no decision is returned at once, so that the reader can refuse it. Raises LogError if decisions
        are missing.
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
        """The records that a fetch seals."""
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
                self._held_bytes.pop(number, None)  # the next decision must come from a processor first
            if number in fetched.at_end or not self.unsealed(number):
                read_to[number] = offset
            # Do not store a position after void decisions. The position stays after the newest checkpoint that counts.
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
        """Call this at the end of a reading. Raises LogError if all later decisions are void because one is missing."""
        seal = self._seals.get(number)
        if seal is not None and seal.cut_off is not None:
            raise lost_decisions(self._topic, number, seal.cut_off)

    def unsealed(self, number: int) -> list[CommittedRecord]:
        """The decisions of a partition that wait for their checkpoint."""
        seal = self._seals.get(number)
        if seal is None:
            return []
        return seal.unsealed

    def to_pause(self, partitions: Iterable[int]) -> set[int]:
        """The partitions to fetch no further for now, so that the held records stay within the limit."""
        if len(self._held_bytes) < 2 or sum(self._held_bytes.values()) <= _HELD_MAX_BYTES:
            return set()
        most = max(self._held_bytes, key=self._held_bytes.__getitem__)
        return set(partitions) - {most}
