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
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.log.kafka.admin_requests import topic_is_there
from epochfence.log.kafka.fork_guard import ClientOwner
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.reconnect import ANY_TOPIC, ASK_TIMEOUT_S
from epochfence.logger import Log

log = Log()

Delivered = Callable[[KafkaError | None, Message | None], None]
"""The message is None if a replacement producer rejected the record."""

_LAST_REPORTS_S = 1.0
_PRODUCER_ID_TIMER_S = 0.5
_ASK_EVERY_S = 3.0
"""Shorter than for consumers, because a caller is waiting for the delivery."""


class _ProduceArguments(NamedTuple):
    topic: str
    value: bytes
    key: bytes
    partition: int
    on_delivery: Delivered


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
        self._unsent: deque[_ProduceArguments] = deque()
        """Records from a replaced producer that the current one has not accepted yet."""
        self._ended: tuple[Producer, str] | None = None
        """A failed producer and the reason, until the next poll replaces it."""
        self._is_new = False
        self._count = 0
        self._ask_at_s = 0.0

    def __len__(self) -> int:
        """Return the number of records whose delivery callback has not run yet."""
        return len(self._pending) + len(self._unsent)

    def produce(self, topic: str, value: bytes, key: bytes, partition: int, on_delivery: Delivered) -> None:
        """Queue a record. `poll` calls `on_delivery`. Raises BufferError if the queue is full, or KafkaException."""
        with self._lock:
            if self._unsent:
                raise BufferError("earlier records come first")
            if self._producer is None:
                self._producer = open_client(Producer, self._config)
                self._is_new = True
                self._ask_at_s = time.monotonic() + _ASK_EVERY_S
                self._is_open.set()
            self._send(self._producer, _ProduceArguments(topic, value, key, partition, on_delivery))

    def _send(self, producer: Producer, record: _ProduceArguments) -> None:
        self._count += 1
        number = self._count
        self._pending[number] = record
        try:
            producer.produce(*record[:4], on_delivery=partial(self._delivered, number))
        except (BufferError, KafkaException):
            del self._pending[number]
            raise

    def _delivered(self, number: int, error: KafkaError | None, message: Message) -> None:
        record = self._pending.pop(number, None)
        if record is not None:  # otherwise another producer has sent it again
            self._ask_at_s = time.monotonic() + _ASK_EVERY_S
            if error is None:
                topic_is_there(record.topic)
            record.on_delivery(error, message)

    def poll(self, timeout_s: float) -> None:
        """Wait for delivery reports and run their callbacks. Safe to call again after a ClusterError."""
        if self._ended is not None:
            producer, why = self._ended
            self._replace(producer, open_client(Producer, self._config), why)
        self._send_rest()
        if not self._is_open.wait(timeout_s):
            return  # nothing was sent yet
        left_s = self._request_producer_id(timeout_s)
        self._serve(lambda producer: producer.poll(left_s))
        if self._producer is not None and time.monotonic() >= self._ask_at_s:
            self._replace_if_lost(self._producer)

    def flush(self, timeout_s: float) -> None:
        """Wait until every record is acknowledged or has failed."""
        deadline = time.monotonic() + timeout_s
        self._request_producer_id(timeout_s)
        while len(self) and (left_s := deadline - time.monotonic()) > 0:
            self._serve(lambda producer, left_s=left_s: producer.flush(min(_ASK_EVERY_S, left_s)))  # type: ignore[misc]
            self.poll(0)

    def close(self) -> None:
        """Close the connections. The callbacks of pending records never run."""
        with self._lock:
            self._producer = self._ended = None
            self._is_open.clear()

    def _request_producer_id(self, timeout_s: float) -> float:
        """Make a new producer request its id now, and return the remaining timeout.

        librdkafka requests it after each metadata response, or else every 500 ms. At the first response it has usually
        just closed the bootstrap connection and has no broker, so trigger a second one.
        """
        producer = self._producer
        if producer is None or not self._is_new or timeout_s <= 0:
            return timeout_s
        self._is_new = False
        deadline = time.monotonic() + timeout_s
        # On failure, librdkafka's timer takes over.
        with suppress(KafkaException):
            producer.list_topics(ANY_TOPIC, min(timeout_s, _PRODUCER_ID_TIMER_S))
        return max(0.0, deadline - time.monotonic())

    def _serve(self, serve: Callable[[Producer], int]) -> None:
        """Poll or flush. On a fatal error, collect the remaining delivery reports and drop the producer.

        A fatal error is raised only once, and surfaces as SystemError if it collides with another callback.
        """
        producer = self._producer
        if producer is None:
            return
        try:
            serve(producer)
        except (KafkaException, SystemError) as error:
            log.warning("a producer has failed: the next event opens another", why=str(error.__cause__ or error))
            with self._lock:
                self._producer = None
                last = self._count
                self._is_open.clear()
            with suppress(KafkaException, SystemError):
                producer.flush(_LAST_REPORTS_S)
            with self._lock:
                is_left = bool(self._unsent) or any(number <= last for number in self._pending)
            if is_left:
                self._ended = producer, "it failed while records were in flight"

    def _replace_if_lost(self, producer: Producer) -> None:
        """Replace the producer if it cannot reach the cluster but a new one can."""
        why = ""
        try:
            producer.list_topics(ANY_TOPIC, ASK_TIMEOUT_S)
        except KafkaException as error:
            why = error.args[0].str()
        self._ask_at_s = time.monotonic() + _ASK_EVERY_S
        if not why:
            return
        another = open_client(Producer, self._config)
        try:
            another.list_topics(ANY_TOPIC, ASK_TIMEOUT_S)
        except KafkaException:
            return  # the cluster does not answer at all
        self._replace(producer, another, f"it has lost the cluster: {why}")

    def _replace(self, producer: Producer, another: Producer, why: str) -> None:
        """Switch to `replacement` and resend all pending records in order."""
        with self._lock:
            self._unsent.extendleft(reversed(self._pending.values()))
            self._pending = {}
            self._ended = None
            log.warning("a producer is replaced", why=why, pending=len(self._unsent))
            producer.purge()
            if self._producer is not None and self._producer is not producer:
                # `produce` opened this one after the fatal error. Its records are resent too.
                self._producer.purge()
            self._producer = another
            self._ask_at_s = time.monotonic() + _ASK_EVERY_S
            self._is_open.set()
        self._send_rest()

    def _send_rest(self) -> None:
        refused: list[tuple[_ProduceArguments, KafkaError]] = []
        with self._lock:
            while self._unsent and self._producer is not None:
                try:
                    self._send(self._producer, self._unsent[0])
                except BufferError:
                    break
                except KafkaException as error:
                    refused.append((self._unsent[0], error.args[0]))
                self._unsent.popleft()
        for record, reason in refused:
            record.on_delivery(reason, None)
