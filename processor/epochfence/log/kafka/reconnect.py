"""Consumer and admin client wrappers that survive broker restarts.

A broker that is shutting down briefly reports an empty cluster. librdkafka 2.16 then drops all known brokers, and some
clients never reconnect (confluentinc/librdkafka#5301). They get neither errors nor records, just as on an idle topic.

So an idle consumer is probed periodically, and replaced if the probe fails on it but succeeds on a new one. An admin
client is replaced after any request that gets no response.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, ThrottleEvent, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError, translate_thread_start_error
from epochfence.log.kafka.errors import NO_RESPONSE_CODES
from epochfence.log.kafka.exit_guard import add_admin_owner, stop_if_exiting
from epochfence.log.kafka.fork_guard import ClientOwner
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.options import open_client
from epochfence.logger import Logger

log = Logger()

_PROBE_INTERVAL_S = 5.0
PROBE_TIMEOUT_S = 3.0
PROBE_TOPIC = "__consumer_offsets"
"""Naming one topic keeps a metadata response small. The client needs no permission on it."""
_FETCH_GRACE_S = 10.0
"""Available records should arrive within this time, even during a leader election."""
_DEAD_LEADER_BACKOFF_S = 30.0
"""Probe less often while a leader is dead, since each failed probe blocks the reader for seconds."""
_ADMIN_MAX_IDLE_S = 30.0
"""After this time without a request an admin client may have lost its connection."""
_BUSY_CPU_S = 0.3
_MAX_BUSY_CHECKS = 12
"""librdkafka answers no probe while it unpacks a batch, which takes 11 s for the largest that gzip brings in."""

TopicPartitionKey = tuple[str, int]
RebalanceCallback = Callable[["ReconnectingConsumer", list[TopicPartition]], None]


class StallDetector:
    """Distinguishes a disconnected consumer from one that is merely idle."""

    _throttled_until_s = 0.0
    """Process-wide, because all consumers share one quota."""

    @staticmethod
    def on_throttle(event: ThrottleEvent) -> None:
        """Suspend probes (`throttle_cb`). A throttled connection is muted while a new one works, just like a stall."""
        if event.throttle_time > 0:
            until_s = time.monotonic() + event.throttle_time + _FETCH_GRACE_S
            StallDetector._throttled_until_s = max(StallDetector._throttled_until_s, until_s)

    def __init__(self) -> None:
        self._next_probe_s = time.monotonic() + _PROBE_INTERVAL_S
        self._lagging_positions: dict[TopicPartitionKey, int] = {}
        """The position of each partition that had unread records at the last check."""
        self._cpu_s_by_thread = _read_broker_threads_cpu_s()
        self._busy_checks = 0  # in a row

    @property
    def is_due(self) -> bool:
        """Whether it is time to call `detect_stall`. Check this only after an empty poll."""
        return time.monotonic() >= max(self._next_probe_s, StallDetector._throttled_until_s)

    def detect_stall(
        self, consumer: Consumer, positions: Mapping[TopicPartitionKey, int], config: Mapping[str, Any]
    ) -> str | None:
        """Return the reason why the consumer must be replaced, or None.

        A symptom counts only if a new consumer with `config` can reach the cluster.
        """
        reason = self._find_symptom(consumer, positions)
        earlier, self._cpu_s_by_thread = self._cpu_s_by_thread, _read_broker_threads_cpu_s()
        was_busy = any(cpu_s - earlier.get(thread, 0) > _BUSY_CPU_S for thread, cpu_s in self._cpu_s_by_thread.items())
        self._busy_checks = self._busy_checks + 1 if reason is not None and was_busy else 0
        if reason is None or 0 < self._busy_checks <= _MAX_BUSY_CHECKS:
            self._next_probe_s = time.monotonic() + (_FETCH_GRACE_S if self._lagging_positions else _PROBE_INTERVAL_S)
            return None
        # If the consumer still reaches some broker, the cause may be a dead leader, which affects every client. In that
        # case a new consumer must reach all leaders to justify a replacement.
        reaches_cluster = _succeeds(partial(_probe_any_broker, consumer))
        probe = partial(_fetch_stable_offsets, keys=positions) if reaches_cluster else _probe_any_broker
        is_stalled = _succeeds_on_new_consumer(config, probe)
        self._next_probe_s = time.monotonic() + (_DEAD_LEADER_BACKOFF_S if reaches_cluster else _PROBE_INTERVAL_S)
        return reason if is_stalled else None

    def _find_symptom(self, consumer: Consumer, positions: Mapping[TopicPartitionKey, int]) -> str | None:
        """Return a message if a lagging partition has not advanced since the last check, or an offset request fails."""
        stalled = [key for key, previous in self._lagging_positions.items() if positions.get(key) == previous]
        self._lagging_positions = {}
        if stalled:
            topic, partition = stalled[0]
            return f"no record of {topic}[{partition}] has arrived, although there are more"
        try:
            ends = _fetch_stable_offsets(consumer, positions)
        except KafkaException as error:
            return f"it gets no answer ({error.args[0].str()})"
        self._lagging_positions = {key: positions[key] for key, end in ends.items() if positions[key] < end}
        return None

    def on_pause(self, key: TopicPartitionKey) -> None:
        self._lagging_positions.pop(key, None)

    def on_process_suspended(self) -> None:
        """Skip the next progress check, since no position could advance while the process was suspended."""
        self._lagging_positions = {}


def _read_broker_threads_cpu_s() -> dict[str, float]:
    """Return the CPU time of each of librdkafka's threads that talk to a broker. Empty without /proc."""
    cpu_s_by_thread = {}
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # it has ended
            name, _, fields = (thread / "stat").read_bytes().rpartition(b") ")
            if b"(rdk:broker" in name:
                user_ticks, system_ticks = map(int, fields.split()[11:13])
                cpu_s_by_thread[thread.name] = (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")
    return cpu_s_by_thread


def _probe_any_broker(consumer: Consumer) -> None:
    consumer.list_topics(PROBE_TOPIC, PROBE_TIMEOUT_S)


def _fetch_stable_offsets(consumer: Consumer, keys: Iterable[TopicPartitionKey]) -> dict[TopicPartitionKey, int]:
    """Return each partition's last stable offset. Raises KafkaException if any leader does not respond."""
    # In this request the offset field holds a time, and -1 means the end.
    requested = [TopicPartition(topic, partition, -1) for topic, partition in keys]
    if not requested:
        _probe_any_broker(consumer)
        return {}
    offsets = consumer.offsets_for_times(requested, PROBE_TIMEOUT_S)
    return {(tp.topic, tp.partition): tp.offset for tp in offsets if tp.error is None}


def _succeeds_on_new_consumer(config: Mapping[str, Any], probe: Callable[[Consumer], object]) -> bool:
    try:
        consumer = open_client(Consumer, dict(config))
    except ClusterError:  # the machine has no memory or threads for it
        return False
    try:
        return _succeeds(partial(probe, consumer))
    finally:
        _close_in_background(consumer.close)


def _succeeds(probe: Callable[[], object]) -> bool:
    try:
        probe()
    except KafkaException:
        return False
    return True


def _close_in_background(close: Callable[[], None]) -> None:
    """A consumer without a broker may take long to close, so do not wait for it."""
    with translate_thread_start_error():
        threading.Thread(target=close, name="old consumer", daemon=True).start()


class ReconnectingConsumer(ClientOwner):
    """A subset of confluent_kafka.Consumer that replaces the underlying consumer when it stalls. Not thread-safe.

    The replacement resumes at the same positions, or rejoins the group if subscribed.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        super().__init__()
        self._config = {**config, "throttle_cb": StallDetector.on_throttle}
        self._consumer = open_client(Consumer, self._config)
        self._stall_detector = StallDetector()
        self._positions: dict[TopicPartitionKey, int] = {}
        self._paused: frozenset[TopicPartitionKey] = frozenset()
        self._resubscribe: Callable[[], None] | None = None
        self._assignment_generation = 0
        self._is_closed = False

    def subscribe(self, topics: list[str], on_assign: RebalanceCallback, on_revoke: RebalanceCallback) -> None:
        """Join the group. The callbacks receive this wrapper, and never fire for a replaced or closed consumer."""

        def is_current(consumer: Consumer) -> bool:
            return consumer is self._consumer and not self._is_closed

        def handle_assign(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            if is_current(consumer):
                on_assign(self, partitions)
            else:
                consumer.assign([])

        def handle_revoke(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            if is_current(consumer):
                on_revoke(self, partitions)
            else:
                consumer.unassign()

        def subscribe() -> None:
            self._consumer.subscribe(topics, on_assign=handle_assign, on_revoke=handle_revoke)

        self._resubscribe = subscribe
        subscribe()

    def assign(self, partitions: list[TopicPartition]) -> None:
        self._consumer.assign(partitions)
        self._assignment_generation += 1
        self._positions = {(tp.topic, tp.partition): tp.offset for tp in partitions}
        self._paused = frozenset()

    def seek(self, position: TopicPartition) -> None:
        self._consumer.seek(position)
        self._positions[position.topic, position.partition] = position.offset

    def unassign(self) -> None:
        self._consumer.unassign()
        self._positions = {}

    def assignment(self) -> list[TopicPartition]:
        return self._consumer.assignment()

    def pause(self, partitions: list[TopicPartition]) -> None:
        """Pause these partitions. They stay paused across a reconnect."""
        self._consumer.pause(partitions)
        keys = [(tp.topic, tp.partition) for tp in partitions]
        self._paused = self._paused.union(keys)
        for key in keys:
            self._stall_detector.on_pause(key)

    def resume(self, partitions: list[TopicPartition]) -> None:
        self._consumer.resume(partitions)
        self._paused = self._paused.difference((tp.topic, tp.partition) for tp in partitions)

    def get_watermark_offsets(self, partition: TopicPartition, timeout_s: float) -> tuple[int, int]:
        return self._consumer.get_watermark_offsets(partition, timeout_s, cached=False)

    def poll_batch(self, max_records: int, timeout_s: float) -> list[Message]:
        """Return the available messages. Unlike consume(), wait only for the first one, not for a full batch."""
        first = self._consumer.poll(timeout_s)
        if first is None:
            self._replace_if_stalled()
            return []
        generation = self._assignment_generation
        messages = [first, *(self._consumer.consume(max_records - 1, 0) if max_records > 1 else ())]
        if generation != self._assignment_generation:
            # A rebalance ran inside consume(), so the messages belong to the old assignment.
            return []
        self._update_positions(messages)
        return messages

    def _update_positions(self, messages: list[Message]) -> None:
        """Advance each partition's position to its last record or EOF event."""
        remaining = set(self._positions)
        for message in reversed(messages):
            if not remaining:
                return
            key = (message.topic() or "", message.partition() or 0)
            if key not in remaining:
                continue
            offset = message.offset()
            error = message.error()
            if offset is not None and (error is None or error.code() == KafkaError._PARTITION_EOF):
                self._positions[key] = offset + 1 if error is None else offset
                remaining.discard(key)

    def _replace_if_stalled(self) -> None:
        if not self._stall_detector.is_due:
            return
        active_positions = {key: offset for key, offset in self._positions.items() if key not in self._paused}
        reason = self._stall_detector.detect_stall(self._consumer, active_positions, self._config)
        if reason is None:
            return
        log.warning("a consumer has lost the cluster and is replaced", why=reason)
        old_consumer = self._consumer
        self._consumer = open_client(Consumer, self._config)
        self._stall_detector = StallDetector()
        self._restore_assignment()
        _close_in_background(partial(self._close, old_consumer))

    def _restore_assignment(self) -> None:
        if self._resubscribe is not None:
            self._positions = {}
            self._resubscribe()
            return
        paused = [TopicPartition(*key) for key in self._paused]
        self._consumer.assign([TopicPartition(*key, offset) for key, offset in self._positions.items()])
        self._consumer.pause(paused)

    def position(self, topic: str, partition: int) -> int:
        return self._positions[topic, partition]

    def close(self) -> None:
        """Close the consumer. Does nothing if it is already closed or was inherited through fork()."""
        if not self.is_inherited and not self._is_closed:
            self._is_closed = True
            self._close(self._consumer)

    def _close(self, consumer: Consumer) -> None:
        if self._resubscribe is None:
            consumer.close()
        else:
            close_member(consumer)


def create_reconnecting_admin(config: Mapping[str, Any], initial_client: AdminClient | None = None) -> AdminClient:
    """Return an AdminClient proxy that reconnects after an unanswered request or a long idle period."""
    return cast(AdminClient, _ReconnectingAdmin(dict(config), initial_client))


def close_admin(admin: AdminClient) -> None:
    """Close a reconnecting admin's connections. Blocks briefly. A later request reopens them."""
    cast(_ReconnectingAdmin, admin).close()


def abandon_request(admin: object, request: "Future[Any]") -> None:
    """Let a reconnecting admin drop its client without waiting for `request`. Does nothing for a plain client."""
    if isinstance(admin, _ReconnectingAdmin):
        admin.abandon(request)


class _AdminRequests:
    """Tracks the pending requests of one admin client.

    Must not reference the client: `_on_done` runs on librdkafka's thread, and releasing the last reference there would
    abort the process.
    """

    def __init__(self) -> None:
        self.pending: set[Future[Any]] = set()
        self.had_no_response = False

    def add(self, future: "Future[Any]") -> None:
        self.pending.add(future)
        future.add_done_callback(self._on_done)

    def _on_done(self, future: "Future[Any]") -> None:
        self.record_error(future.exception())
        self.pending.discard(future)

    def collect_finished(self) -> None:
        """Process completed futures now. A future wakes its waiter first, so a retry can arrive before `_on_done`."""
        for future in list(self.pending):
            if future.done() and not future.cancelled():
                self._on_done(future)

    def record_error(self, error: BaseException | None) -> None:
        if isinstance(error, KafkaException) and error.args[0].code() in NO_RESPONSE_CODES:
            self.had_no_response = True

    @property
    def all_done(self) -> bool:
        return all(future.done() for future in list(self.pending))


class _ReconnectingAdmin(ClientOwner):
    def __init__(self, config: dict[str, Any], initial_client: AdminClient | None) -> None:
        super().__init__()
        self._config = config
        self._last_request_s = time.monotonic()
        self._lock = threading.Lock()
        self._requests = _AdminRequests()
        self._clients = {} if initial_client is None else {self._requests: initial_client}
        """Clients by request tracker. Replacing `_requests` retires a client, which stays until its requests finish."""
        add_admin_owner(self)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def close(self) -> None:
        if self.is_inherited:
            return
        with self._lock:
            self._requests = _AdminRequests()
            self._drop_retired_clients()

    def destroy_clients(self, timeout_s: float) -> None:
        """Drop all clients at exit, even those with pending requests."""
        if self._lock.acquire(timeout=timeout_s):
            self._clients.clear()
            self._lock.release()

    def abandon(self, request: "Future[Any]") -> None:
        with self._lock:
            for requests in self._clients:
                requests.pending.discard(request)
        self.close()

    def _drop_retired_clients(self) -> None:
        for requests in list(self._clients):
            if requests is not self._requests and requests.all_done and not self.is_inherited:
                del self._clients[requests]

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        stop_if_exiting()
        # A placeholder request, so that no other thread drops the client during this call.
        in_use: Future[None] = Future()
        with self._lock:
            self._requests.collect_finished()
            if self._requests.had_no_response or time.monotonic() - self._last_request_s > _ADMIN_MAX_IDLE_S:
                self._requests = _AdminRequests()
            self._drop_retired_clients()
            requests = self._requests
            self._last_request_s = time.monotonic()
            if requests not in self._clients:
                self._clients[requests] = open_client(AdminClient, self._config)
            requests.add(in_use)
            client = self._clients[requests]
        try:
            result = getattr(client, name)(*args, **kwargs)
            for future in _iter_futures(result):
                requests.add(future)
            return result
        except KafkaException as error:
            requests.record_error(error)
            raise
        finally:
            del client  # a traceback would keep it alive
            in_use.set_result(None)


def _iter_futures(result: Any) -> Iterator["Future[Any]"]:
    if isinstance(result, Future):
        yield result
    elif isinstance(result, Mapping):
        for value in cast(Iterable[Any], result.values()):
            yield from _iter_futures(value)
