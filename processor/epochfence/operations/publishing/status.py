"""Prometheus metrics and health probes for `epochfence publish`.

A decision counts as lag until its published record is acknowledged. A separate thread polls the end offsets of
`decisions`, so the lag keeps growing if the publisher is stuck.
"""

import threading
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from time import monotonic as now_s

from confluent_kafka import KafkaException
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from epochfence.engine.process.health import HealthStatus, LoopHeartbeat
from epochfence.engine.process.metrics import STABLE_OFFSET_TTL_S
from epochfence.engine.process.status_server import (
    OFFSET_POLL_INTERVAL_S,
    StatusServer,
    fetch_stable_offsets,
    parse_worker_address,
)
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.log.topics import OUTCOMES
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

DEFAULT_ADDRESS = "127.0.0.1:9463"  # just below the processor's port, because its workers use the ports above
_STUCK_AFTER_S = 300.0


class PublisherStatus(LoopHeartbeat, Collector):
    """The progress of one published topic, readable from any thread. All offsets refer to `decisions`."""

    def __init__(self, topic: str = OUTCOMES, metric_prefix: str = "epochfence_publisher") -> None:
        super().__init__()
        self.topic = topic
        self._metric_prefix = metric_prefix
        self.written = 0
        self.unknown_outcomes = 0
        self.is_active = False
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

    def live(self) -> HealthStatus:
        """Report whether the loop is running. A cluster outage passes, since a restart would not help."""
        if self.heartbeat_age_s > _STUCK_AFTER_S:
            return HealthStatus(False, {"live": False, "why": f"its loop has stopped for {_STUCK_AFTER_S:.0f} s"})
        return HealthStatus(True, {"live": True})

    def ready(self) -> HealthStatus:
        """Report whether the cluster responds and the publisher has caught up since startup or its last error."""
        reasons = [reason for reason in (self._not_ready_reason, self.live().body.get("why")) if reason]
        reasons += self._gaps.values()
        if self._is_cluster_unresponsive():
            reasons.append(f"the cluster has not answered for {STABLE_OFFSET_TTL_S:.0f} s")
        if reasons:
            return HealthStatus(False, {"ready": False, "why": reasons})
        return HealthStatus(True, {"ready": True})

    def collect(self) -> Iterable[Metric]:
        prefix = self._metric_prefix
        yield CounterMetricFamily(f"{prefix}_records", f"Records published to {self.topic}.", self.written)
        if self.topic == OUTCOMES:
            help_text = "Calls that were left out, because a part of their history is archived or deleted."
            yield CounterMetricFamily(f"{prefix}_unknown_outcomes", help_text, self.unknown_outcomes)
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


class _ProcessStatus:
    """Combines the statuses of all published topics. A probe fails if it fails for any topic."""

    def __init__(self, statuses: Sequence[PublisherStatus]) -> None:
        self._statuses = statuses
        self._registry = CollectorRegistry()
        for status in statuses:
            self._registry.register(status)
        ProcessCollector(registry=self._registry)

    def live(self) -> HealthStatus:
        return min((status.live() for status in self._statuses), key=lambda health: health.ok)

    def ready(self) -> HealthStatus:
        return min((status.ready() for status in self._statuses), key=lambda health: health.ok)

    def exposition(self, accept: str) -> tuple[bytes, str]:
        """Return (metrics, content type) in the format that the Accept header requests."""
        encode, content_type = choose_encoder(accept)
        return encode(self._registry), content_type


@contextmanager
def serve_status(
    statuses: Sequence[PublisherStatus], settings: Settings, bootstrap: str, metrics_address: str | None
) -> Iterator[None]:
    """Serve metrics and probes over HTTP. None selects the default address, and "" disables the server.

    Failing to bind raises UsageError for an explicit address, but only logs a warning for the default.
    """
    server = _bind(_ProcessStatus(statuses), metrics_address)
    if server is None:
        yield
        return
    log.info("serving", host=server.server_address[0], port=server.port)
    stopped = threading.Event()
    server.start()
    for status in statuses:
        threading.Thread(target=_poll_end_offsets, args=(status, settings, bootstrap, stopped), daemon=True).start()
    try:
        yield
    finally:
        stopped.set()
        server.close()


def _bind(status: _ProcessStatus, metrics_address: str | None) -> StatusServer | None:
    if metrics_address == "":
        return None
    host, port = parse_worker_address(metrics_address or DEFAULT_ADDRESS, index=0)
    try:
        return StatusServer(host, port, status, status.exposition)
    except OSError as error:
        reason = f"{host}:{port} cannot be bound ({error.strerror or error}): choose another --metrics-address"
        if metrics_address:
            raise UsageError(reason) from None
        log.warning("no metrics", why=reason)
        return None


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
