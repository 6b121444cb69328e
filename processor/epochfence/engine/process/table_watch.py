"""Notices that `epoch-table` was recreated or cut, so that the owner of each partition can write its rows back.

The log may no longer have the events for a rebuild. Then a worker's copy is the only complete table.
"""

import threading
import time
from collections.abc import Container
from contextlib import suppress

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.engine.process.metrics import Metrics
from epochfence.errors import EpochfenceError
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.reader import fetch_earliest_offsets
from epochfence.log.kafka.topic_metadata import fetch_topic_descriptions

_POLL_INTERVAL_S = 5.0
_REMEMBER_S = 300.0
"""How long a worker remembers the loss in another's partition, in case it takes over before the rows are back."""


class TableWatch(threading.Thread):
    """Polls in its own thread, so that a slow broker does not delay decisions."""

    def __init__(self, admin: AdminClient, topics: TopicLayout, metrics: Metrics) -> None:
        super().__init__(name="table watch", daemon=True)
        self._admin = admin
        self._topics = topics
        self._metrics = metrics
        self._starts: dict[int, tuple[str, int]] = {}
        """The topic's id and the first offset of each partition. Compaction changes neither."""
        self._due_at_s: dict[int, float] = {}
        self._lock = threading.Lock()
        self._stop_event = threading.Event()

    def run(self) -> None:
        while not self._stop_event.is_set():
            with suppress(EpochfenceError, KafkaException):  # the worker logs an outage
                self._check()
            self._stop_event.wait(_POLL_INTERVAL_S)

    def stop(self) -> None:
        self._stop_event.set()

    def take_damaged(self, owned: Container[int]) -> int | None:
        """Return an owned partition whose rows must be written back, and forget it."""
        if not self._due_at_s:
            return None
        with self._lock:
            for partition, due_at_s in self._due_at_s.items():
                if partition in owned and due_at_s <= time.monotonic():
                    del self._due_at_s[partition]
                    return partition
        return None

    def retry_later(self, partition: int) -> None:
        with self._lock:
            self._due_at_s[partition] = time.monotonic() + _POLL_INTERVAL_S

    def _check(self) -> None:
        topic = self._topics.table_topic
        (description,) = fetch_topic_descriptions(self._admin, [topic])
        offsets = fetch_earliest_offsets(self._admin, [topic], list(range(self._topics.partition_count)))
        now_s = time.monotonic()
        with self._lock:
            for (_, partition), offset in offsets.items():
                start = str(description.topic_id), offset
                if self._starts.get(partition, start) != start:
                    self._due_at_s[partition] = now_s
                self._starts[partition] = start
                is_old = now_s - self._due_at_s.get(partition, now_s) > _REMEMBER_S
                if is_old and not self._metrics.has_partition(partition):
                    del self._due_at_s[partition]
