"""Runs the processor for one partition of a log that is stored in a SQLite file instead of Kafka.

`PartitionTask` turns each event, such as a tool's result, into a decision. On Kafka, a consumer feeds it and a producer
takes its output. `FilePartition` plays both parts, so that an event and its decision are stored in one commit. For each
batch of events, the file's owner (`Decider`) opens a SQLite transaction and calls:

1. `append_event` for each event. The task decides it, and hands its output back through `write_decision`.
2. `flush`, which inserts the buffered events and decisions.
3. `on_commit` or `abort`, once the transaction has ended, to keep or revert the state in memory.

Between batches, `poll_timeouts` asks the watchdog for Timeout events for overdue calls.

`now_ms` is the wall clock, and `steady_ms` the same without a recent forward jump. decider.py compares the clocks.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial

from epochfence.engine.file.table import FileTable, parse_input_ends
from epochfence.engine.rejection_log import RejectionLog
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.engine.watchdog import Watchdog, build_watchdog_timeout
from epochfence.errors import ClusterError
from epochfence.log.file.database import LogFile
from epochfence.log.file.history import FileHistory
from epochfence.log.file.messages import DecisionRecord
from epochfence.log.file.packs import Row
from epochfence.log.file.records import PACK_BYTES
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Timeout
from epochfence.wire.codec import OutputDecoder, SchemaLookup, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_DECIDE_BATCH_SIZE = 1_000
_WATCHDOG_BATCH_SIZE = 100


class FilePartition:
    """The constructor recovers the partition's state from the file. Not thread-safe.

    Methods that write need an open transaction on `log`. Raises LogError if the file is inconsistent. The watchdog
    times out calls that are `grace_ms` overdue; None disables it.
    """

    def __init__(
        self, partition_id: int, log: LogFile, parameters: Parameters, schema_lookup: SchemaLookup, grace_ms: int | None
    ) -> None:
        self.partition_id = partition_id
        self._log = log
        self._now_ms = 0
        self._rejections = RejectionLog(log.topic_metadata.partition_count)
        self._listener: Callable[[int, CommitResult], None] | None = None

        # Buffered for the open transaction. There is one list of events per input topic.
        self._event_rows: tuple[list[Row], ...] = tuple([] for _ in INPUT_TOPICS)
        self._decisions: list[DecisionRecord] = []

        decoders, output_decoder = build_event_decoders(schema_lookup), OutputDecoder(schema_lookup)
        self._parse_input_ends = partial(parse_input_ends, output_decoder)
        self._bytes_since_pack = PACK_BYTES  # due at once: the previous processor may have left rows to compress

        table = FileTable(partition_id, log, output_decoder, lambda: self._now_ms)
        # On Kafka, the consumer group's offsets reveal lost decisions. A file is lost or kept as a whole.
        group_offsets = (0,) * len(INPUT_TOPICS)
        history = FileHistory(partition_id, log)
        recovered = Recovery(
            partition_id, history, log.topic_metadata, parameters, decoders, output_decoder, group_offsets, store=table
        ).run()
        # Recovery has already repaired `table` in place, so the rows in `recovered.rewrite` need not be written.
        self._task = PartitionTask(partition_id, log.topic_metadata, parameters, decoders, recovered.state)
        self._decisions_end = log.end_offset("decisions", partition_id)
        self._watchdog: Watchdog | None = None
        if grace_ms is not None:
            self._watchdog = Watchdog(grace_ms, self._task.unfinished_records, time.monotonic())

    def catch_up(self, now_ms: int) -> None:
        """Decide any stored events without a decision. Only another program can have written such events."""
        for input_index, topic in enumerate(INPUT_TOPICS):
            start = self._task.merge.get_position(input_index)
            for offset, timestamp_ms, key, value in self._log.read_rows(topic, self.partition_id, start, 1 << 62):
                self._task.merge.offer(input_index, timestamp_ms, offset, key, value)
        self._decide(now_ms)

    def append_event(self, input_index: int, key: bytes, value: bytes, now_ms: int) -> int:
        """Append an event to `INPUT_TOPICS[input_index]`, decide it, and return its offset.

        The task's input buffer (`merge`) interleaves the topics by timestamp, and could reorder events of the same
        millisecond. Deciding each event at once preserves the order of arrival.
        """
        offset = self._task.merge.get_position(input_index)
        self._task.merge.offer(input_index, now_ms, offset, key, value)
        self._event_rows[input_index].append((offset, now_ms, key, value))
        self._decide(now_ms)
        return offset

    def _decide(self, now_ms: int) -> None:
        self._now_ms = now_ms
        # The merge waits for an empty topic, which might still deliver an older event, unless it is marked as read.
        for input_index in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(input_index)
        while self._task.merge.has_records():
            self._task.decide(_DECIDE_BATCH_SIZE, now_ms, self)
            if self._task.blocked_by is not None:  # the error that keeps the next event from being decided
                raise ClusterError(str(self._task.blocked_by))

    @property
    def stream_time_ms(self) -> int:
        return self._task.stream_time_ms

    def configure(self, parameters: Parameters) -> None:
        self._task.configure(parameters)

    def flush(self, steady_ms: int) -> Sequence[DecisionRecord]:
        """Write the buffered events, the changed call states and the decisions."""
        # Events go first: to save space, a call's state may point to the arguments in its stored event.
        for input_index, rows in enumerate(self._event_rows):
            if rows:
                self._log.append(INPUT_TOPICS[input_index], self.partition_id, rows)
        if self._task.has_uncommitted:
            # Sealing expires old calls, updates `epoch-table`, and emits the batch's last decision with a checkpoint.
            max_stream_time_ms = max(steady_ms, self._task.stream_time_ms)
            self._task.seal(max_stream_time_ms, self)
        # A row is a DecisionRecord without its first field, the partition.
        self._log.append("decisions", self.partition_id, [decision[1:] for decision in self._decisions])
        self._pack_if_due()
        return self._decisions

    def _pack_if_due(self) -> None:
        """Try to compress a batch of rows (a *pack*), each time that PACK_BYTES / 4 of decisions have been added."""
        self._bytes_since_pack += sum(len(decision.value) for decision in self._decisions)
        if self._decisions and 4 * self._bytes_since_pack >= PACK_BYTES:
            self._bytes_since_pack = 0
            if self._log.pack(self.partition_id, self._parse_input_ends):
                # An interrupted format migration leaves many rows uncompressed. A second pack helps to catch up.
                self._log.pack(self.partition_id, self._parse_input_ends)

    def on_commit(self) -> None:
        self._decisions_end += len(self._decisions)
        self._clear()
        result = self._task.on_commit()
        self._rejections.add(result.rejection_counts)
        if self._listener is not None:
            self._listener(self.partition_id, result)
        if self._watchdog is not None:
            # Events are decided as they are written, so no attempt has spent time in a backlog.
            self._watchdog.observe(result.table_changes.changed.values(), time.monotonic(), just_started=True)
            self._watchdog.remove_expired(result.table_changes.expired)

    def set_commit_listener(self, listener: Callable[[int, CommitResult], None]) -> PartitionTask:
        self._listener = listener
        return self._task

    def abort(self) -> None:
        self._clear()
        self._task.abort()

    def _clear(self) -> None:
        self._decisions = []
        for rows in self._event_rows:
            rows.clear()

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        offset = self._decisions_end + len(self._decisions)
        self._decisions.append(DecisionRecord(partition, offset, self._now_ms, key, value))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Ignore the task's output for `epoch-table`: it has already stored the same rows through FileTable."""

    @property
    def next_due_s(self) -> float | None:
        return None if self._watchdog is None else self._watchdog.next_due_s

    def poll_timeouts(self, now_ms: int, steady_ms: int) -> list[Timeout]:
        """Deadlines are compared with `steady_ms`, because stream time stays ahead after the clock is set back."""
        self._rejections.flush_due()  # an idle partition has no commit to do this
        if self._watchdog is None:
            return []
        due = self._watchdog.poll_due(time.monotonic(), steady_ms, _WATCHDOG_BATCH_SIZE)
        return [build_watchdog_timeout(record, "watchdog", now_ms) for record in due]
