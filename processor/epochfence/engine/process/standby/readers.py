"""Keeps consumers open for the short reads of a rebalance, where connecting would take longer than reading."""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.log.interface import Bounds, LogRecord, TopicLayout, iter_search_starts
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, fetch_bounds, fetch_stable_offsets

_CONNECT_TIMEOUT_S = 0.5
_POLL_S = 0.02


class ReaderPool:
    """One idle consumer for each topic. Thread-safe."""

    def __init__(self, admin: AdminClient, config: Mapping[str, Any], topics: TopicLayout) -> None:
        self._admin = admin
        self._config = config
        self._outputs = (topics.decisions_topic, topics.table_topic)
        self._topics = (*self._outputs, *topics.input_topics)
        self._idle: dict[str, CommittedReader] = {}

    def open_histories(self, partitions: list[int], should_stop: Callable[[], bool]) -> dict[int, "PooledHistory"]:
        """Fetch all bounds at once. They stay fixed, so wait for the group's pending offsets first."""
        bounds = fetch_bounds(self._admin, self._topics, partitions)
        return {partition: PooledHistory(self, partition, bounds, should_stop) for partition in partitions}

    def select_stable(self, histories: dict[int, "PooledHistory"], timeout_s: float) -> dict[int, "PooledHistory"]:
        """Leave out the partitions whose outputs still have an open transaction after this time."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            ends = fetch_stable_offsets(self._admin, self._outputs, list(histories))
            blocked = {key for (topic, key), end in ends.items() if end < histories[key].bounds(topic).high_watermark}
            if not blocked or time.monotonic() > deadline_s:
                return {partition: history for partition, history in histories.items() if partition not in blocked}
            time.sleep(_POLL_S)

    def read(self, topic: str, partition: int, span: Bounds, should_stop: Callable[[], bool]) -> Iterator[LogRecord]:
        with self._borrow(topic) as reader:
            history = KafkaHistory(partition, self._admin, self._config, should_stop, readers={topic: reader})
            yield from history.read(topic, *span)

    def connect(self, partitions: list[int]) -> None:
        """Fetch once from each leader. This also keeps connections, metadata and tokens from expiring."""
        ends = fetch_stable_offsets(self._admin, self._topics, partitions)
        for topic in self._topics:
            with self._borrow(topic) as reader:
                reader.assign({partition: ends[topic, partition] for partition in partitions})
                silent = set(partitions)
                deadline_s = time.monotonic() + _CONNECT_TIMEOUT_S
                while silent and time.monotonic() < deadline_s:
                    silent -= reader.fetch(timeout_s=_POLL_S).next_offsets.keys()
                reader.consumer.unassign()

    @contextmanager
    def _borrow(self, topic: str) -> Iterator[CommittedReader]:
        """Reads of one topic may overlap. The second one gets a new consumer."""
        reader = self._idle.pop(topic, None) or CommittedReader(self._config, topic)
        has_failed = False
        try:
            yield reader
        except Exception:
            has_failed = True
            raise
        finally:
            if has_failed or self._idle.setdefault(topic, reader) is not reader:
                reader.consumer.close()

    def close(self) -> None:
        for topic in self._topics:
            if (reader := self._idle.pop(topic, None)) is not None:
                reader.consumer.close()


@dataclass
class PooledHistory:
    """A PartitionHistory with fixed bounds."""

    pool: ReaderPool
    partition: int
    all_bounds: Mapping[tuple[str, int], Bounds]
    should_stop: Callable[[], bool]

    def bounds(self, topic: str) -> Bounds:
        return self.all_bounds[topic, self.partition]

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self.pool.read(topic, self.partition, Bounds(start, end), self.should_stop) if start < end else iter(())

    def read_last(self, topic: str) -> LogRecord | None:
        bounds = self.bounds(topic)
        for start in iter_search_starts(bounds):
            if last := deque(self.read(topic, start, bounds.high_watermark), maxlen=1):
                return last[0]
        return None
