"""Reads decisions in a Kafka consumer group, so that several processes share the partitions.

The group only assigns partitions. Offsets come from the caller. A rebalance can redeliver decisions that are still
being processed, so the caller must store its offsets atomically with its results, as `sql_view.py` does. Only sealed
decisions are returned: those followed by the checkpoint that ends their transaction.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition

from epochfence.clients.connections.interface import Batch
from epochfence.log.committed_decision import decode_committed
from epochfence.log.interface import get_lookback_offset
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S
from epochfence.log.kafka.async_reader import AsyncCommittedReader
from epochfence.log.kafka.errors import TRANSIENT_CODES
from epochfence.log.kafka.reader import FetchedBatch
from epochfence.log.kafka.reconnect import ReconnectingConsumer
from epochfence.log.sealed_records import SealFilter
from epochfence.wire.codec import OutputDecoder

_RETRY_DELAY_S = 0.2
_MIN_REQUEST_TIMEOUT_S = 0.5

OffsetLoader = Callable[[Sequence[int]], Mapping[int, int]]
"""Returns start offsets for partitions. Omitted ones start at the beginning. Called in the consumer's thread."""


class KafkaGroupReader(AsyncCommittedReader):
    """A group member. `next` must not be called concurrently, and re-raises errors from `load_offsets`."""

    def __init__(
        self, config: Mapping[str, object], topic: str, load_offsets: OffsetLoader, decoder: OutputDecoder
    ) -> None:
        super().__init__(config, topic, start_offsets={}, group=str(config["group.id"]))
        self._decoder = decoder
        self._load_offsets = load_offsets
        self._seal_filter = SealFilter(topic, decoder)
        self._assign_error: BaseException | None = None
        # An eager rebalance revokes all partitions, so every assignment reloads all offsets from the caller.
        self._consumer.subscribe([topic], on_assign=self._on_assign, on_revoke=self._on_revoke)

    async def next(self) -> Batch:
        """Poll for up to 100 ms. `caught_up` is always False, because other members' progress is unknown.

        Raises ClusterError if the cluster rejects the read, and LogError if decisions are missing or unreadable.
        """
        fetched = await self.fetch()
        decisions = [decode_committed(self._topic, record, self._decoder) for record in fetched.records]
        return Batch(decisions, fetched.next_offsets, caught_up=False)

    async def seek_to_stored_offsets(self) -> None:
        self._prefetch = None  # it came from the old offsets
        await asyncio.get_running_loop().run_in_executor(self._executor, self._reassign)

    def _reassign(self) -> None:
        self._on_assign(self._consumer, self._consumer.assignment())

    def _on_assign(self, consumer: ReconnectingConsumer, partitions: list[TopicPartition]) -> None:
        """Start these partitions at the caller's offsets. Any error is raised by the next fetch."""
        try:
            partition_ids = sorted(partition.partition for partition in partitions)
            offsets = self._load_offsets(partition_ids)
            self._seal_filter = SealFilter(self._topic, self._decoder, offsets)
            self._paused = set()
            starts = [self._find_start(consumer, partition, offsets.get(partition, 0)) for partition in partition_ids]
            self._seal_filter.begin_at({start.partition: start.offset for start in starts})
            consumer.assign(starts)
        except Exception as error:  # noqa: BLE001 - librdkafka calls this, and cannot pass an exception on
            self._assign_error = error
            with suppress(KafkaException):
                consumer.assign([])  # otherwise librdkafka reads from the group's offsets, which are not used

    def _find_start(self, consumer: ReconnectingConsumer, partition_id: int, offset: int) -> TopicPartition:
        """Return a position early enough to include the checkpoint before `offset`."""
        first_offset = self._fetch_first_offset(consumer, partition_id)
        if offset <= 0 < first_offset:
            return TopicPartition(self._topic, partition_id, OFFSET_BEGINNING)
        # A deleted offset is still requested, so that the caller gets an error instead of a silent gap.
        return TopicPartition(self._topic, partition_id, get_lookback_offset(max(offset, 0), first_offset))

    def _fetch_first_offset(self, consumer: ReconnectingConsumer, partition_id: int) -> int:
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        while True:
            timeout_s = max(_MIN_REQUEST_TIMEOUT_S, deadline - time.monotonic())
            try:
                return consumer.get_watermark_offsets(TopicPartition(self._topic, partition_id), timeout_s)[0]
            except KafkaException as error:
                if error.args[0].code() not in TRANSIENT_CODES or time.monotonic() > deadline:
                    raise
                time.sleep(_RETRY_DELAY_S)  # for example, during a leader election

    def _on_revoke(self, consumer: ReconnectingConsumer, _partitions: list[TopicPartition]) -> None:
        self._seal_filter.gap_watches.clear()
        consumer.unassign()

    def _fetch(self) -> FetchedBatch:
        fetched = super()._fetch()
        if self._assign_error is not None:
            raise self._assign_error
        # Filter here instead of in `next`: by then, a prefetch may have changed the assignment.
        sealed = self._seal_filter.add_batch(fetched)
        self._seal_filter.raise_if_stuck(fetched)
        assigned = (partition.partition for partition in self._consumer.assignment())
        self.pause(self._seal_filter.select_partitions_to_pause(assigned))
        return FetchedBatch(sealed.records, sealed.resume_offsets, fetched.at_end)
