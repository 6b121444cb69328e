"""Polls a worker's consumer, and buffers the records in each partition's merge.

A `PartitionTask` processes one partition number of the four input topics. Its `merge` has a buffer for each of these
*inputs*, and emits their records in timestamp order. The merge waits for an empty input until that is marked as being
at its end, so end-of-partition (EOF) events matter too. They go to `EndTracker`, which maintains the marks.

A record is never skipped: a fetch error either rewinds the input, or is raised for the worker to halt the partition.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition

from epochfence.engine.kafka import read_probe
from epochfence.engine.kafka.consumer_errors import PartitionFaultError, classify_fetch_error, is_end_of_partition
from epochfence.engine.kafka.end_tracker import EndTracker, InputKey, Tasks
from epochfence.engine.merge import Merge
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, LogError
from epochfence.log.kafka.large_batches import LargeBatchReader
from epochfence.log.kafka.reconnect import StallDetector
from epochfence.logger import Logger
from epochfence.wire.codec import STAND_IN_VALUE, is_too_large_to_keep

log = Logger()

PROCESS_FREEZE_S: Final = 1.0
"""A longer gap between two fetches means that the process was frozen or blocked. It is far above any poll timeout."""
_BATCH_SIZE: Final = 4_000
_SLICE_SIZE: Final = 250
"""A batch is consumed in slices that fit in the CPU cache."""
_BUFFERED_MAX_RECORDS: Final = 400_000
_BUFFERED_MAX_BYTES: Final = 256 << 20
"""Both limits are for all merges of the process together."""

# Compiled code would look these methods up again for each message.
_get_error: Final[Any] = Message.error
_get_topic: Final[Any] = Message.topic
_get_partition: Final[Any] = Message.partition
_get_offset: Final[Any] = Message.offset
_get_timestamp: Final[Any] = Message.timestamp
_get_key: Final[Any] = Message.key
_get_value: Final[Any] = Message.value


class Fetcher:
    """Fills the merges of a worker's partitions.

    `input_topics` are those of tool calls, timeouts, results and compensations, in that order. `reader_config`
    configures the temporary consumers that double-check a seemingly unreadable record.
    """

    def __init__(
        self, consumer: Consumer, input_topics: tuple[str, ...], reader_config: Mapping[str, Any], group: str = ""
    ) -> None:
        self._consumer = consumer
        self._reader_config = reader_config
        self._group = group
        self._topics = input_topics
        self._index_by_topic = {topic: input_index for input_index, topic in enumerate(input_topics)}
        self._large_batches = LargeBatchReader(reader_config)
        self._stall_detector = StallDetector()
        self._paused: set[InputKey] = set()  # for backpressure
        self._halted_partitions: set[int] = set()
        self.ends = EndTracker(consumer, input_topics, reader_config)
        self._fetched_at_s = time.monotonic()

    def fetch(self, tasks: Tasks, timeout_s: float, check_rebalance: Callable[[], bool], may_block: bool = True) -> int:
        """Poll a batch into the merges, waiting up to `timeout_s` for the first message. Return the message count.

        `check_rebalance` is called after each poll. If it returns True, the messages belong to the old assignment and
        are dropped. `may_block` allows the periodic connection check, which takes seconds if a broker is down. Raises
        EpochfenceError for a non-transient error.
        """
        fetched = self._poll_batch(tasks, timeout_s, check_rebalance, may_block)
        now_s, previous_s = time.monotonic(), self._fetched_at_s
        self._fetched_at_s = now_s
        if fetched < _BATCH_SIZE:
            self.ends.queue_drained_at_s = now_s
        if now_s - previous_s > PROCESS_FREEZE_S:
            self._stall_detector.on_process_suspended()
            log.info("the process stood still: asking for the ends of all inputs again")
            self.ends.request_fresh_eofs(tasks, now_s)
        return fetched

    def _poll_batch(self, tasks: Tasks, timeout_s: float, check_rebalance: Callable[[], bool], may_block: bool) -> int:
        message = self._consumer.poll(timeout_s)
        if check_rebalance():
            return 0
        if message is None:
            if may_block:
                self._check_connection(tasks)
            return 0
        self._route_messages(tasks, [message])
        fetched = 1
        while fetched < _BATCH_SIZE:
            messages = self._consumer.consume(_SLICE_SIZE, 0)
            if check_rebalance():
                return 0
            self._route_messages(tasks, messages)
            fetched += len(messages)
            if len(messages) < _SLICE_SIZE:
                break
        return fetched

    def _check_connection(self, tasks: Tasks) -> None:
        """Raise ClusterError if this consumer is cut off from a cluster that a new consumer can reach."""
        if not self._stall_detector.is_due:
            return
        inputs = [(input_index, task) for task in tasks.values() for input_index in range(len(self._topics))]
        positions = {
            (self._topics[input_index], task.partition_id): self.ends.get_fetched_offset(task, input_index)
            for input_index, task in inputs
            if (input_index, task.partition_id) not in self._paused and task.partition_id not in self._halted_partitions
        }
        reason = self._stall_detector.detect_stall(self._consumer, positions, self._reader_config)
        if reason is not None:
            raise ClusterError(f"the consumer has lost the cluster: {reason}. The worker restarts to reconnect")

    def _route_messages(self, tasks: Tasks, messages: list[Message]) -> None:
        rewound: set[InputKey] = set()
        """Inputs rewound after an error. Their later records and EOFs in this batch follow a gap and are dropped."""
        start = 0
        while start < len(messages):
            message = messages[start]
            if _get_error(message) is not None:
                rewound |= self._handle_event(tasks, message, rewound)
                start += 1
                continue
            end = _find_run_end(messages, start)
            input_index, partition = self._index_by_topic[_get_topic(message)], _get_partition(message)
            if partition in tasks and (input_index, partition) not in rewound:
                _offer_records(tasks[partition].merge, input_index, messages[start:end])
            start = end

    def _handle_event(self, tasks: Tasks, message: Message, rewound: set[InputKey]) -> set[InputKey]:
        """Handle an EOF or an error. Return the rewound input, if any."""
        task = tasks.get(message.partition() or 0)
        if not is_end_of_partition(message):
            return self._handle_error(task, message, rewound)
        if task is not None:
            input_index = self._index_by_topic[message.topic() or ""]
            if (input_index, task.partition_id) not in rewound:
                self.ends.on_eof(task, input_index, message.offset() or 0)
        return set()

    def _offer_large_batch(self, task: PartitionTask, input_index: int, batch_offset: int) -> None:
        topic, partition = self._topics[input_index], task.partition_id
        try:
            batch = self._large_batches.read(topic, partition, batch_offset, task.merge.get_position(input_index))
        except ClusterError as error:
            log.warning("the cluster has a problem", why=str(error))
            return  # the consumer reports the batch again
        except LogError as error:
            raise PartitionFaultError(partition, str(error)) from None
        for record in batch.records:
            task.merge.offer(input_index, record.timestamp_ms, record.offset, record.key, record.value)
        self._consumer.seek(TopicPartition(topic, partition, batch.next_offset))

    def _handle_error(self, task: PartitionTask | None, message: Message, rewound: set[InputKey]) -> set[InputKey]:
        """Handle an error event: ignore it, raise, or seek back to retry. Return the rewound input, if any."""
        error = message.error()
        if task is not None and error is not None and error.code() == KafkaError._BAD_COMPRESSION:
            input_index = self._index_by_topic[message.topic() or ""]
            if (input_index, task.partition_id) not in rewound:
                self._offer_large_batch(task, input_index, message.offset() or 0)
            return {(input_index, task.partition_id)}
        fault = classify_fetch_error(message, self._group)
        if fault is None:
            return set()
        if not isinstance(fault, PartitionFaultError):
            raise fault
        if task is None:
            return set()
        # The batch seems damaged. If a new consumer can read it, the broker's copy is intact.
        input_index = self._index_by_topic[message.topic() or ""]
        input_key = input_index, task.partition_id
        position = self._to_topic_partition(input_key)
        position.offset = task.merge.get_position(input_index)
        if read_probe.is_unreadable(self._reader_config, position):
            raise fault
        log.warning("fetching a batch again that was damaged on its way", why=str(fault))
        self._consumer.seek(position)
        task.merge.clear_end(input_index)
        return {input_key}

    def get_decided_offsets(self, tasks: Tasks) -> dict[tuple[str, int], int]:
        """Return, by (topic, partition), the offset before which every record is processed and committed.

        A caught-up input uses its EOF offset, so that trailing commit markers and aborted records are not lag.
        """
        offsets: dict[tuple[str, int], int] = {}
        for task in tasks.values():
            for input_index, offset in enumerate(task.committed_offsets):
                if not task.has_uncommitted and not task.merge.get_records(input_index):
                    offset = max(offset, self.ends.get_eof_offset(task, input_index))
                offsets[self._topics[input_index], task.partition_id] = offset
        return offsets

    def estimate_backlog(self, task: PartitionTask) -> int:
        undecided = 0
        for input_index in range(len(self._topics)):
            high_watermark = self.ends.get_cached_high_watermark(task, input_index)
            unfetched = max(0, high_watermark - self.ends.get_fetched_offset(task, input_index))
            undecided += len(task.merge.get_records(input_index)) + unfetched
        return undecided

    def apply_backpressure(self, tasks: Tasks) -> None:
        """Pause inputs that exceed their share of the buffer limit, and resume them below a quarter of it."""
        input_count = max(1, len(tasks) * len(self._topics))
        max_records, max_bytes = _BUFFERED_MAX_RECORDS // input_count, _BUFFERED_MAX_BYTES // input_count
        for task in tasks.values():
            for input_index in range(len(self._topics)):
                records, size = task.merge.get_buffer_size(input_index)
                input_key = (input_index, task.partition_id)
                if input_key not in self._paused:
                    if records > max_records or size > max_bytes:
                        self._consumer.pause([self._to_topic_partition(input_key)])
                        self._paused.add(input_key)
                        self._stall_detector.on_pause((self._topics[input_index], task.partition_id))
                elif records < max_records // 4 and size < max_bytes // 4:
                    self._consumer.resume([self._to_topic_partition(input_key)])
                    self._paused.discard(input_key)

    def on_assignment(self, partitions: Iterable[int] = ()) -> None:
        self._paused.clear()
        self._halted_partitions.clear()
        self._stall_detector = StallDetector()
        self._fetched_at_s = time.monotonic()
        self.ends.on_assignment(partitions, self._fetched_at_s)

    def on_rewind(self, partition: int) -> None:
        """Reset a partition's state after the worker has cleared its merge and rewound it to the last commit."""
        self._stall_detector = StallDetector()
        paused = [input_key for input_key in self._paused if input_key[1] == partition]
        if paused:
            self._consumer.resume([self._to_topic_partition(input_key) for input_key in paused])
            self._paused.difference_update(paused)
        self.ends.on_rewind(partition)

    def stop_partition(self, partition: int) -> None:
        self._consumer.pause([TopicPartition(topic, partition) for topic in self._topics])
        self._halted_partitions.add(partition)

    def _to_topic_partition(self, input_key: InputKey) -> TopicPartition:
        return TopicPartition(self._topics[input_key[0]], input_key[1])


def _find_run_end(messages: list[Message], start: int) -> int:
    """Return where the records end that are of the same input as the one at `start`."""
    topic: str = _get_topic(messages[start])
    partition: int = _get_partition(messages[start])
    for index in range(start + 1, len(messages)):
        message = messages[index]
        if _get_error(message) is not None:
            return index
        next_topic: str = _get_topic(message)
        next_partition: int = _get_partition(message)
        if next_partition != partition or next_topic != topic:
            return index
    return len(messages)


def _offer_records(merge: Merge, input_index: int, messages: list[Message]) -> None:
    for message in messages:
        key: bytes | None = _get_key(message)
        value: bytes | None = _get_value(message)
        if is_too_large_to_keep(key, value):
            key, value = None, STAND_IN_VALUE
        timestamp: tuple[int, int] = _get_timestamp(message)
        merge.offer(input_index, timestamp[1], _get_offset(message), key, value)
