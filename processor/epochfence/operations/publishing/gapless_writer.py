"""A producer that leaves no gaps: once a record fails, no later record of its partition is stored.

It relies on the settings explained in `decision_publisher_config` (log/kafka/options.py). After an error, close the
writer and read the topic to find out which records arrived.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.log.kafka.admin_requests import no_response_error
from epochfence.log.kafka.options import decision_publisher_config, open_client
from epochfence.log.kafka.reader import Stopped
from epochfence.operations.publishing.target import translate_write_error
from epochfence.settings import Settings

_RECORD_OVERHEAD_BYTES = 160  # for the position header and Kafka's record framing
_ACK_TIMEOUT_S = 30.0
_FLUSH_POLL_S = 0.5


class GaplessWriter:
    """Not thread-safe. Raises Stopped once `should_stop` is true, and ClusterError or UsageError if a write fails."""

    def __init__(
        self, settings: Settings, bootstrap: str, topic: str, max_bytes: int, should_stop: Callable[[], bool]
    ) -> None:
        self._topic = topic
        self._max_bytes = max_bytes
        self._should_stop = should_stop
        self._queued_bytes = 0
        errors: list[KafkaError] = []
        self._errors = errors

        # A bound method would form a reference cycle that keeps the producer alive.
        def record_error(error: KafkaError, message: Message) -> None:
            errors.append(error)

        config = decision_publisher_config(settings, bootstrap, max_bytes)
        self._producer = open_client(Producer, config | {"on_delivery": record_error})

    def write(self, partition: int, key: bytes, value: bytes, headers: list[tuple[str, Any]]) -> None:
        """Queue a record, flushing first if the queue would no longer fit in one batch."""
        size = len(key) + len(value) + _RECORD_OVERHEAD_BYTES
        if self._queued_bytes + size > self._max_bytes:
            self.flush()
        try:
            self._producer.produce(self._topic, value, key, partition, headers=headers)
        except KafkaException as error:
            raise translate_write_error(self._topic, error.args[0]) from None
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
            raise translate_write_error(self._topic, self._errors[0])
        self._queued_bytes = 0

    def _wait_for_reports(self) -> int:
        """Poll briefly, and return the number of records still awaiting a delivery report."""
        try:
            return self._producer.flush(_FLUSH_POLL_S)
        except (KafkaException, SystemError) as error:
            # A fatal producer error, which surfaces as SystemError if it coincides with a delivery callback. Flush
            # again, because the failed record's delivery report has the underlying cause.
            with suppress(KafkaException, SystemError):
                self._producer.flush(_FLUSH_POLL_S)
            cause = error.__cause__ or error
            self._errors.append(cause.args[0] if isinstance(cause, KafkaException) else KafkaError(KafkaError._FATAL))
            return 0

    def close(self) -> None:
        """Discard unsent records."""
        self._producer.purge()
