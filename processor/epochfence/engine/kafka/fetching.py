"""Feeds fetched records into each partition's merge, and tracks when an input topic is fully fetched.

The merge (engine/merge.py) orders four input topics by timestamp, so it waits for an empty input until that input is
marked as at its *end*. An end-of-partition (EOF) event sets the mark, but can be outdated at once. The mark is cleared
in two cases:
1. The high watermark of the last fetch shows later records. The end is then *suspect*, and the merge waits for them,
   but at most SUSPECT_END_WAIT_S, because an open transaction may be hiding them. After that only Timeouts wait
   (engine/timeout_gate.py).
2. The process was suspended or stalled. Any input may have new records, so fresh EOF events are requested.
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
_ANSWER_DOUBT_S: Final = 0.1
"""The shorter wait for results and compensations once the consumer is drained. The TimeoutGate covers the rest."""
STANDSTILL_S: Final = 1.0
"""A gap this long between two fetches invalidates all ends. It is far above any poll timeout."""
_BATCH: Final = 4_000
_SLICE: Final = 250
"""A batch is consumed in slices that fit in the CPU cache."""
_BUFFERED_MAX_RECORDS: Final = 400_000
_BUFFERED_MAX_BYTES: Final = 256 << 20
"""The limit for all merges of the process together."""
_STALL_S: Final = 60.0
_ASK_TIMEOUT_S: Final = 5.0
_UNTOLD_S: Final = 10.0
_LOOK_S: Final = 10.0

Tasks = Mapping[int, PartitionTask]
Here = tuple[int, int]
"""(index in INPUT_TOPICS, partition)."""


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
    """Whether a new consumer can read from this offset. Also True during an outage, so that the caller retries."""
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
    """Query the leader directly, because a consumer that reaches no broker gets no error event."""
    try:
        consumer.get_watermark_offsets(place, _ASK_TIMEOUT_S, cached=False)
    except KafkaException:
        return False
    return True


class Fetcher:
    """Fills the merges of a worker's partitions.

    `input_topics` is in INPUT_TOPICS order. `reader_config` configures the temporary consumers that double-check a
    seemingly unreadable record.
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
        """Inputs paused for backpressure."""
        self._stopped: set[int] = set()
        self._ends: dict[Here, int] = {}
        self._high_watermarks: dict[Here, int] = {}
        self._doubts: dict[Here, _DoubtedEnd] = {}
        self._untold_since_s: dict[Here, float] = {}
        """Inputs that await a fresh EOF event after a process stall or an assignment."""
        self._waiting_since_s: dict[Here, float] = {}
        """Since when the high watermark shows records that do not arrive."""
        self._hidden: dict[Here, HiddenInput] = {}
        self._drained_at_s = 0.0
        """When the consumer last had no more records to deliver."""
        self._fetched_at_s = time.monotonic()

    def fetch(self, tasks: Tasks, patience_s: float, assigned: Callable[[], bool], may_block: bool = True) -> int:
        """Poll a batch into the merges, waiting up to `timeout_s` for the first message. Return the message count.

        `check_rebalance` is called after each poll. If it returns True, the messages belong to the old assignment and
        are dropped. `may_block` allows the periodic connection check, which takes seconds if a broker is down. Raises
        EpochfenceError for a non-transient error.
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
        """Raise ClusterError if this consumer is cut off from a cluster that a new consumer can reach."""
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
        return max(task.merge.position(number), self._ends.get((number, task.number), 0))

    def _take(self, tasks: Tasks, messages: list[Message]) -> None:
        again: set[Here] = set()
        """Inputs rewound after an error. Their later messages in this batch follow a gap and are dropped."""
        for message in messages:
            partition = message.partition() or 0
            task = tasks.get(partition)
            if message.error() is not None:
                if not is_end_of_partition(message):
                    again |= self._look_into(task, message)
                elif task is not None:
                    number = self._number_of[message.topic() or ""]
                    if (number, partition) in again:
                        # This EOF predates the seek.
                        continue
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
        """Handle an error event: ignore it, raise, or seek back to retry. Return the rewound input, if any."""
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

    # ---- end-of-input tracking ---------------------------------------------------------------------------------------

    def look_at_ends(self, task: PartitionTask) -> dict[int, InputEnd]:
        """Update a partition's end marks from the cached high watermarks. Return the ends that its TimeoutGate needs.

        Raises PartitionFaultError if records never arrive, as with a corrupt batch, which must not be skipped.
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
                # The cached high watermark predates the stall or the assignment.
                continue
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
        """Return the highest value seen, because a failed fetch reports -1 and a new leader may report an old one."""
        reported: int = self._consumer.get_watermark_offsets(self._partition(here), cached=True)[1]
        highest = self._high_watermarks[here] = max(reported, self._high_watermarks.get(here, -1))
        return highest

    def _doubt_end(self, task: PartitionTask, here: Here, now_s: float) -> None:
        """Clear the end mark, and set it again when the wait expires. The merge waits only once per position."""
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
        """Return the input's suspect end, unless a record has arrived since."""
        doubt = self._doubts.get(here)
        return doubt if doubt is not None and doubt.position == task.merge.position(here[0]) else None

    def hidden_inputs(self, tasks: Tasks) -> list[HiddenInput]:
        """Return the inputs with a suspect end. `since_s` is when this method first reported that offset."""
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
        """Raise if committed records have not arrived for too long.

        The error is ClusterError if a new consumer can read them, and PartitionFaultError otherwise.
        """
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
        """Seek each fully fetched input to its current position, which makes librdkafka report EOF again."""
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
        """Whether the input has an end mark, or will get one without another fetch.

        Any other input has a backlog or was not fetched yet, and a seek would only discard its prefetched records.
        """
        if task.merge.has_end(here[0]) or self._doubt_about(task, here) is not None:
            return True
        high_watermark: int = self._consumer.get_watermark_offsets(self._partition(here), cached=True)[1]
        return task.merge.position(here[0]) == high_watermark

    def decided_to(self, tasks: Tasks) -> dict[tuple[str, int], int]:
        """Return, by (topic, partition), the offset before which everything is decided and committed.

        A caught-up input uses its EOF offset, so that trailing markers and aborted records do not count as lag.
        """
        offsets: dict[tuple[str, int], int] = {}
        for task in tasks.values():
            for number, offset in enumerate(task.committed_offsets):
                if not task.has_uncommitted and not task.merge.buffered(number)[0]:
                    offset = max(offset, self._ends.get((number, task.number), 0))
                offsets[self._topics[number], task.number] = offset
        return offsets

    def undecided(self, task: PartitionTask) -> int:
        """Estimate the partition's undecided records from the cached high watermarks."""
        undecided = 0
        for number in range(len(self._topics)):
            high_watermark: int = self._consumer.get_watermark_offsets(
                self._partition((number, task.number)), cached=True
            )[1]
            undecided += task.merge.buffered(number)[0] + max(0, high_watermark - self._known(task, number))
        return undecided

    # ---- back-pressure --------------------------------------------------------------------------------------------

    def balance(self, tasks: Tasks) -> None:
        """Pause inputs that exceed their share of the buffer limit, and resume them below a quarter of it."""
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

    # ---- assignment changes ------------------------------------------------------------------------------------------

    def arrived(self, partitions: Iterable[int] = ()) -> None:
        """Reset all state and wait for fresh EOF events, because the consumer's cached high watermarks may be stale."""
        self._paused.clear()
        self._stopped.clear()
        self._hearing = Hearing()
        self._forget_ends()
        for partition in partitions:
            for number in range(len(self._topics)):
                self._untold_since_s[number, partition] = self._fetched_at_s

    def rewound(self, number: int) -> None:
        """Reset a partition's state after the worker has cleared its merge and rewound it to the last commit."""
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
        self._consumer.pause([TopicPartition(topic, number) for topic in self._topics])
        self._stopped.add(number)

    def _partition(self, here: Here) -> TopicPartition:
        return TopicPartition(self._topics[here[0]], here[1])
