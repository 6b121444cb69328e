"""Blocking `read_committed` Kafka readers, used by recovery, audits and clients.

CommittedReader polls several partitions of one topic. KafkaHistory reads offset ranges of one partition of any topic.
"""

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaError, Message, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.errors import EpochfenceError, LogError
from epochfence.log.interface import (
    SNAPSHOT_HEADER,
    Bounds,
    CommittedRecord,
    LogRecord,
    Rows,
    further_back,
    with_snapshot,
)
from epochfence.log.kafka.admin_requests import (
    ANSWER_TIMEOUT_S,
    as_person_reads,
    list_offsets,
    lost_topic,
    topic_is_there,
)
from epochfence.log.kafka.errors import GONE, NO_TOPIC, passes_by_itself
from epochfence.log.kafka.reconnect import LastingConsumer
from epochfence.logger import Log

log = Log()

_BATCH: Final = 2_000
_PATIENCE_S: Final = 0.1
_HISTORY_BATCH: Final = 500
"""Small enough for a batch to fit in the CPU cache."""
_HISTORY_PATIENCE_S: Final = 0.05
_SILENCE_S: Final = 15.0
_EARLIEST: Final[OffsetSpec] = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: Final[OffsetSpec] = OffsetSpec.latest()  # type: ignore[no-untyped-call]
_BUFFERED: Final = {"queued.min.messages": 20_000}
_NEW_TUPLE: Final[Any] = tuple.__new__
"""Builds a named tuple three times as fast as its constructor."""


def raise_unless_passing(error: KafkaError, topic: str, partition: int | None, group: str = "") -> None:
    """Raise for a consumer error event, unless librdkafka recovers from it by itself.

    Raises LogError if records were deleted, AccessError if access is denied, UsageError if the topic has been missing
    for a minute, and otherwise ClusterError.
    """
    if passes_by_itself(error, partition, is_alone=not group):
        return
    where = f"{topic}[{partition}]"
    of_group = error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    needs = f"READ on the group {group}" if of_group else f"READ on the topic {topic}"
    raised: EpochfenceError
    if error.code() in GONE:
        raised = LogError(f"{where}: records were deleted while they were read: {error.str()}")
    elif error.code() in NO_TOPIC:
        raised = lost_topic(topic, error.str())
    else:
        raised = as_person_reads(f"read {where}", error, needs)
    raise raised


class Fetched(NamedTuple):
    """The result of a fetch: records in the order of each partition, and how far each partition was read."""

    records: list[CommittedRecord]
    next_offsets: dict[int, int]
    at_end: set[int]
    """Partitions that had no more records."""


class CommittedReader:
    """A `read_committed` consumer on partitions of one topic, for one thread. The caller closes `consumer`."""

    def __init__(self, config: Mapping[str, Any], topic: str, group: str = "") -> None:
        self.consumer = LastingConsumer(config)
        self._topic = topic
        self._group = group
        self.ends: dict[int, int] = {}
        """The end offset of each partition that reported EOF in the last `poll_batch`.

        This is the last stable offset, so an open transaction may follow. Because of transaction markers, it can exceed
        the last record's offset plus 1.
        """

    def begin(self, start: Mapping[int, int]) -> None:
        self.consumer.assign([TopicPartition(self._topic, number, offset) for number, offset in start.items()])
        self.ends = {}

    def take(self, most: int, patience_s: float) -> list[Message]:
        """Return the available records, waiting up to `timeout_s` for the first. Raises for non-transient errors."""
        self.ends = {}
        records = []
        for message in self.consumer.take(most, patience_s):
            error = message.error()
            if error is None:
                records.append(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                self.ends[message.partition() or 0] = message.offset() or 0
            else:
                raise_unless_passing(error, self._topic, message.partition(), self._group)
        if records or self.ends:
            topic_is_there(self._topic)
        return records

    def fetch(self, most: int = _BATCH, patience_s: float = _PATIENCE_S) -> Fetched:
        """Like `poll_batch`, but also report each partition's position."""
        records = [committed_record(message) for message in self.take(most, patience_s)]
        next_offsets = {record.partition: record.offset + 1 for record in records}
        at_end = {number for number, end in self.ends.items() if next_offsets.get(number, 0) <= end}
        next_offsets |= {number: self.ends[number] for number in at_end}
        return Fetched(records, next_offsets, at_end)


def committed_record(message: Message) -> CommittedRecord:
    number = message.partition()
    offset = message.offset()
    assert number is not None
    assert offset is not None
    return CommittedRecord(number, offset, message.timestamp()[1], message.key(), message.value())


def _offset_of(message: Message) -> int:
    offset = message.offset()
    assert offset is not None
    return offset


class Stopped(Exception):  # noqa: N818 - a request to stop is not an error
    """A read was interrupted because its `stop` callback returned True."""


def high_watermarks(admin: AdminClient, topics: Iterable[str], numbers: list[int]) -> dict[tuple[str, int], int]:
    return _offsets(admin, topics, numbers, _LATEST)


def _offsets(
    admin: AdminClient, topics: Iterable[str], numbers: list[int], spec: OffsetSpec
) -> dict[tuple[str, int], int]:
    asked = {TopicPartition(topic, number): spec for topic in topics for number in numbers}
    offsets = list_offsets(f"ask for the offsets of the partitions {numbers}", admin, asked) if asked else {}
    return {(place.topic, place.partition): offset for place, offset in offsets.items()}


def last_records(
    admin: AdminClient, config: Mapping[str, Any], topic: str, numbers: list[int], stop: Callable[[], bool]
) -> dict[int, CommittedRecord]:
    """Return the newest committed record of each partition that has one, waiting for open transactions.

    Reads all tails with one consumer, going further back where they hold no committed record. Raises Stopped if `stop`
    returns True.
    """
    earliest = _offsets(admin, [topic], numbers, _EARLIEST)
    ends = high_watermarks(admin, [topic], numbers)
    searches = {number: further_back(Bounds(earliest[topic, number], ends[topic, number])) for number in numbers}
    found: dict[int, CommittedRecord] = {}
    reader = CommittedReader(config, topic)
    with closing(reader.consumer):
        while True:
            starts = {number: next(search, -1) for number, search in searches.items() if number not in found}
            unread = {number: start for number, start in starts.items() if start >= 0}
            if not unread:
                return found
            reader.begin(unread)
            heard_s = time.monotonic()
            while unread:
                if stop():
                    raise Stopped
                fetched = reader.fetch()
                found.update({record.partition: record for record in fetched.records})
                unread.update(fetched.next_offsets)
                unread = {number: offset for number, offset in unread.items() if offset < ends[topic, number]}
                if time.monotonic() - heard_s > _SILENCE_S:
                    heard_s = time.monotonic()
                    for number in unread:
                        _explain_silence(reader, topic, number, ends[topic, number])


class KafkaHistory:
    """The Kafka implementation of PartitionHistory. Reads poll `stop` and raise Stopped when it returns True.

    If given, `readers` caches one reader per topic between reads, and the caller must close them.
    """

    def __init__(
        self,
        number: int,
        admin: AdminClient,
        reader_config: Mapping[str, Any],
        stop: Callable[[], bool] = lambda: False,
        answer_timeout_s: float = ANSWER_TIMEOUT_S,
        readers: dict[str, CommittedReader] | None = None,
    ) -> None:
        self._readers = readers
        self._number = number
        self._admin = admin
        self._config = {**reader_config, **_BUFFERED}
        self._stop = stop
        self._answer_timeout_s = answer_timeout_s

    def bounds(self, topic: str) -> Bounds:
        """Return the earliest offset and the high watermark (not the last stable offset)."""
        return Bounds(self._offset(topic, _EARLIEST), self._offset(topic, _LATEST))

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        """Return the first offset at or after this timestamp, or the high watermark if there is none."""
        latest = self._offset(topic, _LATEST)  # read first, so that records that arrive meanwhile are not lost
        found = self._offset(topic, OffsetSpec.for_timestamp(timestamp_ms))
        if found >= 0:
            return found
        # The broker searches only the first segment that reaches this timestamp. It finds nothing if that segment's
        # records were deleted but its file still exists, so check the first remaining record.
        earliest = self._offset(topic, _EARLIEST)
        first = None
        if earliest:
            first = next(self.read(topic, earliest, self.stable_end(topic)), None)
        if first is not None and first.timestamp_ms >= timestamp_ms:
            return earliest
        return latest

    def stable_end(self, topic: str) -> int:
        """Return the last stable offset, up to which `read` never waits."""
        return self._offset(topic, _LATEST, IsolationLevel.READ_COMMITTED)

    def _offset(self, topic: str, spec: OffsetSpec, level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED) -> int:
        asked = TopicPartition(topic, self._number)
        what = f"ask for the offsets of {topic}[{self._number}]"
        return list_offsets(what, self._admin, {asked: spec}, level, self._answer_timeout_s)[asked]

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the committed records in [start, end), waiting for any open transactions in that range."""
        # Ignore headers on other topics, where senders may set anything.
        is_decisions = topic.endswith("decisions")
        with closing(self._batches(topic, start, end)) as batches:
            for messages in batches:
                for message in messages:
                    fields = message.offset(), message.timestamp()[1], message.key(), message.value()
                    record = _NEW_TUPLE(LogRecord, fields)
                    headers: Any = message.headers() if is_decisions else None
                    if headers and SNAPSHOT_HEADER in dict(headers):
                        record = with_snapshot(record, dict(headers)[SNAPSHOT_HEADER] or b"")
                    yield record

    def read_rows(self, topic: str, start: int, end: int) -> Iterator[Rows]:
        """Yield the keys and values in [start, end) in batches. Faster than `read` for millions of records."""
        with closing(self._batches(topic, start, end)) as batches:
            for messages in batches:
                yield Rows(_offset_of(messages[0]), [(message.key() or b"", message.value()) for message in messages])

    def _batches(self, topic: str, start: int, end: int) -> Generator[list[Message], None, None]:
        """Yield the messages in [start, end) in non-empty batches."""
        if start >= end:
            return
        reader = (self._readers or {}).get(topic) or CommittedReader(self._config, topic)
        if self._readers is not None:
            self._readers[topic] = reader
        try:
            reader.begin({self._number: start})
            heard_s = time.monotonic()
            next_offset = start
            while next_offset < end and reader.ends.get(self._number, -1) < end:
                messages = reader.take(_HISTORY_BATCH, _HISTORY_PATIENCE_S)
                if self._stop():
                    raise Stopped
                if messages:
                    heard_s = time.monotonic()
                    next_offset = _offset_of(messages[-1]) + 1
                elif time.monotonic() - heard_s > _SILENCE_S:
                    heard_s = time.monotonic()
                    _explain_silence(reader, topic, self._number, end)
                if next_offset > end:
                    messages = [message for message in messages if _offset_of(message) < end]
                if messages:
                    yield messages
        finally:
            if self._readers is None:
                reader.consumer.close()
            else:
                reader.consumer.unassign()


def _explain_silence(reader: CommittedReader, topic: str, number: int, end: int) -> None:
    log.warning(
        "waiting for an open transaction, or for the cluster",
        topic=topic,
        partition=number,
        at_offset=reader.consumer.position(topic, number),
        until_offset=end,
        hint="a transaction is open from at_offset on. The cluster ends it after its timeout",
    )
