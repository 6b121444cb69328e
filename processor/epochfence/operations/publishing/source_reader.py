"""Follow the sealed decisions for a publisher, and know whether it has caught up.

A partition never catches up past a gap (log/gap_watch.py). A publisher that follows the log then fails its readiness
probe and reads on, because the other partitions are intact. With `--once` it raises LogError.
"""

from collections.abc import Mapping
from typing import Any

from epochfence.log.kafka.reader import CommittedReader
from epochfence.log.sealed_records import SealedBatch, SealFilter
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.wire.codec import OutputDecoder

_BATCH_SIZE = 2_000


class SourceReader:
    """Returns the decisions from `positions` on. Reading begins at `read_from`, early enough to see a checkpoint."""

    def __init__(
        self,
        config: Mapping[str, Any],
        topic: str,
        decoder: OutputDecoder,
        status: PublisherStatus,
        *,
        positions: Mapping[int, int],
        read_from: Mapping[int, int],
        follow: bool,
    ) -> None:
        self.offsets = dict(positions)
        """How far each partition is read. Unsealed records at its end count, because they may never be sealed.

        This lags behind the returned records for as long as each fetch ends within a transaction.
        """
        self._topic = topic
        self._status = status
        self._follow = follow
        self._end_offsets: Mapping[int, int] = {}
        self._at_end: set[int] = set()
        self._seal_filter = SealFilter(topic, decoder, positions)
        self._seal_filter.begin_at(read_from)
        self._reader = CommittedReader(config, topic)
        self._reader.assign(read_from)

    def set_goal(self, end_offsets: Mapping[int, int]) -> None:
        self._end_offsets = end_offsets

    @property
    def is_caught_up(self) -> bool:
        return all(self.offsets[partition] >= end for partition, end in self._end_offsets.items())

    def fetch(self, max_records: int = _BATCH_SIZE) -> SealedBatch:
        if not self._follow:
            self._raise_if_cut_off()  # only now, so that the caller has handled the decisions before the gap
        fetched = self._reader.fetch(max_records)
        batch = self._seal_filter.add_batch(fetched)
        self._at_end = fetched.at_end
        for partition, offset in batch.delivered_offsets.items():
            self.offsets[partition] = max(offset, self.offsets[partition])
        self._status.record_gaps(self._topic, self._seal_filter.find_stuck(fetched), batch.resume_offsets)
        return batch

    def _raise_if_cut_off(self) -> None:
        for partition, watch in self._seal_filter.gap_watches.items():
            if partition in self._at_end and watch.is_gap():
                self._seal_filter.raise_if_cut_off(partition)

    def close(self) -> None:
        self._reader.consumer.close()
