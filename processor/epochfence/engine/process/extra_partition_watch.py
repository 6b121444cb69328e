"""Logs and counts stray records: those in partitions that were added after the log's partition count was pinned.

No processor reads these partitions. Only the worker that owns partition 0 checks, to avoid duplicate reports.
"""

import threading
from collections import Counter
from contextlib import suppress

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.engine.process.metrics import Metrics
from epochfence.engine.rejection_log import RejectionLog
from epochfence.errors import EpochfenceError
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.extra_partitions import find_stray_records
from epochfence.log.rejections import EXTRA_PARTITION, RejectionKind

_POLL_INTERVAL_S = 5.0


class ExtraPartitionWatch(threading.Thread):
    """Polls in its own thread, so that a slow broker does not delay decisions."""

    def __init__(self, admin: AdminClient, topic_metadata: TopicLayout, metrics: Metrics) -> None:
        super().__init__(name="stray records", daemon=True)
        self._admin = admin
        self._topic_metadata = topic_metadata
        self._metrics = metrics
        self._rejections = RejectionLog(topic_metadata.partition_count)
        self._reported_offsets: dict[tuple[str, int], int] = {}
        self._stop_event = threading.Event()

    def run(self) -> None:
        while not self._stop_event.wait(_POLL_INTERVAL_S):
            with suppress(EpochfenceError, KafkaException):  # the worker logs an outage
                self._check()

    def stop(self) -> None:
        self._stop_event.set()

    def _check(self) -> None:
        strays = find_stray_records(self._admin, self._topic_metadata) if self._metrics.has_partition(0) else []
        self._metrics.stray_offsets = sum(stray.offset_count for stray in strays)
        new_counts = Counter[RejectionKind]()
        for topic, partition, (earliest, end) in strays:
            start = max(earliest, self._reported_offsets.get((topic, partition), 0))
            if start < end:
                new_counts[RejectionKind(EXTRA_PARTITION, topic, "")] += end - start
            self._reported_offsets[topic, partition] = end
        self._rejections.add(new_counts)
