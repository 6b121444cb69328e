"""Tells each partition's merge when an input topic has no more records to wait for.

`task.merge` emits the records of four input topics in timestamp order. An empty input might still deliver an earlier
record, so it blocks the merge until `mark_end` is called. `clear_end`, or a new record, removes that mark.

An end-of-partition (EOF) event sets the mark. The high watermark may then reveal *hidden* records: written, but not
fetched. They may be about to arrive, or stuck behind another producer's open transaction, which must not block the
merge for long. So they get one *grace period*. For example:

    EOF at offset 10                            mark set
    the high watermark rises to 13              mark cleared: the grace period for offset 10 starts
    nothing arrives within the grace period     mark set again, and it stays set until a record arrives
    nothing arrives for 60 s                    error, unless an open transaction or an outage explains it

Each input has three offsets. The merge's *position* follows the last record received. The *fetched offset* also skips
any transaction markers up to EOF. The *high watermark* is the end of the broker's log. All times are monotonic.
"""

import time
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from confluent_kafka import Consumer, KafkaException, TopicPartition

from epochfence.engine.kafka import read_probe
from epochfence.engine.task import PartitionTask
from epochfence.engine.timeout_gate import REPLY_INPUTS, TIMEOUTS_INDEX, InputEnd
from epochfence.logger import Logger

log = Logger()

_GRACE_S: Final = 1.0
_REPLY_GRACE_S: Final = 0.1
"""For REPLY_INPUTS, the results of tools and undos. Short, as timeouts wait for hidden replies in any case."""
_RECORDS_OVERDUE_S: Final = 60.0
_EOF_WAIT_S: Final = 10.0

Tasks = Mapping[int, PartitionTask]
"""By partition."""
InputKey = tuple[int, int]
"""(index of the input topic, partition)."""


class _InputState:
    def __init__(self, high_watermark: int = -1) -> None:
        self.high_watermark = high_watermark
        self.eof_offset = 0
        self.eof_requested_at_s: float | None = None
        self.hidden_since_s: float | None = None
        """Since when the input has had hidden records and an empty buffer."""

    def is_awaiting_eof(self, now_s: float) -> bool:
        return self.eof_requested_at_s is not None and now_s - self.eof_requested_at_s < _EOF_WAIT_S


class _GracePeriod(NamedTuple):
    awaited_offset: int
    started_at_s: float


class HiddenInput(NamedTuple):
    """For monitoring: the records from `offset` on are hidden, and were first reported at `since_s`."""

    topic: str
    partition: int
    offset: int
    since_s: float


class EndTracker:
    def __init__(self, consumer: Consumer, input_topics: tuple[str, ...], probe_config: Mapping[str, Any]) -> None:
        self._consumer = consumer
        self._topics = input_topics
        self._probe_config = probe_config
        self._states: dict[InputKey, _InputState] = {}
        self._latest_grace: dict[InputKey, _GracePeriod] = {}
        self._last_reported: dict[InputKey, HiddenInput] = {}
        self.queue_drained_at_s = 0.0
        """Set by the caller whenever a poll empties the consumer's local queue."""

    def on_eof(self, task: PartitionTask, input_index: int, offset: int) -> None:
        state = self._get_state(input_index, task.partition_id)
        state.eof_offset = offset
        state.eof_requested_at_s = None
        state.hidden_since_s = None
        task.merge.mark_end(input_index)

    def update_marks(self, task: PartitionTask) -> dict[int, InputEnd]:
        """Set or clear a partition's end marks according to the consumer's cached high watermarks.

        Return where the marked REPLY_INPUTS end, by input index, if timeout events are buffered. The caller uses this
        to keep those from overtaking a hidden reply.
        """
        now_s = time.monotonic()
        has_timeouts = bool(task.merge.get_records(TIMEOUTS_INDEX))
        reply_ends: dict[int, InputEnd] = {}
        for input_index in range(len(self._topics)):
            state = self._get_state(input_index, task.partition_id)
            if task.merge.get_records(input_index):
                state.hidden_since_s = None
                if not task.merge.is_end_marked(input_index):
                    continue  # it is working through a backlog, so there is no mark to check
            if state.is_awaiting_eof(now_s):
                continue  # the cached high watermark is stale until then
            # Keep the maximum, because a failed fetch reports -1 and a new leader may report an old value.
            state.high_watermark = max(state.high_watermark, self.get_cached_high_watermark(task, input_index))
            fetched_offset = self.get_fetched_offset(task, input_index)
            has_hidden_records = state.high_watermark > fetched_offset
            if has_hidden_records:
                self._raise_if_hidden_too_long(input_index, task.partition_id, fetched_offset, now_s)
                self._apply_grace_period(task, input_index, now_s)
            else:
                state.hidden_since_s = None
                self._latest_grace.pop((input_index, task.partition_id), None)
                if task.merge.get_position(input_index) == state.high_watermark:
                    task.merge.mark_end(input_index)  # the last record has arrived, so do not wait for the EOF event
            if has_timeouts and input_index in REPLY_INPUTS and task.merge.is_end_marked(input_index):
                reply_ends[input_index] = InputEnd(fetched_offset, state.high_watermark)
        return reply_ends

    def _raise_if_hidden_too_long(self, input_index: int, partition: int, offset: int, now_s: float) -> None:
        state = self._get_state(input_index, partition)
        if state.hidden_since_s is None:
            state.hidden_since_s = now_s
        if now_s - state.hidden_since_s > _RECORDS_OVERDUE_S:
            state.hidden_since_s = None  # restart the timer, in case the delay has a harmless cause
            topic = self._topics[input_index]
            read_probe.raise_if_stuck(self._consumer, self._probe_config, topic, partition, offset, _RECORDS_OVERDUE_S)

    def _apply_grace_period(self, task: PartitionTask, input_index: int, now_s: float) -> None:
        input_key = (input_index, task.partition_id)
        if self._was_next_record_granted_grace(task, input_index):
            if self._is_grace_over(input_index, self._latest_grace[input_key], now_s):
                task.merge.mark_end(input_index)
        elif task.merge.is_end_marked(input_index):
            self._latest_grace[input_key] = _GracePeriod(task.merge.get_position(input_index), now_s)
            task.merge.clear_end(input_index)

    def _was_next_record_granted_grace(self, task: PartitionTask, input_index: int) -> bool:
        """Whether a grace period, running or over, was started for the offset that the merge expects next."""
        grace = self._latest_grace.get((input_index, task.partition_id))
        return grace is not None and grace.awaited_offset == task.merge.get_position(input_index)

    def _is_grace_over(self, input_index: int, grace: _GracePeriod, now_s: float) -> bool:
        # The reply may already be in the consumer's local queue. It is only known to be missing when that was empty.
        if input_index in REPLY_INPUTS and self.queue_drained_at_s - grace.started_at_s > _REPLY_GRACE_S:
            return True
        return now_s - grace.started_at_s > _GRACE_S

    def request_fresh_eofs(self, tasks: Tasks, now_s: float) -> None:
        """Clear the marks after the process was frozen, since any input may have new records by now."""
        for state in self._states.values():
            state.hidden_since_s = None
        for task in tasks.values():
            for input_index in range(len(self._topics)):
                if self._has_reached_end(task, input_index):  # otherwise a seek would only discard prefetched records
                    self._request_eof(task, input_index, now_s)
        self._latest_grace.clear()

    def _has_reached_end(self, task: PartitionTask, input_index: int) -> bool:
        """Whether the input has an end mark, or will get one without another fetch."""
        return (
            task.merge.is_end_marked(input_index)
            or self._was_next_record_granted_grace(task, input_index)
            or self.get_cached_high_watermark(task, input_index) == task.merge.get_position(input_index)
        )

    def _request_eof(self, task: PartitionTask, input_index: int, now_s: float) -> None:
        """Seek to the current position, which makes librdkafka report EOF again."""
        offset = self.get_fetched_offset(task, input_index)
        state = self._get_state(input_index, task.partition_id)
        state.eof_offset = 0
        try:
            self._consumer.seek(TopicPartition(self._topics[input_index], task.partition_id, offset))
        except KafkaException as error:
            log.warning("an end could not be asked for again", partition=task.partition_id, why=error.args[0].str())
            return
        task.merge.clear_end(input_index)
        state.eof_requested_at_s = now_s

    def on_assignment(self, partitions: Iterable[int], now_s: float) -> None:
        """Start over and wait for EOF events, because the consumer's cached high watermarks may be stale."""
        self._states.clear()
        self._latest_grace.clear()
        for partition in partitions:
            for input_index in range(len(self._topics)):
                self._get_state(input_index, partition).eof_requested_at_s = now_s

    def on_rewind(self, partition: int) -> None:
        """Reset everything but the high watermarks, which do not depend on the consumer's position."""
        for input_index in range(len(self._topics)):
            self._states[input_index, partition] = _InputState(self._get_state(input_index, partition).high_watermark)
            self._latest_grace.pop((input_index, partition), None)

    def find_hidden_inputs(self, tasks: Tasks) -> list[HiddenInput]:
        hidden: dict[InputKey, HiddenInput] = {}
        for input_key in self._latest_grace:
            input_index, partition = input_key
            task = tasks[partition]
            if not self._was_next_record_granted_grace(task, input_index):
                continue  # the awaited record has arrived
            offset = self.get_fetched_offset(task, input_index)
            current = HiddenInput(self._topics[input_index], partition, offset, time.monotonic())
            previous = self._last_reported.get(input_key, current)
            hidden[input_key] = previous if previous.offset == current.offset else current
        self._last_reported = hidden
        return list(hidden.values())

    def get_fetched_offset(self, task: PartitionTask, input_index: int) -> int:
        return max(task.merge.get_position(input_index), self.get_eof_offset(task, input_index))

    def get_eof_offset(self, task: PartitionTask, input_index: int) -> int:
        return self._get_state(input_index, task.partition_id).eof_offset

    def get_cached_high_watermark(self, task: PartitionTask, input_index: int) -> int:
        topic_partition = TopicPartition(self._topics[input_index], task.partition_id)
        return self._consumer.get_watermark_offsets(topic_partition, cached=True)[1]

    def _get_state(self, input_index: int, partition: int) -> _InputState:
        state = self._states.get((input_index, partition))
        if state is None:
            state = self._states[input_index, partition] = _InputState()
        return state
