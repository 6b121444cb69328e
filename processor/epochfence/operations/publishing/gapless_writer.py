"""Writes to a topic so that no record of a partition is stored after one that has failed.

`decision_publisher_config` in log/kafka/options.py has the reasons. After an error the writer is of no more use: the
caller closes it, and looks at the topic to learn what has arrived.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.log.kafka.admin_requests import no_answer
from epochfence.log.kafka.options import decision_publisher_config, open_client
from epochfence.log.kafka.reader import Stopped
from epochfence.operations.publishing.target import write_error
from epochfence.settings import Settings

_RECORD_OVERHEAD_BYTES = 160
"""The room for a record's header, and for Kafka's own fields."""
_ACKNOWLEDGED_WITHIN_S = 30.0
_FLUSH_STEP_S = 0.5


class GaplessWriter:
    """A producer for one thread. Its methods raise Stopped, and the errors of `write_error`."""

    def __init__(
        self, settings: Settings, bootstrap: str, topic: str, max_bytes: int, stopping: Callable[[], bool]
    ) -> None:
        self._topic = topic
        self._max_bytes = max_bytes
        self._stopping = stopping
        self._queued_bytes = 0
        errors: list[KafkaError] = []
        self._errors = errors

        def note_error(error: KafkaError, message: Message) -> None:  # no method, so the producer ends with the writer
            errors.append(error)

        config = decision_publisher_config(settings, bootstrap, max_bytes)
        self._producer = open_client(Producer, config | {"on_delivery": note_error})

    def write(self, partition: int, key: bytes, value: bytes, headers: list[tuple[str, Any]]) -> None:
        """Queue a record. If it does not fit into one batch with the earlier ones, flush those first."""
        size = len(key) + len(value) + _RECORD_OVERHEAD_BYTES
        if self._queued_bytes + size > self._max_bytes:
            self.flush()
        try:
            self._producer.produce(self._topic, value, key, partition, headers=headers)
        except KafkaException as error:
            raise write_error(self._topic, error.args[0]) from None
        self._queued_bytes += size

    def flush(self) -> None:
        """Wait until the cluster has acknowledged all records. An idle caller also calls this, to serve callbacks."""
        deadline = time.monotonic() + _ACKNOWLEDGED_WITHIN_S
        while self._wait_for_reports() and not self._errors:
            if self._stopping():
                raise Stopped
            if time.monotonic() > deadline:
                raise no_answer(f"write to {self._topic}", f"no acknowledgement in {_ACKNOWLEDGED_WITHIN_S:.0f} s")
        if self._errors:
            raise write_error(self._topic, self._errors[0])
        self._queued_bytes = 0

    def _wait_for_reports(self) -> int:
        """Returns the number of records that still have no report."""
        try:
            return self._producer.flush(_FLUSH_STEP_S)
        except (KafkaException, SystemError) as error:  # a fatal error; SystemError if it collides with a report
            with suppress(KafkaException, SystemError):  # the report of the failed record names the cause
                self._producer.flush(_FLUSH_STEP_S)
            cause = error.__cause__ or error
            self._errors.append(cause.args[0] if isinstance(cause, KafkaException) else KafkaError(KafkaError._FATAL))
            return 0

    def close(self) -> None:
        """Drop the records that are not sent."""
        self._producer.purge()
