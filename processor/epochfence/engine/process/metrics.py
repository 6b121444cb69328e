"""A worker's Prometheus metrics.

Counters include only committed decisions: each task reports its counts on commit and drops them on abort. Gauges are
sampled by the worker's own thread, because its data is not thread-safe, and rarely enough to cost under 1% of its time.
Scrapes read the last sample.

A *standing* call was aborted, but its side effect may still exist.
"""

import threading
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from epochfence import __version__
from epochfence.engine.process.call_counts import TOOLS, CallCounts
from epochfence.engine.process.health import Health
from epochfence.engine.process.input_lag import InputLag
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.protocol.conventions.finishing import DoubtEnd
from epochfence.protocol.vocabulary import RULES_VERSION, Reason, Verdict
from epochfence.stories.rejections import SENDER_FAULTS
from epochfence.system.clock import wall_clock_ms
from epochfence.text.printable import printable

PUBLISH_EVERY_S = 0.5
_COST_FACTOR = 100
"""The next sample waits at least this multiple of the time that the last one took."""
_COMMIT_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
_TOOL_CHARACTERS = 100
LAG_IS_OLD_S = 30.0

Place = tuple[str, int]


class _Look(NamedTuple):
    calls: int
    open: int
    unsettled: int
    escalated: int
    may_stand: Mapping[str, int]
    oldest_open_since_ms: int | None
    blocked: bool
    needing_a_person: Mapping[str, int]
    timeout_waits_since_s: float | None


class BlockingProducer(NamedTuple):
    """A producer whose open transaction hides an input's records. Unknown ids are empty."""

    topic: str
    partition: int
    producer_id: str
    transactional_id: str
    since_s: float


class Metrics(Collector):
    """The metrics of one worker. Lifecycle events are forwarded to `health`. Any thread may call `render`."""

    def __init__(self, health: Health) -> None:
        self.health = health
        self._lock = threading.Lock()
        # Each series that an alert reads begins at 0, because Prometheus sees no increase in a first sample.
        self._decided = Counter[tuple[str, str]]({(Verdict.FENCE, Reason.COMPENSATION_FAILED): 0})
        self._rejected = Counter[str](dict.fromkeys(SENDER_FAULTS, 0))
        self.stray_offsets = 0
        self.blocking_producers: list[BlockingProducer] = []
        self.expired_timeout_waits = 0
        self._double_compensations = 0
        self._orphaned_effects = 0
        self._doubts_ended = Counter(dict.fromkeys(DoubtEnd, 0))
        self._fell_back = 0
        self._aborted = 0
        self._watchdog_timeouts = 0
        self._throttled_s = {"consumer": 0.0, "producer": 0.0}
        self._counts_of: dict[int, CallCounts] = {}
        self._looks: dict[int, _Look] = {}
        self._decided_to: dict[Place, int] = {}
        self._stable: dict[Place, tuple[int, float]] = {}
        self._lags: dict[Place, InputLag] = {}
        self._restore: dict[int, float] = {}
        self._next_look_at = 0.0
        self._registry = CollectorRegistry()
        self._registry.register(self)
        self._commit_seconds = Histogram(
            "epochfence_commit_seconds",
            "Time from sending the offsets of a transaction to its end.",
            buckets=_COMMIT_BUCKETS_S,
            registry=self._registry,
        )
        ProcessCollector(registry=self._registry)

    # ---- called by the worker ----------------------------------------------------------------------------------------

    def restoring(self, number: int, done: float) -> None:
        """Set the fraction (0 to 1) of the current topic that the partition's restore has read."""
        with self._lock:
            self._restore[number] = done

    def assigned(self, numbers: list[int]) -> None:
        """Drop the partition gauges until the new assignment is restored."""
        self.health.assigned(numbers)
        with self._lock:
            self._looks, self._decided_to = {}, {}
            self._restore = dict.fromkeys(numbers, 0.0)

    def restored(self, number: int) -> None:
        self.restoring(number, 1.0)
        self.health.restored(number)

    def arrived(self, tasks: Iterable[PartitionTask], kept: Container[int] = ()) -> None:
        """Count the calls of a new assignment's tasks. The `reused` partitions keep their counts."""
        counts = {
            task.number: self._counts_of[task.number] if task.number in kept else CallCounts(task.records)
            for task in tasks
        }
        with self._lock:
            self._counts_of = counts
            self._restore |= dict.fromkeys(counts, 1.0)
        self._next_look_at = 0.0

    def restored_again(self, task: PartitionTask) -> None:
        """Recount the calls of a partition that was restored after an abort or a rebalance."""
        self._counts_of[task.number] = CallCounts(task.records)

    def has_partition(self, number: int) -> bool:
        with self._lock:
            return number in self._restore

    def gone(self) -> None:
        self.assigned([])
        self.health.gone()

    def committed(self, number: int, committed: CommitResult) -> None:
        with self._lock:
            self._fell_back += committed.fell_back
            self._doubts_ended.update(committed.doubts_ended)
            for kind, count in committed.rejected.items():
                self._rejected[kind.reason] += count
            for (verdict, reason, orphaned_effect), count in committed.decided.items():
                self._decided[verdict, reason] += count
                self._orphaned_effects += count if orphaned_effect else 0
            self._double_compensations += committed.repeated_undos
        self.health.committed()
        counts = self._counts_of.get(number)
        if counts is not None:
            counts.committed(committed.ended, committed.escalated)

    def commit_took(self, seconds: float) -> None:
        self._commit_seconds.observe(seconds)

    def aborted(self, why: str) -> None:
        self.health.aborted(why)
        with self._lock:
            self._aborted += 1

    def throttled(self, client: str, seconds: float) -> None:
        """Record a broker throttle. `client` is "producer" or "consumer"."""
        if seconds > 0:
            self.health.throttled(client, seconds)
            with self._lock:
                self._throttled_s[client] += seconds

    def watchdog_asked(self, count: int) -> None:
        with self._lock:
            self._watchdog_timeouts += count

    def is_look_due(self) -> bool:
        return time.monotonic() >= self._next_look_at

    def look(self, tasks: Mapping[int, PartitionTask], decided_to: dict[Place, int]) -> None:
        """Sample the gauges. `decided_offsets` has each input's first undecided offset."""
        began = time.monotonic()
        looks = {
            number: _Look(
                tasks[number].calls,
                counts.open,
                counts.unsettled,
                counts.escalated,
                _labels(counts.may_stand()),
                counts.oldest_open_since_ms(),
                tasks[number].blocked_by is not None,
                _labels(counts.needing_a_person()),
                tasks[number].timeout_gate.waiting_since_s,
            )
            for number, counts in self._counts_of.items()
            if number in tasks
        }
        with self._lock:
            self._looks, self._decided_to = looks, decided_to
        ended = time.monotonic()
        self._next_look_at = ended + max(PUBLISH_EVERY_S, _COST_FACTOR * (ended - began))

    # ---- called by the offset polling thread -------------------------------------------------------------------------

    @property
    def inputs(self) -> list[Place]:
        """The inputs whose last stable offsets should be polled."""
        with self._lock:
            return list(self._decided_to)

    def stable(self, offsets: Mapping[Place, int]) -> None:
        now_s = time.monotonic()
        with self._lock:
            self._stable = {place: (offset, now_s) for place, offset in offsets.items()}
            self._lags = {place: self._lags.get(place) or InputLag() for place in offsets}
            for place, offset in offsets.items():
                self._lags[place].note_end(offset, self._decided_to.get(place, 0), now_s)

    # ---- called by the HTTP server -----------------------------------------------------------------------------------

    def exposition(self, accept: str) -> tuple[bytes, str]:
        """Return the response body and content type for a scrape with this Accept header."""
        encode, content_type = choose_encoder(accept)
        return encode(self._registry), content_type

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            yield from self._may_stand()
        build = InfoMetricFamily("epochfence_build", "This program.")
        build.add_metric([], {"version": __version__, "rules_version": str(RULES_VERSION)})
        yield build
        with self._lock:
            yield from self._counters()
            yield from self._partition_gauges()
            yield from self._lag()
            yield from self._open_transactions()
        yield GaugeMetricFamily("epochfence_ready", "1 if /ready answers 200, otherwise 0.", self.health.ready().good)
        halted = self.health.halted_partitions
        text = "Partitions that this worker no longer decides."
        yield GaugeMetricFamily("epochfence_halted_partitions", text, sum(halted.values()))
        is_halted = _gauge("partition_halted", "1 if the worker no longer decides the partition.")
        for number, so in halted.items():
            is_halted.add_metric([str(number)], int(so))
        yield is_halted
        text = "Offsets in partitions beyond the pinned count, which no processor reads."
        yield GaugeMetricFamily("epochfence_extra_partition_records", text, self.stray_offsets)
        yield GaugeMetricFamily(
            "epochfence_loop_age_seconds", "Time since the last round of the worker's loop.", self.health.since_turn_s
        )

    def _may_stand(self) -> Iterator[Metric]:
        name, text = "epochfence_standing_calls", "Calls with an effect that may still stand."
        standing = GaugeMetricFamily(name, text, labels=("partition", "tool"))
        name, text = "epochfence_calls_needing_a_person", "Calls that need a person."
        waiting = GaugeMetricFamily(name, text, labels=("partition", "tool"))
        for number, look in sorted(self._looks.items()):
            for tool, count in look.may_stand.items():
                standing.add_metric([str(number), tool], count)
            for tool, count in look.needing_a_person.items():
                waiting.add_metric([str(number), tool], count)
        yield from (standing, waiting)

    def _counters(self) -> Iterator[Metric]:
        decided = CounterMetricFamily(
            "epochfence_decisions", "Committed decisions since this process began.", labels=("verdict", "reason")
        )
        for labels, count in sorted(self._decided.items()):
            decided.add_metric(labels, count)
        yield decided
        text = "Committed rejections that mean a misconfigured sender."
        rejected = CounterMetricFamily("epochfence_rejected_inputs", text, labels=("reason",))
        for reason, count in self._rejected.items():
            rejected.add_metric([reason], count)
        yield rejected
        text = "Calls in doubt whose effect stays: finished or kept by a fence, or kept by a person."
        doubts = CounterMetricFamily("epochfence_doubts_ended", text, labels=("how",))
        for how, count in self._doubts_ended.items():
            doubts.add_metric([how.value], count)
        yield doubts
        text = "Time for which a quota of the cluster has held up the worker's clients."
        throttled = CounterMetricFamily("epochfence_throttled_seconds", text, labels=("client",))
        for client, seconds in self._throttled_s.items():
            throttled.add_metric([client], seconds)
        yield throttled
        for name, text, count in (
            ("double_compensations", "Compensations that ran twice for one key.", self._double_compensations),
            ("orphaned_effects", "Committed decisions that name an orphaned effect.", self._orphaned_effects),
            ("fallback_events", "Committed decisions that the fold has made, and not the fused path.", self._fell_back),
            ("aborted_transactions", "Transactions that were aborted and decided again.", self._aborted),
            ("watchdog_timeouts", "Timeouts that the watchdog has sent.", self._watchdog_timeouts),
            ("expired_timeout_waits", "Timeouts that have waited for max_timeout_wait_ms.", self.expired_timeout_waits),
        ):
            yield CounterMetricFamily(f"epochfence_{name}", text, count)

    def _partition_gauges(self) -> Iterator[Metric]:
        calls = _gauge("calls", "Calls in the epoch table.")
        open_ = _gauge("open_calls", "Calls that wait for an answer in their live epoch.")
        unsettled = _gauge("unsettled_calls", "Calls with an orphaned effect that is not undone yet.")
        escalated = _gauge("escalated_calls", "Calls that wait for a person.")
        age = _gauge("oldest_open_epoch_age_seconds", "Age of the oldest open epoch by broker time; 0 without one.")
        blocked = _gauge("blocked_partitions", "1 if the next record waits for the source of its schema.")
        restore = _gauge("restore_progress_ratio", "The part of the current topic that a start has read, from 0 to 1.")
        now_ms = wall_clock_ms()
        for number, look in sorted(self._looks.items()):
            label = [str(number)]
            calls.add_metric(label, look.calls)
            open_.add_metric(label, look.open)
            unsettled.add_metric(label, look.unsettled)
            escalated.add_metric(label, look.escalated)
            since_ms = look.oldest_open_since_ms
            age.add_metric(label, 0 if since_ms is None else max(0, now_ms - since_ms) / 1000)
            blocked.add_metric(label, int(look.blocked))
        for number, done in sorted(self._restore.items()):
            restore.add_metric([str(number)], done)
        yield from (calls, open_, unsettled, escalated, age, blocked, restore)

    def _open_transactions(self) -> Iterator[Metric]:
        now_s = time.monotonic()
        blocking = GaugeMetricFamily(
            "epochfence_open_transaction_seconds",
            "How long a sender's open transaction has hidden the records of an input.",
            labels=("topic", "partition", "producer_id", "transactional_id"),
        )
        for topic, number, producer_id, transactional_id, since_s in self.blocking_producers:
            blocking.add_metric([topic, str(number), producer_id, transactional_id], now_s - since_s)
        waits = _gauge("timeout_wait_seconds", "How long the oldest Timeout has waited for hidden answers, or 0.")
        for number, look in sorted(self._looks.items()):
            waits.add_metric([str(number)], now_s - (look.timeout_waits_since_s or now_s))
        yield from (blocking, waits)

    def _lag(self) -> Iterator[Metric]:
        lag = GaugeMetricFamily(
            "epochfence_input_lag_records",
            "Offsets from the last decided record to the last stable offset. Absent if the cluster does not answer.",
            labels=("topic", "partition"),
        )
        age = GaugeMetricFamily(
            "epochfence_input_lag_seconds",
            "How long the oldest undecided record has waited, at least. Absent if the cluster does not answer.",
            labels=("topic", "partition"),
        )
        now_s = time.monotonic()
        for (topic, number), decided_to in sorted(self._decided_to.items()):
            offset, asked_at_s = self._stable.get((topic, number), (0, float("-inf")))
            if now_s - asked_at_s <= LAG_IS_OLD_S:
                lag.add_metric([topic, str(number)], max(0, offset - decided_to))
                age.add_metric([topic, str(number)], self._lags[topic, number].age_s(decided_to, now_s))
        yield from (lag, age)


def _gauge(name: str, text: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"epochfence_{name}", text, labels=("partition",))


def _labels(tools: Counter[str]) -> dict[str, int]:
    """Limit the number and length of tool labels, because senders choose the names."""
    labels = Counter[str]()
    for number, (tool, count) in enumerate(tools.most_common()):
        labels[printable(tool)[:_TOOL_CHARACTERS] if number < TOOLS else "(others)"] += count
    return labels
