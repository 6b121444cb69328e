"""An idempotent producer that continues after a restart of the brokers and after fatal errors.

A fatal error comes, for example, if the last right to write is taken away, because the cluster then gives no new
producer id. librdkafka raises the error once, from poll() or flush(), where it may collide with another callback
(SystemError). Afterwards the old producer reports its queued records as purged and accepts no more. It reports a record
in flight only when the broker has answered.

A new producer sends the unacknowledged records again in two cases: records were in flight at a fatal error and have no
report, or librdkafka has forgotten every broker (reconnect.py). The log may then have an event twice. The second
decision about it changes nothing. If no new producer can be opened, or if it has no room for all records, the next
polls go on.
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
"""Gets the error and the message of a record. There is no message if a new producer did not accept the record."""

_LAST_REPORTS_S = 1.0
_PRODUCER_ID_TIMER_S = 0.5
_ASK_EVERY_S = 3.0
"""A caller waits for the result, so this asks more often than a reader does."""


class _ProduceArguments(NamedTuple):
    """The arguments of `produce`."""

    topic: str
    value: bytes
    key: bytes
    partition: int
    on_delivery: Delivered


class EventProducer(ClientOwner):
    """A producer that opens with the first record, because some clients write nothing. Threads may share it; only one
    of them polls."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self._config = config
        self._lock = threading.Lock()
        self._producer: Producer | None = None
        self._is_open = threading.Event()
        """Set while there is a producer. The first event opens one."""
        self._pending: dict[int, _ProduceArguments] = {}
        """Records without a result, in the order of sending."""
        self._unsent: deque[_ProduceArguments] = deque()
        """Records of an earlier producer that the present one has not accepted yet."""
        self._ended: tuple[Producer, str] | None = None
        """A producer that was not replaced yet, and why it must be."""
        self._is_new = False
        """Whether an event has opened the producer, and nobody has waited for it yet."""
        self._count = 0
        self._ask_at_s = 0.0

    def __len__(self) -> int:
        """The number of records without a result, and of results that wait for `poll`."""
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
        """Wait for results, and call `on_delivery` for each. After a ClusterError the next call retries."""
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
        """Close the connections. Records without a result get none."""
        with self._lock:
            self._producer = self._ended = None
            self._is_open.clear()

    def _request_producer_id(self, timeout_s: float) -> float:
        """Make a new producer ask for its id now. Returns what is left of the timeout.

        librdkafka asks after each metadata response, and else every 500 ms. At the first response it usually has no
        broker to ask, because it has just closed the bootstrap connection. So this causes a second response.
        """
        producer = self._producer
        if producer is None or not self._is_new or timeout_s <= 0:
            return timeout_s
        self._is_new = False
        deadline = time.monotonic() + timeout_s
        with suppress(KafkaException):  # then the timer asks
            producer.list_topics(ANY_TOPIC, min(timeout_s, _PRODUCER_ID_TIMER_S))
        return max(0.0, deadline - time.monotonic())

    def _serve(self, serve: Callable[[Producer], int]) -> None:
        """Poll or flush the producer. If it has failed for good, take its last reports and drop it."""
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
        """Replace the producer if it gets no answer and a new one does."""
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
        """Let another producer send all records without a result, in their order."""
        with self._lock:
            self._unsent.extendleft(reversed(self._pending.values()))
            self._pending = {}
            self._ended = None
            log.warning("a producer is replaced", why=why, pending=len(self._unsent))
            producer.purge()
            if self._producer is not None and self._producer is not producer:
                self._producer.purge()  # an event has opened it after the fatal error
            self._producer = another
            self._ask_at_s = time.monotonic() + _ASK_EVERY_S
            self._is_open.set()
        self._send_rest()

    def _send_rest(self) -> None:
        """Send records of an earlier producer, as far as the present one has room for them."""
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
