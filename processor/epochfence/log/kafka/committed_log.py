"""Read or tail the `decisions` or `epoch-table` topic on Kafka, with `read_committed` isolation.

Partitions are merged by timestamp. Decisions are also held back until they are *sealed*, that is, confirmed by the
checkpoint that ends their transaction (docs/protocol.md, "The seal").
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType

from confluent_kafka import IsolationLevel, KafkaError, TopicCollection, TopicPartition
from confluent_kafka.admin import OffsetSpec, TopicDescription

from epochfence.errors import UsageError
from epochfence.log.interface import CommittedRecord, Span
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, failed_with, list_offsets, wait
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.partition_count import PinnedCount
from epochfence.log.kafka.reader import CommittedReader, committed_record
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.sealed_records import SealedRecords
from epochfence.log.time_merge import TimeMerge
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder

_BATCH = 2_000
_PATIENCE_S = 0.1
_SILENCE_S = 5.0
"""After this long without an expected record, check that the cluster is reachable."""
_HELD_MAX_RECORDS = 10_000
_HELD_MAX_BYTES = 4 << 20
"""Per-partition limit while the merge waits for a slower partition."""
_EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


def _silent(_line: str) -> None:
    pass


class CommittedLog:
    """The Kafka implementation of CommittedTopic.

    Reads poll `stop` at least every 100 ms and end when it returns True. `notify` receives a user-facing message when a
    read has to wait. Raises UsageError if the topic is missing, and ClusterError if no broker responds.
    """

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        name: str,
        *,
        stop: Callable[[], bool] = lambda: False,
        notify: Callable[[str], None] = _silent,
    ) -> None:
        self.topic = topic_name(settings.topic_prefix, name)
        self.admin = open_admin(settings, bootstrap)
        self.present_count = len(self._describe(self.topic).partitions)
        decisions = self._describe(topic_name(settings.topic_prefix, DECISIONS))
        pinned = PinnedCount(self.admin, reader_config(settings, bootstrap), decisions)
        self.partition_count = pinned.count([self.present_count])
        self._stop = stop
        self._notify = notify
        self._reader = CommittedReader(reader_config(settings, bootstrap), self.topic)
        self._consumer = self._reader.consumer
        self.lookup = TopicSchemaLookup(settings, bootstrap, self.admin)
        self._sealed: SealedRecords | None = None
        if name == DECISIONS:
            self._sealed = SealedRecords(self.topic, OutputDecoder(self.lookup))

    def __enter__(self) -> "CommittedLog":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._consumer.close()
        close_admin(self.admin)

    def _describe(self, topic: str) -> TopicDescription:
        (future,) = self.admin.describe_topics(TopicCollection([topic]), request_timeout=ANSWER_TIMEOUT_S).values()
        if failed_with(future, KafkaError.UNKNOWN_TOPIC_OR_PART):
            raise UsageError(f"there is no topic {topic}. `epochfence topics apply` creates it; check --prefix")
        described: TopicDescription = wait(f"describe {topic}", future, f"READ on the topic {topic}")
        return described

    def all_of(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return each partition's range from its earliest offset to its high watermark.

        Ending at the last stable offset instead would miss the newest decisions of a processor that has just died.
        """
        earliest = self._offsets(partitions, _EARLIEST, IsolationLevel.READ_UNCOMMITTED)
        high_watermark = self._offsets(partitions, _LATEST, IsolationLevel.READ_UNCOMMITTED)
        return {number: Span(earliest[number], high_watermark[number]) for number in partitions}

    def from_now(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return an empty span at each partition's last stable offset, for following only new records."""
        stable = self._offsets(partitions, _LATEST, IsolationLevel.READ_COMMITTED)
        return {number: Span(offset, offset) for number, offset in stable.items()}

    def _offsets(self, partitions: Sequence[int], spec: OffsetSpec, level: IsolationLevel) -> dict[int, int]:
        asked = {TopicPartition(self.topic, number): spec for number in partitions}
        ends = list_offsets(f"ask for the offsets of {self.topic}", self.admin, asked, level)
        return {place.partition: offset for place, offset in ends.items()}

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        """Yield the records in `spans` in timestamp order. With `follow`, keep tailing until `stop` returns True.

        Waits for open transactions in a span, and reads past its end to complete a transaction of decisions.

        Raises ClusterError if the cluster stops responding (while tailing, it waits instead), and LogError if records
        were deleted or are unreadable.
        """
        merge = TimeMerge(number for number, span in spans.items() if span.start < span.end)
        wanted = spans if follow else {number: span for number, span in spans.items() if span.start < span.end}
        self._reader.begin({number: span.start for number, span in wanted.items()})
        paused: set[int] = set()
        heard = time.monotonic()
        while (follow or merge.unfinished or merge.held) and not self._stop():
            messages = self._reader.take(_BATCH, _PATIENCE_S) if follow or merge.unfinished else []
            for message in messages:
                self._take(committed_record(message), spans, follow, merge)
            for number, end in self._reader.ends.items():
                # An EOF before the span's end only means that a transaction is still open.
                if end >= spans[number].end and number in merge.unfinished:
                    self._tell_unsealed(number)
                    merge.reached_end(number)
            yield from merge.take()
            self._hold_within_bounds(merge, paused)
            if messages:
                heard = time.monotonic()
            elif merge.unfinished and time.monotonic() - heard > _SILENCE_S:
                self._explain_silence(merge.unfinished)
                heard = time.monotonic()
        self._consumer.unassign()

    def _take(self, record: CommittedRecord, spans: Mapping[int, Span], follow: bool, merge: TimeMerge) -> None:
        """Pass a record through the seal filter to the merge, and finish its partition if the span is complete."""
        number = record.partition
        end = spans[number].end
        if record.offset < end or follow or number in merge.unfinished:
            if self._sealed is None:
                merge.offer(record)
            else:
                for sealed in self._sealed.take(record):
                    merge.offer(sealed)
        waits_for_a_checkpoint = self._sealed is not None and self._sealed.unsealed(number)
        if record.offset + 1 >= end and not waits_for_a_checkpoint:
            merge.reached_end(number)

    def _tell_unsealed(self, number: int) -> None:
        if self._sealed is None:
            return
        self._sealed.refuse_cut_off(number)
        unsealed = self._sealed.unsealed(number)
        if unsealed:
            self._notify(
                f"{self.topic}[{number}]: the last {len(unsealed)} decisions, from offset {unsealed[0].offset} on, do "
                "not count, because no checkpoint seals them. The processor decides their inputs again"
            )

    def _hold_within_bounds(self, merge: TimeMerge, paused: set[int]) -> None:
        """Pause partitions whose buffer is over the limit, and resume them at a quarter of it."""
        for number in merge.partitions:
            records, size = merge.held_of(number)
            if number not in paused:
                if records > _HELD_MAX_RECORDS or size > _HELD_MAX_BYTES:
                    self._consumer.pause([TopicPartition(self.topic, number)])
                    paused.add(number)
            elif records <= _HELD_MAX_RECORDS // 4 and size <= _HELD_MAX_BYTES // 4:
                self._consumer.resume([TopicPartition(self.topic, number)])
                paused.discard(number)

    def _explain_silence(self, unfinished: frozenset[int]) -> None:
        numbers = sorted(unfinished)
        self._offsets(numbers, _LATEST, IsolationLevel.READ_UNCOMMITTED)  # raises ClusterError if no broker answers
        self._notify(
            f"waiting in {self.topic}, partition {', '.join(map(str, numbers))}, for an open transaction. Reading "
            "continues when it ends or times out"
        )
