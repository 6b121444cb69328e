"""Sends Timeout events for the overdue calls that a worker's watchdogs (engine/watchdog.py) find.

They go to the `timeouts` topic through a separate, non-transactional producer. The processor then decides them like any
other event, after everything written earlier.
"""

import time
from collections.abc import Iterable

from confluent_kafka import KafkaError, KafkaException, Message

from epochfence.engine.task import PartitionTask
from epochfence.engine.watchdog import Watchdog, build_watchdog_timeout
from epochfence.log.kafka.options import sender_config
from epochfence.log.kafka.producer import EventProducer
from epochfence.logger import Logger
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS

log = Logger()

_POLL_INTERVAL_S = 0.1
_MAX_TIMEOUTS_PER_POLL = 200
"""2,000 a second. After an outage everything is overdue, and a burst of 100,000 would delay new calls by seconds."""


class WatchdogSender:
    """Owns one Watchdog per assigned partition."""

    def __init__(self, settings: Settings, bootstrap: str, input_topics: tuple[str, ...], slot: str) -> None:
        self._producer = EventProducer(sender_config(settings, bootstrap))
        self._topic = input_topics[INPUT_TOPICS.index("timeouts")]
        self._source = f"watchdog {slot}"
        self._grace_ms = settings.watchdog_grace_ms
        self._watchdogs: dict[int, Watchdog] = {}
        self._polled_at_s = 0.0

    def set_tasks(self, tasks: Iterable[PartitionTask], reused: Iterable[int] = ()) -> None:
        """Switch to a new assignment. The `reused` partitions keep their running timers."""
        self._watchdogs = {partition: self._watchdogs[partition] for partition in reused}
        for task in tasks:
            if task.partition_id not in self._watchdogs:
                self.replace_task(task)

    def replace_task(self, task: PartitionTask) -> None:
        """Watch a restored partition. Epochs that were already being watched keep their timers."""
        now_s = time.monotonic()
        watchdog = self._watchdogs.setdefault(task.partition_id, Watchdog(self._grace_ms, records=(), now_s=now_s))
        watchdog.observe(task.unfinished_records, now_s)

    def on_commit(self, partition: int, table_changes: TableChanges) -> None:
        watchdog = self._watchdogs.get(partition)
        if watchdog is not None:
            watchdog.observe(table_changes.changed.values(), time.monotonic())
            watchdog.remove_expired(table_changes.expired)

    def send_due_timeouts(self, tasks: dict[int, PartitionTask]) -> int:
        """Send a batch of due timeouts and return its size. An undelivered one is due again after the grace period."""
        now_s = time.monotonic()
        if now_s - self._polled_at_s < _POLL_INTERVAL_S:
            return 0
        sent = 0
        self._polled_at_s = now_s
        limit_per_partition = max(1, _MAX_TIMEOUTS_PER_POLL // max(1, len(self._watchdogs)))
        for partition, watchdog in self._watchdogs.items():
            task = tasks.get(partition)
            due = [] if task is None else watchdog.poll_due(now_s, task.stream_time_ms, limit_per_partition)
            if due:
                log.info("watchdog asks for fences", partition=partition, calls=len(due), first=due[0].call_id)
                sent += sum(self._try_send(partition, record) for record in due)
        self._producer.poll(0)
        return sent

    def _try_send(self, partition: int, record: CallRecord) -> bool:
        event = build_watchdog_timeout(record, self._source, wall_clock_ms())
        try:
            self._producer.produce(self._topic, encode_event(event), record.call_id.encode(), partition, _on_delivery)
        except (BufferError, KafkaException) as error:
            log.warning("watchdog could not send", call_id=record.call_id, why=str(error))
            return False
        return True


def _on_delivery(error: KafkaError | None, message: Message | None) -> None:
    if error is not None:
        partition = None if message is None else message.partition()
        log.warning("watchdog could not send", partition=partition, why=error.str())
