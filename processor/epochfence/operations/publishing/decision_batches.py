"""Turn a batch of sealed decisions into published records. This runs for every decision, so the wheel compiles it."""

from collections.abc import Callable
from typing import Any

from epochfence.log.committed_decision import decode_or_raise
from epochfence.log.interface import CommittedRecord
from epochfence.operations.publishing.decision_positions import POSITION_HEADER, PublishPosition, TopicIds
from epochfence.operations.publishing.decision_records import DecisionRecordEncoder
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.wire.codec import OutputDecoder


class BatchCopier:
    """`write` takes a partition, a key, a value and headers. `on_gap` takes a partition and a range of missing seqs."""

    def __init__(
        self,
        topic: str,
        ids: TopicIds,
        decoder: OutputDecoder,
        encoder: DecisionRecordEncoder,
        *,
        write: Callable[[int, bytes, bytes, list[tuple[str, Any]]], None],
        on_gap: Callable[[int, int, int], None],
    ) -> None:
        self._topic = topic
        self._header_prefix = f"{ids.source} {ids.target}"
        self._decoder = decoder
        self._encoder = encoder
        self._write = write
        self._on_gap = on_gap

    def copy(self, records: list[CommittedRecord], positions: dict[int, PublishPosition]) -> int:
        """Write the decisions after `positions`, advance them, and return the number of records written."""
        by_partition: dict[int, list[CommittedRecord]] = {}
        for record in records:
            by_partition.setdefault(record.partition, []).append(record)
        return sum(self._copy_partition(number, part, positions) for number, part in by_partition.items())

    def _copy_partition(
        self, partition: int, records: list[CommittedRecord], positions: dict[int, PublishPosition]
    ) -> int:
        seq, offset, published_seq = positions.get(partition, PublishPosition(0, 0, 0))
        write = self._write
        written = 0
        for record in records:
            decision = decode_or_raise(self._topic, record, self._decoder)
            if decision.seq <= seq:
                continue
            if decision.seq > seq + 1:
                self._on_gap(partition, seq + 1, decision.seq - 1)
            seq = decision.seq
            offset = record.offset
            if not is_ledger_decision(decision):
                key, value = self._encoder.encode(decision, partition, offset)
                write(partition, key, value, [(POSITION_HEADER, f"{self._header_prefix} {seq} {offset}")])
                published_seq = seq
                written += 1
        positions[partition] = PublishPosition(seq, offset, published_seq)
        return written
