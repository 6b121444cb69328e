"""An idempotent producer that survives broker restarts and fatal errors.

The underlying producer is replaced, and its unacknowledged records are sent again, in two cases:

- A fatal error left in-flight records without a delivery report. For example, a client that loses its last WRITE
  permission is denied a new producer id. Records that were only queued are reported as purged.
- librdkafka has lost track of all brokers (see reconnect.py).

Resending can duplicate an event, which is harmless: the processor's second decision changes nothing. If the replacement
cannot be opened or its queue fills up, later polls continue the work.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.log.kafka.admin_requests import mark_topic_present
from epochfence.log.kafka.fork_guard import ClientOwner
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.reconnect import PROBE_TIMEOUT_S, PROBE_TOPIC
from epochfence.logger import Logger

log = Logger()

DeliveryCallback = Callable[[KafkaError | None, Message | None], None]
"""The message is None if a replacement producer rejected the record."""

_FINAL_FLUSH_TIMEOUT_S = 1.0
_PRODUCER_ID_TIMER_S = 0.5
_PROBE_INTERVAL_S = 3.0
"""Shorter than for consumers, because a caller is waiting for the delivery."""


class _ProduceArguments(NamedTuple):
    topic: str
    value: bytes
    key: bytes
    partition: int
    on_delivery: DeliveryCallback


class EventProducer(ClientOwner):
    """A producer that connects lazily, since some clients never write. Any thread may produce; only one may poll."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self._config = config
        self._lock = threading.Lock()
        self._producer: Producer | None = None
        self._is_open = threading.Event()
        self._pending: dict[int, _ProduceArguments] = {}
        """Records awaiting a delivery report, by record id, in send order."""
        self._resend_queue: deque[_ProduceArguments] = deque()
        """Records from a replaced producer that the current one has not accepted yet."""
        self._awaiting_replacement: tuple[Producer, str] | None = None
        """A failed producer and the reason, until the next poll replaces it."""
        self._needs_producer_id = False
        self._last_record_id = 0
        self._next_probe_s = 0.0

    def __len__(self) -> int:
        """Return the number of records whose delivery callback has not run yet."""
        return len(self._pending) + len(self._resend_queue)

    def produce(self, topic: str, value: bytes, key: bytes, partition: int, on_delivery: DeliveryCallback) -> None:
        """Queue a record. `poll` calls `on_delivery`. Raises BufferError if the queue is full, or KafkaException."""
        with self._lock:
            if self._resend_queue:
                raise BufferError("earlier records come first")
            if self._producer is None:
                self._producer = open_client(Producer, self._config)
                self._needs_producer_id = True
                self._next_probe_s = time.monotonic() + _PROBE_INTERVAL_S
                self._is_open.set()
            self._send(self._producer, _ProduceArguments(topic, value, key, partition, on_delivery))

    def _send(self, producer: Producer, record: _ProduceArguments) -> None:
        self._last_record_id += 1
        record_id = self._last_record_id
        self._pending[record_id] = record
        on_delivery = partial(self._on_delivery, record_id)
        try:
            producer.produce(record.topic, record.value, record.key, record.partition, on_delivery=on_delivery)
        except (BufferError, KafkaException):
            del self._pending[record_id]
            raise

    def _on_delivery(self, record_id: int, error: KafkaError | None, message: Message) -> None:
        record = self._pending.pop(record_id, None)
        if record is not None:  # otherwise another producer has sent it again
            self._next_probe_s = time.monotonic() + _PROBE_INTERVAL_S
            if error is None:
                mark_topic_present(record.topic)
            record.on_delivery(error, message)

    def poll(self, timeout_s: float) -> None:
        """Wait for delivery reports and run their callbacks. Safe to call again after a ClusterError."""
        if self._awaiting_replacement is not None:
            producer, reason = self._awaiting_replacement
            self._replace(producer, open_client(Producer, self._config), reason)
        self._drain_resend_queue()
        if not self._is_open.wait(timeout_s):
            return  # nothing was sent yet
        remaining_s = self._request_producer_id(timeout_s)
        self._run_callbacks(lambda producer: producer.poll(remaining_s))
        if self._producer is not None and time.monotonic() >= self._next_probe_s:
            self._replace_if_disconnected(self._producer)

    def flush(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        self._request_producer_id(timeout_s)
        while len(self) and (remaining_s := deadline - time.monotonic()) > 0:
            self._run_callbacks(methodcaller("flush", min(_PROBE_INTERVAL_S, remaining_s)))
            self.poll(0)

    def close(self) -> None:
        """Close the connections. The callbacks of pending records never run."""
        with self._lock:
            self._producer = self._awaiting_replacement = None
            self._is_open.clear()

    def _request_producer_id(self, timeout_s: float) -> float:
        """Make a new producer request its id now, and return the remaining timeout.

        librdkafka requests it after each metadata response, or else every 500 ms. At the first response it has usually
        just closed the bootstrap connection and has no broker, so trigger a second one.
        """
        producer = self._producer
        if producer is None or not self._needs_producer_id or timeout_s <= 0:
            return timeout_s
        self._needs_producer_id = False
        deadline = time.monotonic() + timeout_s
        # On failure, librdkafka's timer takes over.
        with suppress(KafkaException):
            producer.list_topics(PROBE_TOPIC, min(timeout_s, _PRODUCER_ID_TIMER_S))
        return max(0.0, deadline - time.monotonic())

    def _run_callbacks(self, poll_or_flush: Callable[[Producer], int]) -> None:
        """Poll or flush. On a fatal error, collect the remaining delivery reports and drop the producer.

        A fatal error is raised only once, and surfaces as SystemError if it collides with another callback.
        """
        producer = self._producer
        if producer is None:
            return
        try:
            poll_or_flush(producer)
        except (KafkaException, SystemError) as error:
            log.warning("a producer has failed: the next event opens another", why=str(error.__cause__ or error))
            with self._lock:
                self._producer = None
                last_record_id = self._last_record_id
                self._is_open.clear()
            with suppress(KafkaException, SystemError):
                producer.flush(_FINAL_FLUSH_TIMEOUT_S)
            with self._lock:
                # Records with later ids belong to a producer that another thread has opened meanwhile.
                has_in_flight = any(record_id <= last_record_id for record_id in self._pending)
                has_undelivered = has_in_flight or bool(self._resend_queue)
            if has_undelivered:
                self._awaiting_replacement = producer, "it failed while records were in flight"

    def _replace_if_disconnected(self, producer: Producer) -> None:
        """Replace the producer if it cannot reach the cluster but a new one can."""
        reason = ""
        try:
            producer.list_topics(PROBE_TOPIC, PROBE_TIMEOUT_S)
        except KafkaException as error:
            reason = error.args[0].str()
        self._next_probe_s = time.monotonic() + _PROBE_INTERVAL_S
        if not reason:
            return
        replacement = open_client(Producer, self._config)
        try:
            replacement.list_topics(PROBE_TOPIC, PROBE_TIMEOUT_S)
        except KafkaException:
            return  # the cluster does not answer at all
        self._replace(producer, replacement, f"it has lost the cluster: {reason}")

    def _replace(self, producer: Producer, replacement: Producer, reason: str) -> None:
        """Switch to `replacement` and resend all pending records in order."""
        with self._lock:
            self._resend_queue.extendleft(reversed(self._pending.values()))
            self._pending = {}
            self._awaiting_replacement = None
            log.warning("a producer is replaced", why=reason, pending=len(self._resend_queue))
            producer.purge()
            if self._producer is not None and self._producer is not producer:
                # `produce` opened this one after the fatal error. Its records are resent too.
                self._producer.purge()
            self._producer = replacement
            self._next_probe_s = time.monotonic() + _PROBE_INTERVAL_S
            self._is_open.set()
        self._drain_resend_queue()

    def _drain_resend_queue(self) -> None:
        rejected: list[tuple[_ProduceArguments, KafkaError]] = []
        with self._lock:
            while self._resend_queue and self._producer is not None:
                try:
                    self._send(self._producer, self._resend_queue[0])
                except BufferError:
                    break
                except KafkaException as error:
                    rejected.append((self._resend_queue[0], error.args[0]))
                self._resend_queue.popleft()
        for record, reason in rejected:
            record.on_delivery(reason, None)
