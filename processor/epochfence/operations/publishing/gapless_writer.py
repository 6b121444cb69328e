"""A producer that leaves no gaps: once a record fails, no later record of its partition is stored.

It relies on the settings explained in `publisher_config` (log/kafka/options.py). After an error, close the
writer and read the topic to find out which records arrived.

With a transactional id, the writer fences all earlier ones, and each flush is a transaction. It never asks for an
abort, so a delayed abort cannot remove a later record.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.kafka.admin_requests import lost_topic_error, no_response_error, translate_kafka_error
from epochfence.log.kafka.errors import UNKNOWN_TOPIC_CODES
from epochfence.log.kafka.options import open_client, publisher_config
from epochfence.log.kafka.reader import Stopped
from epochfence.settings import Settings

_RECORD_OVERHEAD_BYTES = 160  # for the position header and Kafka's record framing
_ACK_TIMEOUT_S = 30.0
_FLUSH_POLL_S = 0.5


class BatchTooLargeError(UsageError):
    def __init__(self, topic: str, size_bytes: int) -> None:
        super().__init__(f"{topic} refuses a record as too large: raise its max.message.bytes to 1048576")
        self.size_bytes = size_bytes


class GaplessWriter:
    """Not thread-safe. Raises Stopped once `should_stop` is true, and ClusterError or UsageError if a write fails."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        topic: str,
        max_bytes: int,
        should_stop: Callable[[], bool],
        *,
        transactional_id: str = "",
    ) -> None:
        self._transactional_id = transactional_id
        self._topic = topic
        self._max_bytes = max_bytes
        self._should_stop = should_stop
        self._queued_bytes = 0
        errors: list[KafkaError] = []
        self._errors = errors

        # A bound method would form a reference cycle that keeps the producer alive.
        def record_error(error: KafkaError, message: Message) -> None:
            errors.append(error)

        config = publisher_config(settings, bootstrap, max_bytes, transactional_id)
        self._producer = open_client(Producer, config | {"on_delivery": record_error})
        if transactional_id:
            try:
                self._ask_coordinator(self._producer.init_transactions)
            except BaseException:
                self.close()
                raise

    def write(self, partition: int, key: bytes, value: bytes, headers: list[tuple[str, Any]]) -> None:
        """Queue a record, flushing first if the queue would no longer fit in one batch."""
        size = len(key) + len(value) + _RECORD_OVERHEAD_BYTES
        if self._queued_bytes + size > self._max_bytes:
            self.flush()
        try:
            if self._transactional_id and not self._queued_bytes:
                self._producer.begin_transaction()
            self._producer.produce(self._topic, value, key, partition, headers=headers)
        except KafkaException as error:
            raise self._translate(error.args[0]) from None
        self._queued_bytes += size

    def flush(self) -> None:
        """Wait for all acknowledgements. Call this when idle too, to serve librdkafka's callbacks."""
        deadline = time.monotonic() + _ACK_TIMEOUT_S
        while self._wait_for_reports() and not self._errors:
            if self._should_stop():
                raise Stopped
            if time.monotonic() > deadline:
                raise no_response_error(f"write to {self._topic}", f"no acknowledgement in {_ACK_TIMEOUT_S:.0f} s")
        if self._errors:
            # A failed transaction purges its records. Only the commit, which must fail too, names the cause.
            if self._transactional_id and self._errors[0].code() == KafkaError._PURGE_QUEUE:
                self._ask_coordinator(self._producer.commit_transaction)
            raise self._translate(self._errors[0])
        if self._transactional_id and self._queued_bytes:
            self._ask_coordinator(self._producer.commit_transaction)
        self._queued_bytes = 0

    def _ask_coordinator(self, request: Callable[[float], None]) -> None:
        """Wait in short steps, to notice a stop. librdkafka resumes a request that has timed out."""
        deadline = time.monotonic() + _ACK_TIMEOUT_S
        while True:
            try:
                return request(_FLUSH_POLL_S)
            except (KafkaException, SystemError) as failure:
                error = _get_kafka_error(failure)
            if not error.retriable() or time.monotonic() > deadline:
                raise self._translate(error)
            if self._should_stop():
                raise Stopped

    def _translate(self, error: KafkaError) -> EpochfenceError:
        if error.code() == KafkaError.MSG_SIZE_TOO_LARGE:
            return BatchTooLargeError(self._topic, self._queued_bytes)
        if error.code() in UNKNOWN_TOPIC_CODES:
            return lost_topic_error(self._topic, error.str())
        is_id_denied = error.code() == KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        resource = f"transactional id {self._transactional_id}" if is_id_denied else f"topic {self._topic}"
        return translate_kafka_error(f"write to {self._topic}", error, f"WRITE on the {resource}")

    def _wait_for_reports(self) -> int:
        """Poll briefly, and return the number of records still awaiting a delivery report."""
        try:
            return self._producer.flush(_FLUSH_POLL_S)
        except (KafkaException, SystemError) as error:
            # A fatal producer error, which surfaces as SystemError if it coincides with a delivery callback. Flush
            # again, because the failed record's delivery report has the underlying cause.
            with suppress(KafkaException, SystemError):
                self._producer.flush(_FLUSH_POLL_S)
            self._errors.append(_get_kafka_error(error))
            return 0

    def close(self) -> None:
        """Discard unsent records. The next writer, or the timeout, aborts an open transaction."""
        self._producer.purge()


def _get_kafka_error(error: BaseException) -> KafkaError:
    cause = error.__cause__ or error
    return cause.args[0] if isinstance(cause, KafkaException) else KafkaError(KafkaError._FATAL)
