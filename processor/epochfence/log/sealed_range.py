"""Reads the decisions that count in a range of one partition (protocol, *The seal*).

The audit, the archive and the searches of a client read the past through this module. `sealed_records.py` is for
readers that follow several partitions, and that must stop at a gap.
"""

from collections.abc import Iterable, Iterator
from typing import TypeVar

from epochfence.log.interface import Bounds, CommittedRecord, LogRecord, PartitionHistory, look_back_from
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

Record = TypeVar("Record", bound=LogRecord | CommittedRecord)


def only_sealed(records: Iterable[Record], decoder: OutputDecoder) -> Iterator[Record]:
    """Filter the records of one partition: a decision passes only if a checkpoint among them seals it.

    Records that are no decision pass too.
    """
    seal: Seal[Record] = Seal()
    for record in records:
        yield from _take(seal, record, decoder)


def _take(seal: Seal[Record], record: Record, decoder: OutputDecoder) -> list[Record]:
    """Give the next record to the seal, and return the records that it seals.

    A record that is no decision is returned at once, so that the reader can report it.
    """
    try:
        seq, checkpoint = decoder.glance(record.value)
    except DecodeError:
        return [record]
    return seal.take(record, seq, checkpoint)


class SealedRange:
    """The records of `decisions` within `bounds` that count, in order. `topic` is the full name of `decisions`.

    Iterate over it once. It decodes few of the records, and holds one transaction in memory.
    """

    def __init__(self, history: PartitionHistory, topic: str, decoder: OutputDecoder, bounds: Bounds) -> None:
        self._history = history
        self._topic = topic
        self._decoder = decoder
        self._bounds = bounds
        self._seal: Seal[LogRecord] = Seal()

    @property
    def cut_off(self) -> int | None:
        """After the reading: a missing seq because of which no later decision counts, or None."""
        return self._seal.cut_off

    def __iter__(self) -> Iterator[LogRecord]:
        start, end = self._bounds
        if start >= end:
            return
        log_start, log_end = self._history.bounds(self._topic)
        # 1. Begin before the range, to see the checkpoint that its first run must continue.
        for record in self._history.read(self._topic, look_back_from(start, log_start), end):
            for sealed in _take(self._seal, record, self._decoder):
                if sealed.offset >= start:
                    yield sealed
        if not self._seal.unsealed:
            return
        # 2. The range ends inside a run. Read on until a checkpoint says whether the run counts.
        for record in self._history.read(self._topic, end, log_end):
            for sealed in _take(self._seal, record, self._decoder):
                if start <= sealed.offset < end:
                    yield sealed
            if not self._seal.unsealed:
                break
