"""Reads decisions in a Kafka group, so that several processes share the partitions.

The group assigns the partitions. The position of each partition comes from the caller, and the group's own offsets are
not used. A rebalance may take a partition away while its decisions are being processed, and another process reads them
again. So the caller must store the position together with its results, as `sql_view.py` does.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition

from epochfence.clients.connections.interface import Batch
from epochfence.log.committed_decision import decision_of
from epochfence.log.interface import look_back_from
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S
from epochfence.log.kafka.async_reader import CommittedReading
from epochfence.log.kafka.errors import PASSING
from epochfence.log.kafka.reader import Fetched
from epochfence.log.kafka.reconnect import LastingConsumer
from epochfence.log.sealed_records import SealedRecords
from epochfence.wire.codec import OutputDecoder

_ASK_AGAIN_S = 0.2
_LEAST_S = 0.5

PositionsOf = Callable[[Sequence[int]], Mapping[int, int]]
"""Partitions -> offsets where their reading begins. The default is the beginning. It is called in the reader's
thread."""


class SharedReading(CommittedReading):
    """A member of a group. Only one task at a time may call `next`. It also raises the errors of `positions_of`."""

    def __init__(
        self, config: Mapping[str, object], topic: str, positions_of: PositionsOf, decoder: OutputDecoder
    ) -> None:
        super().__init__(config, topic, {}, str(config["group.id"]))
        self._decoder = decoder
        self._positions_of = positions_of
        self._sealed = SealedRecords(topic, decoder)
        self._failure: BaseException | None = None
        # With eager rebalancing, each rebalance takes all partitions away, and the positions are read again. They are
        # in a database, so nothing is lost.
        self._consumer.subscribe([topic], on_assign=self._begin_at_positions, on_revoke=self._give_up_partitions)

    async def next(self) -> Batch:
        """Return the new decisions after a tenth of a second at most.

        `caught_up` is always False, because others read too.

        Raises ClusterError if the cluster refuses, and LogError if decisions are missing or cannot be read.
        """
        fetched = await self.fetch()
        decisions = [decision_of(self._topic, record, self._decoder) for record in fetched.records]
        return Batch(decisions, fetched.next_offsets, caught_up=False)

    async def read_from_positions(self) -> None:
        """Ask again where each partition of this member begins, and read from there."""
        self._ahead = None  # it has read on from the old positions
        await asyncio.get_running_loop().run_in_executor(self._thread, self._begin_again)

    def _begin_again(self) -> None:
        """Read the partitions that this member has now from the caller's positions on. Runs in the reader's thread."""
        self._begin_at_positions(self._consumer, self._consumer.assignment())

    def _begin_at_positions(self, consumer: LastingConsumer, partitions: list[TopicPartition]) -> None:
        """Read these partitions from the caller's positions on. An error is kept for the next fetch."""
        try:
            numbers = sorted(partition.partition for partition in partitions)
            begin = self._positions_of(numbers)
            self._sealed = SealedRecords(self._topic, self._decoder, begin)
            self._paused = set()
            consumer.assign([self._start_before(consumer, number, begin.get(number, 0)) for number in numbers])
        except Exception as error:  # noqa: BLE001 - librdkafka calls this, and cannot pass an exception on
            self._failure = error
            with suppress(KafkaException):
                consumer.assign([])  # otherwise librdkafka reads from the group's offsets, which are not used

    def _start_before(self, consumer: LastingConsumer, number: int, offset: int) -> TopicPartition:
        """Where to begin a partition, so that the reader sees the checkpoint before `offset`."""
        if offset <= 0:
            return TopicPartition(self._topic, number, OFFSET_BEGINNING)
        first = self._first_offset(consumer, number)
        # If the record at the offset is deleted, the offset is still requested. The error then reaches the view.
        return TopicPartition(self._topic, number, look_back_from(offset, first))

    def _first_offset(self, consumer: LastingConsumer, number: int) -> int:
        """The first offset of a partition. If the partition has no leader, another one is elected soon."""
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while True:
            left_s = max(_LEAST_S, deadline - time.monotonic())
            try:
                return consumer.get_watermark_offsets(TopicPartition(self._topic, number), left_s)[0]
            except KafkaException as error:
                if error.args[0].code() not in PASSING or time.monotonic() > deadline:
                    raise
                time.sleep(_ASK_AGAIN_S)

    def _give_up_partitions(self, consumer: LastingConsumer, _partitions: list[TopicPartition]) -> None:
        """Stop reading all partitions. librdkafka calls this at the begin of a rebalance."""
        consumer.unassign()

    def _fetch(self) -> Fetched:
        """The next records that a checkpoint has sealed. Raises the error of a rebalance, if there was one."""
        fetched = super()._fetch()
        if self._failure is not None:
            raise self._failure
        # This is not in `next`, because the next fetch may already have other partitions.
        sealed = self._sealed.of(fetched)
        self.pause(self._sealed.to_pause(partition.partition for partition in self._consumer.assignment()))
        return Fetched(sealed.records, sealed.next_offsets, fetched.at_end)
