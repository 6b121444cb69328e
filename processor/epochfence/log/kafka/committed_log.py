"""Read or tail the `decisions` or `epoch-table` topic on Kafka, with `read_committed` isolation.

Partitions are merged by timestamp. Decisions are also held back until they are *sealed*, that is, confirmed by the
checkpoint that ends their transaction (docs/protocol.md, "The seal").
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from confluent_kafka import IsolationLevel, KafkaError, TopicCollection, TopicPartition
from confluent_kafka.admin import OffsetSpec, TopicDescription

from epochfence.errors import UsageError, tag_not_found
from epochfence.log.interface import CommittedRecord, Span
from epochfence.log.kafka import admin_requests
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, failed_with, list_offsets, wait_for_response
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.partition_count import PartitionCountResolver
from epochfence.log.kafka.reader import CommittedReader, FetchedBatch
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.sealed_records import SealFilter
from epochfence.log.time_merge import TimeMerge
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.settings import Settings
from epochfence.text.formatting import pluralize
from epochfence.wire.codec import OutputDecoder

_BATCH_SIZE = 2_000
_POLL_TIMEOUT_S = 0.1
_STALL_TIMEOUT_S = 5.0
"""After this long without an expected record, check that the cluster is reachable."""
_MAX_BUFFERED_RECORDS = 10_000
_MAX_BUFFERED_BYTES = 4 << 20
"""Per-partition limit while the merge waits for a slower partition."""


class CommittedLog:
    """The Kafka implementation of CommittedTopic. `open_topic` in committed_topic.py describes the arguments."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        name: str,
        *,
        stop: Callable[[], bool] = lambda: False,
        notify: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.topic = topic_name(settings.topic_prefix, name)
        self.admin = open_admin(settings, bootstrap)
        self.actual_partition_count = len(self._describe(self.topic).partitions)
        decisions = self._describe(topic_name(settings.topic_prefix, DECISIONS))
        resolver = PartitionCountResolver(self.admin, reader_config(settings, bootstrap), decisions)
        self.partition_count = resolver.resolve([self.actual_partition_count])
        self._stop = stop
        self._notify = notify
        self._reader = CommittedReader(reader_config(settings, bootstrap), self.topic)
        self._consumer = self._reader.consumer
        self.schema_lookup = TopicSchemaLookup(settings, bootstrap, self.admin)
        self._seal_filter: SealFilter | None = None
        if name == DECISIONS:
            self._seal_filter = SealFilter(self.topic, OutputDecoder(self.schema_lookup))

    def __enter__(self) -> "CommittedLog":
        return self

    def __exit__(self, *_: object) -> None:
        self._consumer.close()
        close_admin(self.admin)

    def _describe(self, topic: str) -> TopicDescription:
        (future,) = self.admin.describe_topics(TopicCollection([topic]), request_timeout=RESPONSE_TIMEOUT_S).values()
        if failed_with(future, KafkaError.UNKNOWN_TOPIC_OR_PART):
            advice = "`epochfence topics apply` creates it. If the log exists, check --prefix"
            raise tag_not_found("topic", UsageError(f"there is no topic {topic}. {advice}"))
        description: TopicDescription = wait_for_response(f"describe {topic}", future, f"READ on the topic {topic}")
        return description

    def fetch_full_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return each partition's range from its earliest offset to its high watermark.

        Ending at the last stable offset instead would miss the newest decisions of a processor that has just died.
        """
        earliest = self._fetch_offsets(partitions, admin_requests.EARLIEST, IsolationLevel.READ_UNCOMMITTED)
        high_watermark = self._fetch_offsets(partitions, admin_requests.LATEST, IsolationLevel.READ_UNCOMMITTED)
        return {partition: Span(earliest[partition], high_watermark[partition]) for partition in partitions}

    def fetch_tail_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return an empty span at each partition's last stable offset, for following only new records."""
        stable = self._fetch_offsets(partitions, admin_requests.LATEST, IsolationLevel.READ_COMMITTED)
        return {partition: Span(offset, offset) for partition, offset in stable.items()}

    def _fetch_offsets(self, partitions: Sequence[int], spec: OffsetSpec, isolation: IsolationLevel) -> dict[int, int]:
        specs = {TopicPartition(self.topic, partition): spec for partition in partitions}
        ends = list_offsets(f"ask for the offsets of {self.topic}", self.admin, specs, isolation)
        return {topic_partition.partition: offset for topic_partition, offset in ends.items()}

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        """Yield the records in `spans` in timestamp order. With `follow`, keep tailing until `stop` returns True.

        Waits for open transactions in a span, and reads past its end to complete a transaction of decisions.

        Raises ClusterError if the cluster stops responding (while tailing, it waits instead), and LogError if records
        were deleted or are unreadable.
        """
        nonempty = {partition: span for partition, span in spans.items() if span.start < span.end}
        merge = TimeMerge(nonempty)
        assigned = spans if follow else nonempty
        self._assign({partition: span.start for partition, span in assigned.items()})
        paused: set[int] = set()
        last_activity_s = time.monotonic()
        while (follow or merge.unfinished or merge.has_buffered) and not self._stop():
            is_reading = follow or merge.unfinished
            batch = self._reader.fetch(_BATCH_SIZE, _POLL_TIMEOUT_S) if is_reading else FetchedBatch([], {}, set())
            for record in batch.records:
                self._add_record(record, spans, follow, merge)
            for partition, end in self._reader.eof_offsets.items():
                # An EOF before the span's end only means that a transaction is still open.
                if end >= spans[partition].end and partition in merge.unfinished:
                    self._report_unsealed(partition)
                    merge.mark_finished(partition)
            yield from merge.drain_ready()
            if self._seal_filter is not None:
                self._seal_filter.raise_if_stuck(batch)
            self._apply_backpressure(merge, paused)
            if batch.records:
                last_activity_s = time.monotonic()
            elif merge.unfinished and time.monotonic() - last_activity_s > _STALL_TIMEOUT_S:
                self._report_stall(merge.unfinished)
                last_activity_s = time.monotonic()
        self._consumer.unassign()

    def _assign(self, offsets: Mapping[int, int]) -> None:
        self._reader.assign(offsets)
        if self._seal_filter is not None:
            self._seal_filter.begin_at(offsets)

    def _add_record(self, record: CommittedRecord, spans: Mapping[int, Span], follow: bool, merge: TimeMerge) -> None:
        partition = record.partition
        end = spans[partition].end
        if record.offset < end or follow or partition in merge.unfinished:
            if self._seal_filter is None:
                merge.add(record)
            else:
                for sealed in self._seal_filter.add(record):
                    merge.add(sealed)
        seals = self._seal_filter
        awaits_checkpoint = seals is not None and (seals.get_unsealed(partition) or partition in seals.gap_watches)
        if record.offset + 1 >= end and not awaits_checkpoint:
            merge.mark_finished(partition)

    def _report_unsealed(self, partition: int) -> None:
        if self._seal_filter is None:
            return
        self._seal_filter.raise_if_cut_off(partition)
        unsealed = self._seal_filter.get_unsealed(partition)
        if unsealed:
            self._notify(
                f"{self.topic}[{partition}]: the records from offset {unsealed[0].offset} on "
                f"({pluralize(len(unsealed), 'decision')}) do not count, because no checkpoint seals them. "
                "The processor decides their inputs again"
            )

    def _apply_backpressure(self, merge: TimeMerge, paused: set[int]) -> None:
        """Pause partitions whose buffer is over the limit, and resume them at a quarter of it."""
        for partition in merge.partitions:
            record_count, size = merge.get_buffer_size(partition)
            if partition not in paused:
                if record_count > _MAX_BUFFERED_RECORDS or size > _MAX_BUFFERED_BYTES:
                    self._consumer.pause([TopicPartition(self.topic, partition)])
                    paused.add(partition)
            elif record_count <= _MAX_BUFFERED_RECORDS // 4 and size <= _MAX_BUFFERED_BYTES // 4:
                self._consumer.resume([TopicPartition(self.topic, partition)])
                paused.discard(partition)

    def _report_stall(self, unfinished: frozenset[int]) -> None:
        partitions = sorted(unfinished)
        # Rule out an outage first: this raises ClusterError if no broker responds.
        self._fetch_offsets(partitions, admin_requests.LATEST, IsolationLevel.READ_UNCOMMITTED)
        self._notify(
            f"waiting in {self.topic}, partition {', '.join(map(str, partitions))}, for an open transaction. Reading "
            "continues when it ends or times out"
        )
