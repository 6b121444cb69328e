"""Moves fetched records into the merges, and decides when an input is at its end.

An input is at its end if the merge need not wait for it (protocol, *Merge order*). The end-of-partition event is true
only for its moment. Later records may exist that were not fetched yet. So an end is believed only while both are true:

1. The high watermark of the last fetch shows no later record. If it does, the merge waits for the record, but at most
   for DOUBT_S, because an open transaction looks the same. After that only Timeouts wait (timeout_gate.py).
2. The process did not stand still. After a pause every input may have new records. So all ends are asked for again.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from epochfence.engine.kafka.consumer_errors import PartitionFaultError, fetch_fault, is_end_of_partition
from epochfence.engine.task import PartitionTask
from epochfence.engine.timeout_gate import ANSWERS, TIMEOUTS, InputEnd
from epochfence.errors import ClusterError
from epochfence.log.kafka.errors import passes_by_itself
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.reconnect import Hearing
from epochfence.logger import Log

log = Log()

DOUBT_S: Final = 1.0
"""How long the merge waits for a record that only the high watermark shows, after the input was at its end."""
_ANSWER_DOUBT_S: Final = 0.1
"""The same for an answer, if the consumer has nothing left to deliver. A Timeout waits longer by itself."""
STANDSTILL_S: Final = 1.0
"""If a fetch returns so much later than the one before, no end is believed. It is far above any `patience_s`."""
_BATCH: Final = 4_000
_SLICE: Final = 250
"""A batch is taken in slices whose messages fit into the CPU's cache."""
_BUFFERED_MAX_RECORDS: Final = 400_000
_BUFFERED_MAX_BYTES: Final = 256 << 20
"""The limit for all merges of the process together."""
_STALL_S: Final = 60.0
_ASK_TIMEOUT_S: Final = 5.0
_UNTOLD_S: Final = 10.0
_LOOK_S: Final = 10.0
"""How long another consumer may take to read a record that seems unreadable."""

Tasks = Mapping[int, PartitionTask]
Here = tuple[int, int]
"""(input, partition)."""


@dataclass(slots=True)
class _DoubtedEnd:
    """An end that the high watermark contradicts."""

    position: int
    since_s: float


class HiddenInput(NamedTuple):
    """An input whose records from `offset` on have not arrived since `since_s`, in monotonic seconds."""

    topic: str
    partition: int
    offset: int
    since_s: float


def can_be_read(config: Mapping[str, Any], place: TopicPartition) -> bool:
    """Whether another consumer can read on from there. Also True if the cluster does not answer; then it is asked
    again."""
    consumer = open_client(Consumer, dict(config))
    is_unwell = False
    try:
        if not _is_answered_about(consumer, place):
            return True
        deadline = time.monotonic() + _LOOK_S
        consumer.assign([place])
        while time.monotonic() < deadline:
            message = consumer.poll(0.2)
            if message is None:
                continue
            error = message.error()
            if error is None or is_end_of_partition(message):
                return True
            if not passes_by_itself(error, place.partition):
                return False
            is_unwell = True
        return is_unwell or not _is_answered_about(consumer, place)
    finally:
        consumer.close()


def _is_answered_about(consumer: Consumer, place: TopicPartition) -> bool:
    """Whether the leader of the partition answers. A consumer without any broker gets no error event, only silence."""
    try:
        consumer.get_watermark_offsets(place, _ASK_TIMEOUT_S, cached=False)
    except KafkaException:
        return False
    return True


class Fetcher:
    """Fills the merges of a worker's partitions.

    `input_topics` has the order of INPUT_TOPICS. `group` is the consumer's group. `reader_config` is for another
    consumer, which checks a record that seems unreadable.
    """

    def __init__(
        self, consumer: Consumer, input_topics: tuple[str, ...], reader_config: Mapping[str, Any], group: str = ""
    ) -> None:
        self._consumer = consumer
        self._reader_config = reader_config
        self._group = group
        self._topics = input_topics
        self._number_of = {topic: number for number, topic in enumerate(input_topics)}
        self._hearing = Hearing()
        self._paused: set[Here] = set()
        """Inputs that are paused because many of their records wait."""
        self._stopped: set[int] = set()
        self._ends: dict[Here, int] = {}
        """The offset of each end-of-partition event."""
        self._high_watermarks: dict[Here, int] = {}
        self._doubts: dict[Here, _DoubtedEnd] = {}
        self._untold_since_s: dict[Here, float] = {}
        """When the end was asked for after a pause, for inputs without an answer yet."""
        self._waiting_since_s: dict[Here, float] = {}
        """Since when the high watermark shows records that do not arrive."""
        self._hidden: dict[Here, HiddenInput] = {}
        self._drained_at_s = 0.0
        """When the consumer last had no more records to deliver."""
        self._fetched_at_s = time.monotonic()

    def fetch(self, tasks: Tasks, patience_s: float, assigned: Callable[[], bool], may_block: bool = True) -> int:
        """Offer new records to the merges. Waits at most `patience_s` for the first one. Returns their number.

        `assigned` is called after each call that may have caused a rebalance. If it returns True, the fetched records
        belong to the old assignment and are dropped. Raises EpochfenceError for a fault that does not pass.
        `may_block` allows the periodic check of the connection, which takes seconds if a broker is down.
        """
        fetched = self._fetch(tasks, patience_s, assigned, may_block)
        now_s, before_s = time.monotonic(), self._fetched_at_s
        self._fetched_at_s = now_s
        if fetched < _BATCH:
            self._drained_at_s = now_s
        if now_s - before_s > STANDSTILL_S:
            self._ask_for_every_end(tasks)
        return fetched

    def _fetch(self, tasks: Tasks, patience_s: float, assigned: Callable[[], bool], may_block: bool) -> int:
        message = self._consumer.poll(patience_s)
        if assigned():
            return 0
        if message is None:
            if may_block:
                self._listen(tasks)
            return 0
        self._take(tasks, [message])
        fetched = 1
        while fetched < _BATCH:
            messages = self._consumer.consume(_SLICE, 0)
            if assigned():
                return 0
            self._take(tasks, messages)
            fetched += len(messages)
            if len(messages) < _SLICE:
                break
        return fetched

    def _listen(self, tasks: Tasks) -> None:
        """Raise ClusterError if the consumer has lost the cluster and a new consumer has not."""
        if not self._hearing.is_due:
            return
        here = [(number, task) for task in tasks.values() for number in range(len(self._topics))]
        positions = {
            (self._topics[number], task.number): self._known(task, number)
            for number, task in here
            if (number, task.number) not in self._paused and task.number not in self._stopped
        }
        why = self._hearing.lost(self._consumer, positions, self._reader_config)
        if why is not None:
            raise ClusterError(f"the consumer has lost the cluster: {why}. A new start connects again")

    def _known(self, task: PartitionTask, number: int) -> int:
        """The offset up to which an input was fetched."""
        return max(task.merge.position(number), self._ends.get((number, task.number), 0))

    def _take(self, tasks: Tasks, messages: list[Message]) -> None:
        again: set[Here] = set()
        """Inputs that will be read again. Their later records in this batch come after a skipped one."""
        for message in messages:
            partition = message.partition() or 0
            task = tasks.get(partition)
            if message.error() is not None:
                if not is_end_of_partition(message):
                    again |= self._look_into(task, message)
                elif task is not None:
                    number = self._number_of[message.topic() or ""]
                    if (number, partition) in again:
                        continue  # it is not the end of what will be read again
                    self._ends[number, partition] = message.offset() or 0
                    self._untold_since_s.pop((number, partition), None)
                    self._waiting_since_s.pop((number, partition), None)
                    task.merge.reached_end(number)
            elif task is not None:
                number = self._number_of[message.topic() or ""]
                if not again or (number, partition) not in again:
                    task.merge.offer(
                        number, message.timestamp()[1], message.offset() or 0, message.key(), message.value()
                    )

    def _look_into(self, task: PartitionTask | None, message: Message) -> set[Here]:
        """Raise the error of an error event, unless it passes by itself. Returns the input that must be read again."""
        fault = fetch_fault(message, self._group)
        if fault is None or (task is None and isinstance(fault, PartitionFaultError)):
            return set()
        if task is None or not isinstance(fault, PartitionFaultError):
            raise fault
        here = self._number_of[message.topic() or ""], task.number
        partition = self._partition(here)
        partition.offset = task.merge.position(here[0])
        if not can_be_read(self._reader_config, partition):
            raise fault
        log.warning("fetching a batch again that was damaged on its way", why=str(fault))
        self._consumer.seek(partition)
        task.merge.doubt_end(here[0])
        return {here}

    # ---- ends -----------------------------------------------------------------------------------------------------

    def look_at_ends(self, task: PartitionTask) -> dict[int, InputEnd]:
        """Check the ends of a partition's inputs against the high watermark of their last fetch.

        Returns the ends for its TimeoutGate. Raises PartitionFaultError if there are records that never arrive.
        librdkafka cannot read such a batch, and it must not be skipped.
        """
        now_s = time.monotonic()
        has_timeouts = bool(task.merge.records(TIMEOUTS))
        ends: dict[int, InputEnd] = {}
        for number in range(len(self._topics)):
            here = (number, task.number)
            if task.merge.records(number):
                self._waiting_since_s.pop(here, None)
                if not task.merge.has_end(number):
                    continue
            if now_s - self._untold_since_s.get(here, -_UNTOLD_S) < _UNTOLD_S:
                continue  # the known high watermark is older than the pause
            high_watermark = self._high_watermark(here)
            known = self._known(task, number)
            if high_watermark > known:
                self._refuse_to_wait_for_ever(here, known, now_s)
                self._doubt_end(task, here, now_s)
            else:
                self._waiting_since_s.pop(here, None)
                self._doubts.pop(here, None)
                if task.merge.position(number) == high_watermark:
                    task.merge.reached_end(number)
            if has_timeouts and number in ANSWERS and task.merge.has_end(number):
                ends[number] = InputEnd(known, high_watermark)
        return ends

    def _high_watermark(self, here: Here) -> int:
        """The highest that a fetch has reported. A failed fetch reports -1, and a new leader may report an old one."""
        reported: int = self._consumer.get_watermark_offsets(self._partition(here), cached=True)[1]
        highest = self._high_watermarks[here] = max(reported, self._high_watermarks.get(here, -1))
        return highest

    def _doubt_end(self, task: PartitionTask, here: Here, now_s: float) -> None:
        """Let the merge wait once for the record that the high watermark shows, however many more follow it."""
        number = here[0]
        doubt = self._doubt_about(task, here)
        if doubt is not None:
            is_hidden_answer = number in ANSWERS and self._drained_at_s - doubt.since_s > _ANSWER_DOUBT_S
            if is_hidden_answer or now_s - doubt.since_s > DOUBT_S:
                task.merge.reached_end(number)
        elif task.merge.has_end(number):
            self._doubts[here] = _DoubtedEnd(task.merge.position(number), now_s)
            task.merge.doubt_end(number)

    def _doubt_about(self, task: PartitionTask, here: Here) -> _DoubtedEnd | None:
        """The doubt about an input's end, unless a record has arrived since."""
        doubt = self._doubts.get(here)
        return doubt if doubt is not None and doubt.position == task.merge.position(here[0]) else None

    def hidden_inputs(self, tasks: Tasks) -> list[HiddenInput]:
        """The inputs whose high watermark shows records after their end. A time counts from the first such call."""
        hidden: dict[Here, HiddenInput] = {}
        for here in self._doubts:
            number, task = here[0], tasks[here[1]]
            if self._doubt_about(task, here) is None:
                continue
            found = HiddenInput(self._topics[number], task.number, self._known(task, number), time.monotonic())
            before = self._hidden.get(here, found)
            hidden[here] = before if before.offset == found.offset else found
        self._hidden = hidden
        return list(hidden.values())

    def _refuse_to_wait_for_ever(self, here: Here, known: int, now_s: float) -> None:
        """Raise PartitionFaultError if records from offset `known` on have not arrived for too long."""
        since_s = self._waiting_since_s.setdefault(here, now_s)
        if now_s - since_s <= _STALL_S:
            return
        partition = self._partition(here)
        self._waiting_since_s.pop(here)
        try:
            # A read_committed consumer gets the last stable offset. Later records are in an open transaction and cannot
            # arrive yet. If the cluster does not answer, keep waiting.
            stable = self._consumer.get_watermark_offsets(partition, _ASK_TIMEOUT_S, cached=False)[1]
        except KafkaException as error:
            log.warning("waiting for the cluster", topic=partition.topic, partition=here[1], why=error.args[0].str())
            return
        if stable <= known:
            return
        partition.offset = known
        if can_be_read(self._reader_config, partition):
            raise ClusterError(f"{partition.topic}[{here[1]}] is not fetched any more. A new start fetches it")
        raise PartitionFaultError(
            here[1],
            f"{partition.topic}[{here[1]}]: there are records up to offset {stable}, but none from offset {known} on "
            f"could be read for {_STALL_S:.0f} s: a batch there may be damaged. Nothing was skipped",
        )

    def _ask_for_every_end(self, tasks: Tasks) -> None:
        """After a pause no end is known. Fetch each input again from its position, so that its end is reported
        again."""
        self._waiting_since_s.clear()
        self._hearing.stood_still()
        log.info("the process stood still: asking for the ends of all inputs again")
        for task in tasks.values():
            for number in range(len(self._topics)):
                here = (number, task.number)
                if not self._seems_fetched_to_its_end(task, here):
                    continue
                partition = self._partition(here)
                partition.offset = max(task.merge.position(number), self._ends.pop(here, 0))
                try:
                    self._consumer.seek(partition)
                except KafkaException as error:
                    log.warning("an end could not be asked for again", partition=task.number, why=error.args[0].str())
                    continue
                task.merge.doubt_end(number)
                self._untold_since_s[here] = self._fetched_at_s
        self._doubts.clear()

    def _seems_fetched_to_its_end(self, task: PartitionTask, here: Here) -> bool:
        """Whether the merge would go on without this input, at once or after its waiting records or a doubt.

        Any other input is in a backlog or not fetched yet. Asking it again would only drop what was read ahead.
        """
        if task.merge.has_end(here[0]) or self._doubt_about(task, here) is not None:
            return True
        high_watermark: int = self._consumer.get_watermark_offsets(self._partition(here), cached=True)[1]
        return task.merge.position(here[0]) == high_watermark

    def decided_to(self, tasks: Tasks) -> dict[tuple[str, int], int]:
        """(topic, partition) -> the offset before which everything is decided and committed.

        Control records and aborted records may follow the last record. So if everything is decided, this is the
        reported end.
        """
        offsets: dict[tuple[str, int], int] = {}
        for task in tasks.values():
            for number, offset in enumerate(task.committed_offsets):
                if not task.has_uncommitted and not task.merge.buffered(number)[0]:
                    offset = max(offset, self._ends.get((number, task.number), 0))
                offsets[self._topics[number], task.number] = offset
        return offsets

    def undecided(self, task: PartitionTask) -> int:
        """About how many records of the partition wait for their decision, by the high watermarks of the last fetch."""
        undecided = 0
        for number in range(len(self._topics)):
            high_watermark: int = self._consumer.get_watermark_offsets(
                self._partition((number, task.number)), cached=True
            )[1]
            undecided += task.merge.buffered(number)[0] + max(0, high_watermark - self._known(task, number))
        return undecided

    # ---- back-pressure --------------------------------------------------------------------------------------------

    def balance(self, tasks: Tasks) -> None:
        """Pause an input that has too many waiting records, and resume it when they are used."""
        share = max(1, len(tasks) * len(self._topics))
        max_records, max_bytes = _BUFFERED_MAX_RECORDS // share, _BUFFERED_MAX_BYTES // share
        for task in tasks.values():
            for number in range(len(self._topics)):
                records, size = task.merge.buffered(number)
                here = (number, task.number)
                if here not in self._paused:
                    if records > max_records or size > max_bytes:
                        self._consumer.pause([self._partition(here)])
                        self._paused.add(here)
                        self._hearing.paused((self._topics[number], task.number))
                elif records < max_records // 4 and size < max_bytes // 4:
                    self._consumer.resume([self._partition(here)])
                    self._paused.discard(here)

    # ---- what happened to the partitions --------------------------------------------------------------------------

    def arrived(self, partitions: Iterable[int] = ()) -> None:
        """Forget all ends after an assignment. The consumer may still have high watermarks from before it."""
        self._paused.clear()
        self._stopped.clear()
        self._hearing = Hearing()
        self._forget_ends()
        for partition in partitions:
            for number in range(len(self._topics)):
                self._untold_since_s[number, partition] = self._fetched_at_s

    def rewound(self, number: int) -> None:
        """The partition is fetched again from its last commit, and its merge is empty."""
        self._hearing = Hearing()
        paused = [here for here in self._paused if here[1] == number]
        if paused:
            self._consumer.resume([self._partition(here) for here in paused])
            self._paused.difference_update(paused)
        for known in (self._ends, self._doubts, self._untold_since_s, self._waiting_since_s):
            for here in [here for here in known if here[1] == number]:
                del known[here]

    def _forget_ends(self) -> None:
        self._ends.clear()
        self._high_watermarks.clear()
        self._doubts.clear()
        self._untold_since_s.clear()
        self._waiting_since_s.clear()
        self._fetched_at_s = time.monotonic()

    def stop(self, number: int) -> None:
        """Stop fetching this partition."""
        self._consumer.pause([TopicPartition(topic, number) for topic in self._topics])
        self._stopped.add(number)

    def _partition(self, here: Here) -> TopicPartition:
        return TopicPartition(self._topics[here[0]], here[1])
