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
from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.extra_partitions import stray_records
from epochfence.stories.rejections import EXTRA_PARTITION, RejectionKind

_LOOK_EVERY_S = 5.0


class StrayWatch(threading.Thread):
    """Polls in its own thread, so that a slow broker does not delay decisions."""

    def __init__(self, admin: AdminClient, facts: TopicFacts, metrics: Metrics) -> None:
        super().__init__(name="stray records", daemon=True)
        self._admin = admin
        self._facts = facts
        self._metrics = metrics
        self._rejections = RejectionLog(facts.partition_count)
        self._reported_to: dict[tuple[str, int], int] = {}
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.wait(_LOOK_EVERY_S):
            with suppress(EpochfenceError, KafkaException):  # the worker logs an outage
                self._look()

    def stop(self) -> None:
        self._over.set()

    def _look(self) -> None:
        strays = stray_records(self._admin, self._facts) if self._metrics.has_partition(0) else []
        self._metrics.stray_offsets = sum(stray.offsets for stray in strays)
        new = Counter[RejectionKind]()
        for topic, partition, (earliest, end) in strays:
            start = max(earliest, self._reported_to.get((topic, partition), 0))
            if start < end:
                new[RejectionKind(EXTRA_PARTITION, topic, "")] += end - start
            self._reported_to[topic, partition] = end
        self._rejections.add(new)
