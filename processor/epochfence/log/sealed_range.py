"""Read the valid decisions in a fixed offset range of one partition.

A decision is valid, or *sealed*, once a checkpoint ends its transaction and continues the previous checkpoint. A
delayed Kafka commit or abort can expose other, *void* decisions, which are skipped (docs/protocol.md, "The seal").

Used by the audit, the archiver and client lookups. Readers that tail the log use `sealed_records.py`.
"""

from collections.abc import Iterable, Iterator
from typing import TypeVar

from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import Bounds, CommittedRecord, LogRecord, PartitionHistory, get_lookback_offset
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

Record = TypeVar("Record", bound=LogRecord | CommittedRecord)


def filter_sealed(records: Iterable[Record], decoder: OutputDecoder) -> Iterator[Record]:
    """Yield the decisions that a checkpoint among `records` seals, plus any undecodable records."""
    seal: Seal[Record] = Seal()
    for record in records:
        yield from _feed_seal(seal, record, decoder)


def _feed_seal(seal: Seal[Record], record: Record, decoder: OutputDecoder) -> list[Record]:
    """Add a record and return those that it seals. An undecodable one is passed through for the caller to report."""
    try:
        seq, checkpoint = decoder.peek(record.value)
    except DecodeError:
        return [record]
    return seal.add(record, seq, checkpoint)


class SealedRange:
    """A single-use iterable of the sealed decisions within `bounds`. Buffers one transaction at a time."""

    def __init__(self, history: PartitionHistory, topic: str, decoder: OutputDecoder, bounds: Bounds) -> None:
        self._history = history
        self._topic = topic
        self._decoder = decoder
        self._bounds = bounds
        self._seal: Seal[LogRecord] = Seal()

    @property
    def trailing_gap_seq(self) -> int | None:
        """After iteration: the missing sequence number that made all later decisions void, if any."""
        return self._seal.trailing_gap_seq

    def read_or_raise(self, partition: int) -> Iterator[LogRecord]:
        """Iterate, and then raise LogError if a missing decision has hidden all later ones."""
        yield from self
        if self._seal.broken_run_count and self._seal.trailing_gap_seq is not None:
            raise lost_decisions_error(self._topic, partition, self._seal.trailing_gap_seq)

    def __iter__(self) -> Iterator[LogRecord]:
        start, end = self._bounds
        if start >= end:
            return
        log_start, log_end = self._history.bounds(self._topic)
        # Start early, to see the checkpoint that the first transaction must continue.
        for record in self._history.read(self._topic, get_lookback_offset(start, log_start), end):
            for sealed in _feed_seal(self._seal, record, self._decoder):
                if sealed.offset >= start:
                    yield sealed
        if not self._seal.unsealed:
            return
        # The range ends inside a transaction. Read up to its checkpoint to learn whether it is valid.
        for record in self._history.read(self._topic, end, log_end):
            for sealed in _feed_seal(self._seal, record, self._decoder):
                if start <= sealed.offset < end:
                    yield sealed
            if not self._seal.unsealed:
                break
