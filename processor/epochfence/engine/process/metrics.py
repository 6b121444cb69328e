"""A worker's Prometheus metrics.

Counters include only committed decisions: each task reports its counts on commit and drops them on abort. Gauges are
sampled by the worker's own thread, because its data is not thread-safe, and rarely enough to cost under 1% of its time.
Scrapes read the last sample. call_counts.py defines the states in which calls are counted, such as `unsettled`.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from epochfence import __version__
from epochfence.engine.process.call_counts import MAX_TOOL_LABELS, CallCounts
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.log.doubt_resolutions import DoubtResolution
from epochfence.log.rejections import SENDER_FAULTS
from epochfence.protocol.vocabulary import RULES_VERSION, Reason, Verdict
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import printable

SAMPLE_INTERVAL_S = 0.5
_SAMPLE_COST_FACTOR = 100
"""The next sample waits at least this multiple of the time that the last one took."""
_COMMIT_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
_MAX_TOOL_LABEL_LENGTH = 100
_MAX_LAG_SAMPLES = 1_000
STABLE_OFFSET_TTL_S = 30.0

TopicPartitionKey = tuple[str, int]


class _EndSample(NamedTuple):
    offset: int
    seen_s: float


class InputLag:
    """Estimates an input's lag in seconds from periodic samples of its end offset.

    If the end was 100 five seconds ago and offset 99 is still undecided, the lag is at least five seconds. This needs
    no record timestamps, so it keeps growing even if the worker fetches nothing.

    It keeps the end offsets that the worker has not reached. `decided_to` is the first undecided offset.
    """

    def __init__(self) -> None:
        self._samples: deque[_EndSample] = deque()

    def add_sample(self, offset: int, decided_to: int, now_s: float) -> None:
        """Record the last stable offset. A full buffer drops the sample, which can only understate the lag."""
        while self._samples and self._samples[0].offset <= decided_to:
            self._samples.popleft()
        newest = self._samples[-1].offset if self._samples else decided_to
        if offset > newest and len(self._samples) < _MAX_LAG_SAMPLES:
            self._samples.append(_EndSample(offset, now_s))

    def get_lag_s(self, decided_to: int, now_s: float) -> float:
        """Return the time since the oldest undecided record was first seen, or 0."""
        return next((now_s - sample.seen_s for sample in self._samples if sample.offset > decided_to), 0.0)


class _PartitionSample(NamedTuple):
    calls: int
    open: int
    unsettled: int
    escalated: int
    unwanted_effects_by_tool: Mapping[str, int]  # exported as "standing" calls
    oldest_open_since_ms: int | None
    blocked: bool  # the next record is waiting for its schema
    needs_operator_by_tool: Mapping[str, int]
    timeout_held_since_s: float | None  # a Timeout event waits, as an open Kafka transaction may hide a result
    overdue: list[tuple[str, int]]  # the tool and the due time of each call

    def oldest_age_s(self, now_ms: int) -> float:
        return 0 if self.oldest_open_since_ms is None else max(0, now_ms - self.oldest_open_since_ms) / 1000


class BlockingProducer(NamedTuple):
    """A producer whose open transaction hides an input's records. Unknown ids are empty."""

    topic: str
    partition: int
    producer_id: str
    transactional_id: str
    since_s: float


class StandbyLag(NamedTuple):
    records: int
    current_at_s: float
    """The monotonic time up to which the copy has all rows, or at which it began to load."""
    is_warm: bool


class Metrics(Collector):
    """The metrics of one worker. Lifecycle events are forwarded to `health`. Any thread may call `render`."""

    def __init__(self, health: WorkerHealth) -> None:
        self.health = health
        self._lock = threading.Lock()
        # Each series that an alert reads begins at 0, because Prometheus sees no increase in a first sample.
        self._decision_counts = Counter[tuple[str, str]]({(Verdict.FENCE, Reason.COMPENSATION_FAILED): 0})
        self._rejection_counts = Counter[str](dict.fromkeys(SENDER_FAULTS, 0))
        self.stray_offsets = 0  # in partitions that were added later, which no processor reads
        self.blocking_producers: list[BlockingProducer] = []
        self.expired_timeout_waits = 0
        self._double_compensations = 0
        self._orphaned_effects = 0
        self._doubt_resolutions = Counter(dict.fromkeys(DoubtResolution, 0))
        self._abort_count = 0
        self._watchdog_timeouts = 0
        self._throttled_s = {"consumer": 0.0, "producer": 0.0}
        self._call_counts: dict[int, CallCounts] = {}
        self._samples: dict[int, _PartitionSample] = {}
        self._decided_offsets: dict[TopicPartitionKey, int] = {}
        self._stable_offsets: dict[TopicPartitionKey, tuple[int, float]] = {}
        self._lags: dict[TopicPartitionKey, InputLag] = {}
        self._restore_progress: dict[int, float] = {}
        self._standby_lags: Mapping[int, StandbyLag] = {}
        self._next_sample_at_s = 0.0
        self._registry = CollectorRegistry()
        self._registry.register(self)
        self._commit_seconds = Histogram(
            "epochfence_commit_seconds",
            "Time taken to commit a transaction, including sending its consumer offsets.",
            buckets=_COMMIT_BUCKETS_S,
            registry=self._registry,
        )
        ProcessCollector(registry=self._registry)

    # ---- called by the worker ----------------------------------------------------------------------------------------

    def set_restore_progress(self, partition: int, fraction_of_topic: float) -> None:
        with self._lock:
            self._restore_progress[partition] = fraction_of_topic

    def on_assigned(self, partitions: list[int]) -> None:
        """Drop the partition gauges until the new assignment is restored."""
        self.health.on_assigned(partitions)
        with self._lock:
            self._samples, self._decided_offsets = {}, {}
            self._restore_progress = dict.fromkeys(partitions, 0.0)

    def on_restored(self, partition: int) -> None:
        self.set_restore_progress(partition, 1.0)
        self.health.on_restored(partition)

    def set_tasks(self, tasks: Iterable[PartitionTask], reused: Container[int] = ()) -> None:
        """Count the calls of a new assignment's tasks. The `reused` partitions keep their counts."""
        counts = {}
        for task in tasks:
            key = task.partition_id
            counts[key] = self._call_counts[key] if key in reused else CallCounts(task.unfinished_records)
        with self._lock:
            self._call_counts = counts
            self._restore_progress |= dict.fromkeys(counts, 1.0)
        self._next_sample_at_s = 0.0

    def replace_task(self, task: PartitionTask) -> None:
        """Recount the calls of a partition that was restored after an abort or a rebalance."""
        self._call_counts[task.partition_id] = CallCounts(task.unfinished_records)

    def has_partition(self, partition: int) -> bool:
        with self._lock:
            return partition in self._restore_progress

    def on_unassigned(self) -> None:
        self.on_assigned([])
        self.health.on_unassigned()

    def on_commit(self, partition: int, result: CommitResult) -> None:
        with self._lock:
            self._doubt_resolutions.update(result.doubt_resolutions)
            for kind, count in result.rejection_counts.items():
                self._rejection_counts[kind.reason] += count
            for (verdict, reason, orphaned_effect), count in result.decision_counts.items():
                self._decision_counts[verdict, reason] += count
                self._orphaned_effects += count if orphaned_effect else 0
            self._double_compensations += result.repeated_undos
        self.health.on_commit()
        counts = self._call_counts.get(partition)
        if counts is not None:
            counts.on_commit(result.table_changes, result.escalated)

    def observe_commit_duration(self, seconds: float) -> None:
        self._commit_seconds.observe(seconds)

    def on_abort(self, reason: str) -> None:
        self.health.on_abort(reason)
        with self._lock:
            self._abort_count += 1

    def on_throttle(self, client: str, seconds: float) -> None:
        """Record a broker throttle. `client` is "producer" or "consumer"."""
        if seconds > 0:
            self.health.on_throttle(client, seconds)
            with self._lock:
                self._throttled_s[client] += seconds

    def add_watchdog_timeouts(self, count: int) -> None:
        with self._lock:
            self._watchdog_timeouts += count

    def is_sample_due(self) -> bool:
        return time.monotonic() >= self._next_sample_at_s

    def sample_gauges(self, tasks: Mapping[int, PartitionTask], decided_offsets: dict[TopicPartitionKey, int]) -> None:
        """Sample the gauges. `decided_offsets` has each input's first undecided offset."""
        started_at = time.monotonic()
        samples = {
            partition: _PartitionSample(
                calls=tasks[partition].call_count,
                open=counts.open,
                unsettled=counts.unsettled,
                escalated=counts.escalated,
                unwanted_effects_by_tool=_to_tool_labels(counts.count_unwanted_effects_by_tool()),
                oldest_open_since_ms=counts.find_oldest_open_ms(),
                blocked=tasks[partition].blocked_by is not None,
                needs_operator_by_tool=_to_tool_labels(counts.count_needing_operator_by_tool()),
                timeout_held_since_s=tasks[partition].timeout_gate.waiting_since_s,
                overdue=counts.list_overdue(wall_clock_ms()),
            )
            for partition, counts in self._call_counts.items()
            if partition in tasks
        }
        with self._lock:
            self._samples, self._decided_offsets = samples, decided_offsets
        finished_at = time.monotonic()
        self._next_sample_at_s = finished_at + max(SAMPLE_INTERVAL_S, _SAMPLE_COST_FACTOR * (finished_at - started_at))

    # ---- called by the offset polling thread -------------------------------------------------------------------------

    @property
    def inputs(self) -> list[TopicPartitionKey]:
        """The inputs whose last stable offsets should be polled."""
        with self._lock:
            return list(self._decided_offsets)

    def set_stable_offsets(self, offsets: Mapping[TopicPartitionKey, int]) -> None:
        now_s = time.monotonic()
        with self._lock:
            self._stable_offsets = {key: (offset, now_s) for key, offset in offsets.items()}
            self._lags = {key: self._lags.get(key) or InputLag() for key in offsets}
            for key, offset in offsets.items():
                self._lags[key].add_sample(offset, self._decided_offsets.get(key, 0), now_s)

    # ---- called by the standby's thread ------------------------------------------------------------------------------

    def set_standby_lags(self, lags: Mapping[int, StandbyLag]) -> None:
        self._standby_lags = lags

    # ---- called by the HTTP server -----------------------------------------------------------------------------------

    def render(self, accept: str) -> tuple[bytes, str]:
        """Return the response body and content type for a scrape with this Accept header."""
        encode, content_type = choose_encoder(accept)
        return encode(self._registry), content_type

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            yield from self._collect_standing_calls()
            yield from self._collect_overdue_calls()
        build = InfoMetricFamily("epochfence_build", "Versions of epochfence and of its decision rules.")
        build.add_metric([], {"version": __version__, "rules_version": str(RULES_VERSION)})
        yield build
        with self._lock:
            yield from self._collect_counters()
            yield from self._collect_partition_gauges()
            yield from self._collect_lag()
            yield from self._collect_standby_lag()
            yield from self._collect_open_transactions()
        yield GaugeMetricFamily("epochfence_ready", "1 if /ready returns 200, otherwise 0.", self.health.ready().ok)
        text = "1 from a failure of the store on disk until the worker serves partitions again, otherwise 0."
        yield GaugeMetricFamily("epochfence_store_failed", text, bool(self.health.store_failure))
        halted = self.health.halted_by_partition
        text = "Number of partitions that this worker has stopped processing because of an error."
        yield GaugeMetricFamily("epochfence_halted_partitions", text, sum(halted.values()))
        yield _make_partition_gauge("partition_halted", "1 if an error halted the partition, otherwise 0.", halted)
        text = "Records (counted in offsets) in partitions added after the log was created. They are not processed."
        yield GaugeMetricFamily("epochfence_extra_partition_records", text, self.stray_offsets)
        text = "Time since the last iteration of the worker's main loop."
        yield GaugeMetricFamily("epochfence_loop_age_seconds", text, self.health.heartbeat_age_s)

    def _collect_standing_calls(self) -> Iterator[Metric]:
        text = (
            "Calls whose unwanted side effect may still exist. Includes epochfence_calls_needing_a_person, and calls "
            "whose late effect is being undone automatically."
        )
        standing = GaugeMetricFamily("epochfence_standing_calls", text, labels=("partition", "tool"))
        text = (
            "All calls waiting for an operator: epochfence_escalated_calls, plus calls that have a final outcome but "
            "may have left a late effect that is not being undone."
        )
        needs_operator = GaugeMetricFamily("epochfence_calls_needing_a_person", text, labels=("partition", "tool"))
        for partition, sample in sorted(self._samples.items()):
            for tool, count in sample.unwanted_effects_by_tool.items():
                standing.add_metric([str(partition), tool], count)
            for tool, count in sample.needs_operator_by_tool.items():
                needs_operator.add_metric([str(partition), tool], count)
        yield from (standing, needs_operator)

    def _collect_overdue_calls(self) -> Iterator[Metric]:
        text = "Calls that still wait for their tool or undo after twice their timeout and a minute."
        calls = GaugeMetricFamily("epochfence_overdue_calls", text, labels=("partition", "tool"))
        longest_s = {}
        now_ms = wall_clock_ms()
        for partition, sample in sorted(self._samples.items()):
            for tool, count in _to_tool_labels(Counter(tool for tool, _ in sample.overdue)).items():
                calls.add_metric([str(partition), tool], count)
            longest_s[partition] = max((now_ms - due_at_ms for _, due_at_ms in sample.overdue), default=0) / 1000
        yield calls
        yield _make_partition_gauge("overdue_seconds", "How long the oldest of them is overdue, or 0.", longest_s)

    def _collect_counters(self) -> Iterator[Metric]:
        text = "Committed decisions about calls, by verdict and reason."
        decided = CounterMetricFamily("epochfence_decisions", text, labels=("verdict", "reason"))
        for labels, count in sorted(self._decision_counts.items()):
            decided.add_metric(labels, count)
        yield decided
        text = "Input records rejected because their sender is misconfigured."
        yield _make_counter("rejected_inputs", text, "reason", self._rejection_counts)
        text = "In-doubt calls resolved without an undo: finished or kept automatically, or kept by an operator."
        yield _make_counter("doubts_ended", text, "how", self._doubt_resolutions)
        text = "Time that the worker's producer or consumer was throttled by a Kafka quota."
        yield _make_counter("throttled_seconds", text, "client", self._throttled_s)
        for name, text, count in (
            ("double_compensations", "Undos that ran again for the same idempotency key.", self._double_compensations),
            ("orphaned_effects", "Rejected tool results that may have left a side effect.", self._orphaned_effects),
            ("aborted_transactions", "Transactions that were aborted and retried.", self._abort_count),
            ("watchdog_timeouts", "Timeouts sent by the watchdog for overdue attempts.", self._watchdog_timeouts),
            (
                "expired_timeout_waits",
                "Timeouts that stopped waiting for unread results after max_timeout_wait_ms.",
                self.expired_timeout_waits,
            ),
        ):
            yield CounterMetricFamily(f"epochfence_{name}", text, count)

    def _collect_partition_gauges(self) -> Iterator[Metric]:
        now_ms = wall_clock_ms()
        text = "Calls in the epoch table, including finished ones not yet expired."
        yield self._sampled_gauge("calls", text, lambda sample: sample.calls)
        text = "Calls waiting for the result of a tool or an undo."
        yield self._sampled_gauge("open_calls", text, lambda sample: sample.open)
        text = "Calls with a rejected result whose effect is not undone yet. Part of epochfence_standing_calls."
        yield self._sampled_gauge("unsettled_calls", text, lambda sample: sample.unsettled)
        text = "Escalated calls that have no final outcome. Part of epochfence_calls_needing_a_person."
        yield self._sampled_gauge("escalated_calls", text, lambda sample: sample.escalated)
        text = "Age of the oldest tool or undo attempt that has no result yet, or 0 if there is none."
        yield self._sampled_gauge("oldest_open_epoch_age_seconds", text, lambda sample: sample.oldest_age_s(now_ms))
        text = "1 if the partition is waiting for the schema registry or the schemas topic, otherwise 0."
        yield self._sampled_gauge("blocked_partitions", text, lambda sample: sample.blocked)
        text = "Progress of loading the partition's state, from 0 to 1. Starts over for each topic that is read."
        yield _make_partition_gauge("restore_progress_ratio", text, self._restore_progress)

    def _sampled_gauge(self, name: str, text: str, read: Callable[[_PartitionSample], float]) -> Metric:
        values = {partition: read(sample) for partition, sample in self._samples.items()}
        return _make_partition_gauge(name, text, values)

    def _collect_open_transactions(self) -> Iterator[Metric]:
        now_s = time.monotonic()
        blocking = GaugeMetricFamily(
            "epochfence_open_transaction_seconds",
            "How long a producer's open transaction has blocked reading of an input partition.",
            labels=("topic", "partition", "producer_id", "transactional_id"),
        )
        for topic, partition, producer_id, transactional_id, since_s in self.blocking_producers:
            blocking.add_metric([topic, str(partition), producer_id, transactional_id], now_s - since_s)
        yield blocking
        text = "How long the oldest Timeout event has waited for an open transaction or a partition leader, or 0."
        yield self._sampled_gauge("timeout_wait_seconds", text, lambda s: now_s - (s.timeout_held_since_s or now_s))

    def _collect_standby_lag(self) -> Iterator[Metric]:
        lags, now_s = self._standby_lags.items(), time.monotonic()
        text = "Records (counted in offsets) of the epoch table that a standby copy has not read yet."
        yield _make_partition_gauge("standby_lag_records", text, {key: lag.records for key, lag in lags})
        text = "Time since a standby copy was last known to be current, or since it began to load."
        yield _make_partition_gauge("standby_lag_seconds", text, {key: now_s - lag.current_at_s for key, lag in lags})

    def _collect_lag(self) -> Iterator[Metric]:
        text = "Consumer lag, excluding records behind an open transaction. Absent if Kafka is unreachable."
        lag = GaugeMetricFamily("epochfence_input_lag_records", text, labels=("topic", "partition"))
        text = "Lower bound on the age of the oldest unprocessed record. Absent if Kafka is unreachable."
        age = GaugeMetricFamily("epochfence_input_lag_seconds", text, labels=("topic", "partition"))
        now_s = time.monotonic()
        for (topic, partition), decided_to in sorted(self._decided_offsets.items()):
            offset, fetched_at_s = self._stable_offsets.get((topic, partition), (0, float("-inf")))
            if now_s - fetched_at_s <= STABLE_OFFSET_TTL_S:
                lag.add_metric([topic, str(partition)], max(0, offset - decided_to))
                age.add_metric([topic, str(partition)], self._lags[topic, partition].get_lag_s(decided_to, now_s))
        yield from (lag, age)


def _make_counter(name: str, text: str, label: str, counts: Mapping[Any, float]) -> Metric:
    counter = CounterMetricFamily(f"epochfence_{name}", text, labels=(label,))
    for label_value, count in counts.items():
        counter.add_metric([str(label_value)], count)
    return counter


def _make_partition_gauge(name: str, text: str, values: Mapping[int, float]) -> Metric:
    gauge = GaugeMetricFamily(f"epochfence_{name}", text, labels=("partition",))
    for partition, value in sorted(values.items()):
        gauge.add_metric([str(partition)], value)
    return gauge


def _to_tool_labels(counts_by_tool: Counter[str]) -> dict[str, int]:
    """Limit the number and length of tool labels, because senders choose the names."""
    labels = Counter[str]()
    for rank, (tool, count) in enumerate(counts_by_tool.most_common()):
        labels[printable(tool)[:_MAX_TOOL_LABEL_LENGTH] if rank < MAX_TOOL_LABELS else "(others)"] += count
    return labels
