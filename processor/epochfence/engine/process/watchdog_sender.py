"""Sends the watchdog's Timeout events to `timeouts`, with a producer of its own outside the transaction.

The processor decides them like all other events, after everything that was written before.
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
"""After an outage all epochs are overdue at once. Their timeouts go out at 2,000 a second. When 100,000 went out at
once, new calls waited behind them for seconds."""


class Watchdogs:
    """The watchdogs of the partitions that a worker owns."""

    def __init__(self, producer: EventProducer, topic: str, slot: str, grace_ms: int) -> None:
        self._producer = producer
        self._topic = topic
        self._source = f"watchdog {slot}"
        self._grace_ms = grace_ms
        self._dogs: dict[int, Watchdog] = {}
        self._looked_at = 0.0

    def arrived(self, tasks: Iterable[PartitionTask], kept: Iterable[int] = ()) -> None:
        """The worker has these tasks now, and no others. The epochs of `kept` partitions keep their age."""
        self._dogs = {number: self._dogs[number] for number in kept}
        for task in tasks:
            if task.number not in self._dogs:
                self.restored_again(task)

    def restored_again(self, task: PartitionTask) -> None:
        """The partition was restored. Epochs that were open before keep their age."""
        now_s = time.monotonic()
        dog = self._dogs.setdefault(task.number, Watchdog(self._grace_ms, (), now_s))
        dog.observe(task.records, now_s)

    def committed(self, number: int, ended: TableChanges) -> None:
        """Take over the changes of a committed transaction."""
        dog = self._dogs.get(number)
        if dog is not None:
            dog.observe(ended.changed.values(), time.monotonic())
            dog.forget(ended.forgotten)

    def look(self, tasks: dict[int, PartitionTask]) -> int:
        """Send some of the due timeouts. One that is not delivered is due again after a grace.

        Returns how many were sent.
        """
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
    """The watchdogs of a slot with their producer, or None if the watchdog is off."""
    if not settings.watchdog:
        return None
    producer = EventProducer(sender_config(settings, bootstrap))
    return Watchdogs(producer, input_topics[INPUT_TOPICS.index("timeouts")], slot, settings.watchdog_grace_ms)


def _delivered(error: KafkaError | None, message: Message | None) -> None:
    if error is not None:
        partition = None if message is None else message.partition()
        log.warning("watchdog could not send", partition=partition, why=error.str())
