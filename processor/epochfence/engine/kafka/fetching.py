"""Feeds fetched records into each partition's merge, and tells it when an input topic has no more records.

The merge (engine/merge.py) orders four input topics by timestamp. If it has a Timeout but no result buffered, it must
know whether an earlier result is still on its way. So it waits for an empty input until that input has an *end mark*.
The worker's loop maintains these marks:

1. `fetch` buffers records, and sets the mark on an end-of-partition (EOF) event. If the process stalled since the last
   fetch, any input may have new records, so it clears the marks and requests fresh EOF events.
2. `check_ends` clears a mark if the high watermark shows later records. These are *hidden*: they may be about
   to arrive, or stuck behind another producer's open transaction. That must not halt the whole partition, so:

       after 0.1 s   the *reply* inputs (results and compensations) get their mark back, if the consumer has no backlog
       after 1 s     any input gets it back
       after 60 s    `_track_hidden_records` raises, unless an open transaction or an outage explains the delay

   Only Timeouts, which must not overtake a hidden reply, then wait longer (engine/timeout_gate.py).
3. `apply_backpressure` pauses the inputs whose buffers are full.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from epochfence.engine.kafka.consumer_errors import PartitionFaultError, classify_fetch_error, is_end_of_partition
from epochfence.engine.task import PartitionTask
from epochfence.engine.timeout_gate import REPLY_INPUTS, TIMEOUTS_INDEX, InputEnd
from epochfence.errors import ClusterError
from epochfence.log.kafka.errors import is_transient_error
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.reconnect import StallDetector
from epochfence.logger import Logger

log = Logger()

_HIDDEN_RECORDS_WAIT_S: Final = 1.0
_HIDDEN_REPLY_WAIT_S: Final = 0.1
_RECORDS_OVERDUE_S: Final = 60.0
PROCESS_STALL_S: Final = 1.0
"""A gap this long between two fetches invalidates all ends. It is far above any poll timeout."""
_BATCH_SIZE: Final = 4_000
_SLICE_SIZE: Final = 250
"""A batch is consumed in slices that fit in the CPU cache."""
_BUFFERED_MAX_RECORDS: Final = 400_000
_BUFFERED_MAX_BYTES: Final = 256 << 20
"""The limit for all merges of the process together."""
_REQUEST_TIMEOUT_S: Final = 5.0
_EOF_WAIT_S: Final = 10.0
_LONG_AGO_S: Final = -_EOF_WAIT_S
_PROBE_TIMEOUT_S: Final = 10.0

Tasks = Mapping[int, PartitionTask]
InputKey = tuple[int, int]
"""(index in INPUT_TOPICS, partition)."""


@dataclass(slots=True)
class _ClearedMark:
    position: int
    since_s: float


class HiddenInput(NamedTuple):
    """For monitoring: no record from `offset` on has arrived since `since_s`, in monotonic seconds."""

    topic: str
    partition: int
    offset: int
    since_s: float


def probe_readable(config: Mapping[str, Any], topic_partition: TopicPartition) -> bool:
    """Whether a new consumer can read from this offset. Also True during an outage, so that the caller retries."""
    consumer = open_client(Consumer, dict(config))
    had_transient_error = False
    try:
        if not _is_leader_reachable(consumer, topic_partition):
            return True
        deadline = time.monotonic() + _PROBE_TIMEOUT_S
        consumer.assign([topic_partition])
        while time.monotonic() < deadline:
            message = consumer.poll(0.2)
            if message is None:
                continue
            error = message.error()
            if error is None or is_end_of_partition(message):
                return True
            if not is_transient_error(error, topic_partition.partition):
                return False
            had_transient_error = True
        return had_transient_error or not _is_leader_reachable(consumer, topic_partition)
    finally:
        consumer.close()


def _is_leader_reachable(consumer: Consumer, topic_partition: TopicPartition) -> bool:
    """Query the leader directly, because a consumer that reaches no broker gets no error event."""
    try:
        consumer.get_watermark_offsets(topic_partition, _REQUEST_TIMEOUT_S, cached=False)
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
        self._index_by_topic = {topic: input_index for input_index, topic in enumerate(input_topics)}
        self._connection_watch = StallDetector()
        self._paused: set[InputKey] = set()  # for backpressure
        self._faulted_partitions: set[int] = set()

        # Where each input ends. A fresh EOF event is requested after a process stall or an assignment.
        self._eof_offsets: dict[InputKey, int] = {}
        self._high_watermarks: dict[InputKey, int] = {}
        self._eof_requested_at_s: dict[InputKey, float] = {}

        # Inputs with hidden records.
        self._cleared_marks: dict[InputKey, _ClearedMark] = {}  # for the 0.1 s and 1 s waits
        self._hidden_since_s: dict[InputKey, float] = {}  # for the 60 s wait, also for an input that had no mark
        self._last_reported: dict[InputKey, HiddenInput] = {}  # by `find_hidden_inputs`

        self._no_backlog_at_s = 0.0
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
            self._no_backlog_at_s = now_s
        if now_s - previous_s > PROCESS_STALL_S:
            self._request_fresh_eofs(tasks)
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
        if not self._connection_watch.is_due:
            return
        inputs = [(input_index, task) for task in tasks.values() for input_index in range(len(self._topics))]
        positions = {
            (self._topics[input_index], task.partition_id): self._get_fetched_offset(task, input_index)
            for input_index, task in inputs
            if (input_index, task.partition_id) not in self._paused
            and task.partition_id not in self._faulted_partitions
        }
        reason = self._connection_watch.detect_stall(self._consumer, positions, self._reader_config)
        if reason is not None:
            raise ClusterError(f"the consumer has lost the cluster: {reason}. Restart the processor to reconnect")

    def _get_fetched_offset(self, task: PartitionTask, input_index: int) -> int:
        return max(task.merge.get_position(input_index), self._eof_offsets.get((input_index, task.partition_id), 0))

    def _route_messages(self, tasks: Tasks, messages: list[Message]) -> None:
        rewound: set[InputKey] = set()
        """Inputs rewound after an error. Their later messages in this batch follow a gap and are dropped."""
        for message in messages:
            partition = message.partition() or 0
            task = tasks.get(partition)
            if message.error() is not None:
                if not is_end_of_partition(message):
                    rewound |= self._handle_error(task, message)
                elif task is not None:
                    input_index = self._index_by_topic[message.topic() or ""]
                    if (input_index, partition) in rewound:
                        # This EOF predates the seek.
                        continue
                    self._eof_offsets[input_index, partition] = message.offset() or 0
                    self._eof_requested_at_s.pop((input_index, partition), None)
                    self._hidden_since_s.pop((input_index, partition), None)
                    task.merge.mark_end(input_index)
            elif task is not None:
                input_index = self._index_by_topic[message.topic() or ""]
                if not rewound or (input_index, partition) not in rewound:
                    timestamp_ms = message.timestamp()[1]
                    task.merge.offer(input_index, timestamp_ms, message.offset() or 0, message.key(), message.value())

    def _handle_error(self, task: PartitionTask | None, message: Message) -> set[InputKey]:
        """Handle an error event: ignore it, raise, or seek back to retry. Return the rewound input, if any."""
        fault = classify_fetch_error(message, self._group)  # None if the error can be ignored
        if fault is None or (task is None and isinstance(fault, PartitionFaultError)):
            return set()
        if task is None or not isinstance(fault, PartitionFaultError):
            raise fault
        # The batch seems damaged. If a new consumer can read it, the broker's copy is intact.
        input_index = self._index_by_topic[message.topic() or ""]
        input_key = input_index, task.partition_id
        position = self._to_topic_partition(input_key)
        position.offset = task.merge.get_position(input_index)
        if not probe_readable(self._reader_config, position):
            raise fault
        log.warning("fetching a batch again that was damaged on its way", why=str(fault))
        self._consumer.seek(position)
        task.merge.clear_end(input_index)
        return {input_key}

    # ---- end-of-input tracking ---------------------------------------------------------------------------------------

    def check_ends(self, task: PartitionTask) -> dict[int, InputEnd]:
        """Update a partition's end marks from the cached high watermarks.

        If Timeouts are buffered, return the marked ends of the reply inputs, for TimeoutGate.
        Raises PartitionFaultError if records never arrive, as with a corrupt batch, which must not be skipped.
        """
        now_s = time.monotonic()
        has_timeouts = bool(task.merge.get_records(TIMEOUTS_INDEX))
        ends: dict[int, InputEnd] = {}
        for input_index in range(len(self._topics)):
            input_key = (input_index, task.partition_id)
            if task.merge.get_records(input_index):
                self._hidden_since_s.pop(input_key, None)
                if not task.merge.is_end_marked(input_index):
                    continue  # it is working through a backlog, so there is no mark to check
            is_awaiting_eof = now_s - self._eof_requested_at_s.get(input_key, _LONG_AGO_S) < _EOF_WAIT_S
            if is_awaiting_eof:
                continue  # the cached high watermark still predates the stall or the assignment
            high_watermark = self._update_high_watermark(input_key)
            fetched_to = self._get_fetched_offset(task, input_index)
            if high_watermark > fetched_to:
                self._track_hidden_records(input_key, fetched_to, now_s)
                self._clear_or_restore_mark(task, input_key, now_s)
            else:
                self._hidden_since_s.pop(input_key, None)
                self._cleared_marks.pop(input_key, None)
                if task.merge.get_position(input_index) == high_watermark:
                    task.merge.mark_end(input_index)  # the last record has arrived, so do not wait for the EOF event
            if has_timeouts and input_index in REPLY_INPUTS and task.merge.is_end_marked(input_index):
                ends[input_index] = InputEnd(fetched_to, high_watermark)
        return ends

    def _get_cached_high_watermark(self, input_key: InputKey) -> int:
        return self._consumer.get_watermark_offsets(self._to_topic_partition(input_key), cached=True)[1]

    def _update_high_watermark(self, input_key: InputKey) -> int:
        """Return the highest value seen, because a failed fetch reports -1 and a new leader may report an old one."""
        reported = self._get_cached_high_watermark(input_key)
        highest = self._high_watermarks[input_key] = max(reported, self._high_watermarks.get(input_key, -1))
        return highest

    def _clear_or_restore_mark(self, task: PartitionTask, input_key: InputKey, now_s: float) -> None:
        """Clear the mark when hidden records are first seen, and restore it once the wait for them is over.

        The `_ClearedMark` then stays until a record arrives. Otherwise the next check would start the same wait again.
        """
        input_index = input_key[0]
        cleared = self._get_cleared_mark(task, input_key)
        if cleared is not None:
            # The short wait counts only up to the last fetch that emptied the consumer's queue. Since then, the records
            # may just be queued behind others.
            waited_s = self._no_backlog_at_s - cleared.since_s
            is_reply_wait_over = input_index in REPLY_INPUTS and waited_s > _HIDDEN_REPLY_WAIT_S
            if is_reply_wait_over or now_s - cleared.since_s > _HIDDEN_RECORDS_WAIT_S:
                task.merge.mark_end(input_index)
        elif task.merge.is_end_marked(input_index):
            self._cleared_marks[input_key] = _ClearedMark(task.merge.get_position(input_index), now_s)
            task.merge.clear_end(input_index)

    def _get_cleared_mark(self, task: PartitionTask, input_key: InputKey) -> _ClearedMark | None:
        """Return where and when `check_ends` cleared the input's mark, unless a record has arrived since."""
        cleared = self._cleared_marks.get(input_key)
        input_index = input_key[0]
        return cleared if cleared is not None and cleared.position == task.merge.get_position(input_index) else None

    def find_hidden_inputs(self, tasks: Tasks) -> list[HiddenInput]:
        """Return the inputs with hidden records. `since_s` is when this method first reported that offset."""
        hidden: dict[InputKey, HiddenInput] = {}
        for input_key in self._cleared_marks:
            input_index, partition = input_key
            task = tasks[partition]
            if self._get_cleared_mark(task, input_key) is None:
                continue
            offset = self._get_fetched_offset(task, input_index)
            current = HiddenInput(self._topics[input_index], task.partition_id, offset, time.monotonic())
            previous = self._last_reported.get(input_key, current)
            hidden[input_key] = previous if previous.offset == current.offset else current
        self._last_reported = hidden
        return list(hidden.values())

    def _track_hidden_records(self, input_key: InputKey, fetched_to: int, now_s: float) -> None:
        """Time how long the input's records stay hidden, and look for the cause every `_RECORDS_OVERDUE_S`.

        Raise ClusterError if a new consumer can read them, or PartitionFaultError if they are committed but unreadable.
        """
        since_s = self._hidden_since_s.setdefault(input_key, now_s)
        if now_s - since_s <= _RECORDS_OVERDUE_S:
            return
        position = self._to_topic_partition(input_key)
        topic, partition = position.topic, position.partition
        self._hidden_since_s.pop(input_key)
        try:
            # A read_committed consumer gets the last stable offset. Later records are in an open transaction and cannot
            # arrive yet. If the cluster does not answer, keep waiting.
            stable_offset = self._consumer.get_watermark_offsets(position, _REQUEST_TIMEOUT_S, cached=False)[1]
        except KafkaException as error:
            log.warning("waiting for the cluster", topic=topic, partition=partition, why=error.args[0].str())
            return
        if stable_offset <= fetched_to:
            return
        position.offset = fetched_to
        if probe_readable(self._reader_config, position):
            raise ClusterError(f"{topic}[{partition}] is not fetched any more. Restart the processor")
        raise PartitionFaultError(
            partition,
            f"{topic}[{partition}]: there are records up to offset {stable_offset}, but none from offset {fetched_to} "
            f"on could be read for {_RECORDS_OVERDUE_S:.0f} s: a batch there may be damaged. Nothing was skipped",
        )

    def _request_fresh_eofs(self, tasks: Tasks) -> None:
        """Seek each fully fetched input to its current position, which makes librdkafka report EOF again."""
        self._hidden_since_s.clear()
        self._connection_watch.on_process_suspended()
        log.info("the process stood still: asking for the ends of all inputs again")
        for task in tasks.values():
            for input_index in range(len(self._topics)):
                input_key = (input_index, task.partition_id)
                if not self._seems_fully_fetched(task, input_key):
                    continue
                position = self._to_topic_partition(input_key)
                position.offset = max(task.merge.get_position(input_index), self._eof_offsets.pop(input_key, 0))
                try:
                    self._consumer.seek(position)
                except KafkaException as error:
                    reason = error.args[0].str()
                    log.warning("an end could not be asked for again", partition=task.partition_id, why=reason)
                    continue
                task.merge.clear_end(input_index)
                self._eof_requested_at_s[input_key] = self._fetched_at_s
        self._cleared_marks.clear()

    def _seems_fully_fetched(self, task: PartitionTask, input_key: InputKey) -> bool:
        """Whether the input has an end mark, or will get one without another fetch.

        Any other input has a backlog or was not fetched yet, and a seek would only discard its prefetched records.
        """
        input_index = input_key[0]
        if task.merge.is_end_marked(input_index) or self._get_cleared_mark(task, input_key) is not None:
            return True
        high_watermark = self._get_cached_high_watermark(input_key)
        return task.merge.get_position(input_index) == high_watermark

    def get_decided_offsets(self, tasks: Tasks) -> dict[tuple[str, int], int]:
        """Return, by (topic, partition), the offset before which everything is decided and committed.

        A caught-up input uses its EOF offset, so that trailing markers and aborted records do not count as lag.
        """
        offsets: dict[tuple[str, int], int] = {}
        for task in tasks.values():
            for input_index, offset in enumerate(task.committed_offsets):
                if not task.has_uncommitted and not task.merge.get_records(input_index):
                    offset = max(offset, self._eof_offsets.get((input_index, task.partition_id), 0))
                offsets[self._topics[input_index], task.partition_id] = offset
        return offsets

    def estimate_backlog(self, task: PartitionTask) -> int:
        undecided = 0
        for input_index in range(len(self._topics)):
            high_watermark = self._get_cached_high_watermark((input_index, task.partition_id))
            unfetched = max(0, high_watermark - self._get_fetched_offset(task, input_index))
            undecided += len(task.merge.get_records(input_index)) + unfetched
        return undecided

    # ---- back-pressure --------------------------------------------------------------------------------------------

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
                        self._connection_watch.on_pause((self._topics[input_index], task.partition_id))
                elif records < max_records // 4 and size < max_bytes // 4:
                    self._consumer.resume([self._to_topic_partition(input_key)])
                    self._paused.discard(input_key)

    # ---- assignment changes ------------------------------------------------------------------------------------------

    def on_assignment(self, partitions: Iterable[int] = ()) -> None:
        """Reset all state and wait for fresh EOF events, because the consumer's cached high watermarks may be stale."""
        self._paused.clear()
        self._faulted_partitions.clear()
        self._connection_watch = StallDetector()
        self._reset_ends()
        for partition in partitions:
            for input_index in range(len(self._topics)):
                self._eof_requested_at_s[input_index, partition] = self._fetched_at_s

    def on_rewind(self, partition: int) -> None:
        """Reset a partition's state after the worker has cleared its merge and rewound it to the last commit."""
        self._connection_watch = StallDetector()
        paused = [input_key for input_key in self._paused if input_key[1] == partition]
        if paused:
            self._consumer.resume([self._to_topic_partition(input_key) for input_key in paused])
            self._paused.difference_update(paused)
        for state_by_input in (self._eof_offsets, self._cleared_marks, self._eof_requested_at_s, self._hidden_since_s):
            for input_key in [input_key for input_key in state_by_input if input_key[1] == partition]:
                del state_by_input[input_key]

    def _reset_ends(self) -> None:
        self._eof_offsets.clear()
        self._high_watermarks.clear()
        self._cleared_marks.clear()
        self._eof_requested_at_s.clear()
        self._hidden_since_s.clear()
        self._fetched_at_s = time.monotonic()

    def stop_partition(self, partition: int) -> None:
        self._consumer.pause([TopicPartition(topic, partition) for topic in self._topics])
        self._faulted_partitions.add(partition)

    def _to_topic_partition(self, input_key: InputKey) -> TopicPartition:
        return TopicPartition(self._topics[input_key[0]], input_key[1])
