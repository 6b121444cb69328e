"""Sends Timeout events for the overdue calls that a worker's watchdogs (engine/watchdog.py) find.

They go to the `timeouts` topic through a separate, non-transactional producer. The processor then decides them like any
other event, after everything written earlier.
"""

import time
from collections.abc import Iterable

from confluent_kafka import KafkaError, KafkaException, Message

from epochfence.engine.task import PartitionTask
from epochfence.engine.watchdog import Watchdog, timeout_of
from epochfence.log.kafka.options import sender_config
from epochfence.log.kafka.producer import EventProducer
from epochfence.logger import Log
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS

log = Log()

_LOOK_EVERY_S = 0.1
_MOST_AT_ONCE = 200
"""2,000 a second. After an outage everything is overdue, and a burst of 100,000 would delay new calls by seconds."""


class Watchdogs:
    """Owns one Watchdog per assigned partition."""

    def __init__(self, producer: EventProducer, topic: str, slot: str, grace_ms: int) -> None:
        self._producer = producer
        self._topic = topic
        self._source = f"watchdog {slot}"
        self._grace_ms = grace_ms
        self._dogs: dict[int, Watchdog] = {}
        self._looked_at = 0.0

    def arrived(self, tasks: Iterable[PartitionTask], kept: Iterable[int] = ()) -> None:
        """Switch to a new assignment. The `reused` partitions keep their running timers."""
        self._dogs = {number: self._dogs[number] for number in kept}
        for task in tasks:
            if task.number not in self._dogs:
                self.restored_again(task)

    def restored_again(self, task: PartitionTask) -> None:
        """Watch a restored partition. Epochs that were already being watched keep their timers."""
        now_s = time.monotonic()
        dog = self._dogs.setdefault(task.number, Watchdog(self._grace_ms, (), now_s))
        dog.observe(task.records, now_s)

    def committed(self, number: int, ended: TableChanges) -> None:
        dog = self._dogs.get(number)
        if dog is not None:
            dog.observe(ended.changed.values(), time.monotonic())
            dog.forget(ended.forgotten)

    def look(self, tasks: dict[int, PartitionTask]) -> int:
        """Send a batch of due timeouts and return its size. An undelivered one is due again after the grace period."""
        now_s = time.monotonic()
        if now_s - self._looked_at < _LOOK_EVERY_S:
            return 0
        sent = 0
        self._looked_at = now_s
        share = max(1, _MOST_AT_ONCE // max(1, len(self._dogs)))
        for number, dog in self._dogs.items():
            task = tasks.get(number)
            due = [] if task is None else dog.due(now_s, task.stream_time_ms, share)
            if due:
                log.info("watchdog asks for fences", partition=number, calls=len(due), first=due[0].call_id)
                sent += sum(self._send(number, record) for record in due)
        self._producer.poll(0)
        return sent

    def _send(self, number: int, record: CallRecord) -> int:
        event = timeout_of(record, self._source, wall_clock_ms())
        try:
            self._producer.produce(self._topic, encode_event(event), record.call_id.encode(), number, _delivered)
        except (BufferError, KafkaException) as error:
            log.warning("watchdog could not send", call_id=record.call_id, why=str(error))
            return 0
        return 1


def open_watchdogs(settings: Settings, bootstrap: str, input_topics: tuple[str, ...], slot: str) -> Watchdogs | None:
    """Return None if the watchdog is disabled."""
    if not settings.watchdog:
        return None
    producer = EventProducer(sender_config(settings, bootstrap))
    return Watchdogs(producer, input_topics[INPUT_TOPICS.index("timeouts")], slot, settings.watchdog_grace_ms)


def _delivered(error: KafkaError | None, message: Message | None) -> None:
    if error is not None:
        partition = None if message is None else message.partition()
        log.warning("watchdog could not send", partition=partition, why=error.str())
