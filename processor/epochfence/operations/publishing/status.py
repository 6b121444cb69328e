"""Prometheus metrics and health probes for `epochfence publish`.

A decision counts as lag until its published record is acknowledged. A separate thread polls the end offsets of
`decisions`, so the lag keeps growing if the publisher is stuck.
"""

import threading
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from time import monotonic as now_s

from confluent_kafka import KafkaException
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from epochfence.engine.process.metrics import STABLE_OFFSET_TTL_S
from epochfence.engine.process.status_server import (
    OFFSET_POLL_INTERVAL_S,
    fetch_stable_offsets,
)
from epochfence.errors import EpochfenceError
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.log.topics import OUTCOMES
from epochfence.logger import Logger
from epochfence.operations.status_endpoint import LoopStatus, serve_statuses
from epochfence.settings import Settings

log = Logger()

DEFAULT_ADDRESS = "127.0.0.1:9463"  # just below the processor's port, because its workers use the ports above
_STUCK_AFTER_S = 300.0


class PublisherStatus(LoopStatus):
    """The progress of one published topic, readable from any thread. All offsets refer to `decisions`."""

    def __init__(self, topic: str = OUTCOMES, metric_prefix: str = "epochfence_publisher") -> None:
        super().__init__(_STUCK_AFTER_S)
        self.topic = topic
        self._metric_prefix = metric_prefix
        self.written = 0
        self.unknown_outcomes = 0
        self.is_active = False
        self.shard_count = 1
        self._gaps: dict[int, str] = {}
        self.topic_partitions: list[tuple[str, int]] = []
        self._lock = threading.Lock()
        self._not_ready_reason: str | None = "it has not caught up with the log yet"
        self._published_offsets: dict[int, int] = {}
        self._end_offsets: Mapping[int, int] = {}
        self._polled_at_s = now_s()
        self._target_offsets: Mapping[int, int] = {}
        """The end offsets of an earlier poll. Under steady traffic, the latest ones are never reached."""
        self._target_polled_at_s = now_s()
        self._published_until_s = now_s()  # all decisions from before this moment are published

    def record_start(self, topic: str, positions: Mapping[int, int]) -> None:
        """Record the starting offsets. Existing ones win, because a retry may resume past unpublished outcomes."""
        with self._lock:
            self.topic_partitions = [(topic, partition) for partition in positions]
            self._published_offsets = {**positions, **self._published_offsets}

    def record_published(self, offsets: Mapping[int, int], *, is_caught_up: bool = True) -> None:
        """Record that everything before `offsets` is published."""
        with self._lock:
            if is_caught_up:
                self._not_ready_reason = None
            self._published_offsets.update(offsets)

    def record_gaps(self, topic: str, missing_seqs: Mapping[int, int], advanced: Container[int]) -> None:
        """Record the partitions that are stuck behind a missing decision, until they are among the `advanced`."""
        gaps = {partition: reason for partition, reason in self._gaps.items() if partition not in advanced}
        for partition in missing_seqs.keys() - gaps.keys():
            gaps[partition] = str(lost_decisions_error(topic, partition, missing_seqs[partition]))
            log.error("a partition cannot be published", to=self.topic, why=gaps[partition])
        self._gaps = gaps

    def record_failure(self, reason: str) -> None:
        with self._lock:
            self._not_ready_reason = reason

    def record_end_offsets(self, end_offsets: Mapping[int, int]) -> None:
        with self._lock:
            self._end_offsets = end_offsets
            self._polled_at_s = now_s()
            if self._has_published(end_offsets):
                self._published_until_s = self._polled_at_s
            elif self._has_published(self._target_offsets):
                self._published_until_s = self._target_polled_at_s
            else:
                return
            self._target_offsets, self._target_polled_at_s = end_offsets, self._polled_at_s

    def _has_published(self, end_offsets: Mapping[int, int]) -> bool:
        return self._not_ready_reason is None and all(
            self._published_offsets[partition] >= end for partition, end in end_offsets.items()
        )

    def _is_cluster_unresponsive(self) -> bool:
        return now_s() - self._polled_at_s > STABLE_OFFSET_TTL_S

    def list_problems(self) -> list[str]:
        """The cluster must respond, and the publisher must have caught up since startup or its last error."""
        reasons = [str(reason) for reason in (self._not_ready_reason, self.live().body.get("why")) if reason]
        reasons += self._gaps.values()
        if self._is_cluster_unresponsive():
            reasons.append(f"the cluster has not answered for {STABLE_OFFSET_TTL_S:.0f} s")
        return reasons

    def collect(self) -> Iterable[Metric]:
        prefix = self._metric_prefix
        yield CounterMetricFamily(f"{prefix}_records", f"Records published to {self.topic}.", self.written)
        if self.topic == OUTCOMES:
            help_text = "Calls that were left out, because a part of their history is archived or deleted."
            yield CounterMetricFamily(f"{prefix}_unknown_outcomes", help_text, self.unknown_outcomes)
            help_text = "The number of shards, each of which needs an active replica."
            yield GaugeMetricFamily(f"{prefix}_shards", help_text, self.shard_count)
        yield GaugeMetricFamily(f"{prefix}_active", "1 if this replica writes the topic.", int(self.is_active))
        yield GaugeMetricFamily(f"{prefix}_gaps", "Partitions that are stuck behind a lost decision.", len(self._gaps))
        help_text = "Upper bound on how far publishing is behind the log. Keeps growing if Kafka is unreachable."
        yield GaugeMetricFamily(f"{prefix}_lag_seconds", help_text, now_s() - self._published_until_s)
        help_text = "Publishing lag, in offsets of the decisions topic. Absent if Kafka is unreachable."
        lag = GaugeMetricFamily(f"{prefix}_lag_records", help_text, labels=("partition",))
        with self._lock:
            if not self._is_cluster_unresponsive():
                for partition, end in sorted(self._end_offsets.items()):
                    lag.add_metric([str(partition)], max(0, end - self._published_offsets[partition]))
        yield lag


@contextmanager
def serve_status(
    statuses: Sequence[PublisherStatus], settings: Settings, bootstrap: str, metrics_address: str | None
) -> Iterator[None]:
    """Like `serve_statuses`, and poll the end offsets for as long as they are served."""
    stopped = threading.Event()
    with serve_statuses(statuses, metrics_address, DEFAULT_ADDRESS) as is_served:
        if is_served:
            for status in statuses:
                arguments = status, settings, bootstrap, stopped
                threading.Thread(target=_poll_end_offsets, args=arguments, daemon=True).start()
        try:
            yield
        finally:
            stopped.set()


def _poll_end_offsets(status: PublisherStatus, settings: Settings, bootstrap: str, stopped: threading.Event) -> None:
    admin = None
    while not stopped.wait(OFFSET_POLL_INTERVAL_S):
        if not status.topic_partitions:
            continue
        # An outage already shows in /ready and in the lag_seconds metric.
        with suppress(EpochfenceError, KafkaException):
            if admin is None:
                admin = create_reconnecting_admin(admin_config(settings, bootstrap))
            ends = fetch_stable_offsets(admin, status.topic_partitions)
            status.record_end_offsets({partition: end for (_, partition), end in ends.items()})
    if admin is not None:
        close_admin(admin)
