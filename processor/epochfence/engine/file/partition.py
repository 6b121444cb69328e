"""One partition of a file log: the task that decides its events, its watchdog, and the open transaction's writes.

For each batch, the Decider calls `append_event` per event, then `flush`, then `on_commit` or `abort`. An event and its
decision are committed together. `steady_ms` is the time of a SteadyClock, which resists wall clock jumps.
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
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.history import FileHistory
from epochfence.log.file.messages import DecisionRecord
from epochfence.log.file.records import PACK_BYTES
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Timeout
from epochfence.wire.codec import OutputDecoder, SchemaLookup, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_WATCHDOG_BATCH_SIZE = 100


class FilePartition:
    """Recovers a partition from the file and acts as the Sink of its task. Not thread-safe.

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
        self._event_rows: tuple[list[Row], ...] = tuple([] for _ in INPUT_TOPICS)
        self._decisions: list[DecisionRecord] = []
        decoders, output_decoder = build_event_decoders(schema_lookup), OutputDecoder(schema_lookup)
        self._parse_input_ends = partial(parse_input_ends, output_decoder)
        self._bytes_since_pack = PACK_BYTES
        """Starts above the threshold, because the previous processor may have left enough rows to pack."""
        table = FileTable(partition_id, log, output_decoder, lambda: self._now_ms)
        # A file needs no consumer group to detect data loss: it is lost or kept as a whole.
        group_offsets = (0,) * len(INPUT_TOPICS)
        history = FileHistory(partition_id, log)
        recovered = Recovery(
            partition_id, history, log.topic_metadata, parameters, decoders, output_decoder, group_offsets, store=table
        ).run()
        # `recovered.rewrite` can be ignored: the table is also the store, which recovery has already updated.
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

        Deciding immediately preserves the arrival order, even within a millisecond.
        """
        offset = self._task.merge.get_position(input_index)
        self._task.merge.offer(input_index, now_ms, offset, key, value)
        self._event_rows[input_index].append((offset, now_ms, key, value))
        self._decide(now_ms)
        return offset

    def _decide(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for input_index in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(input_index)
        while self._task.merge.has_records():
            self._task.decide(1_000, now_ms, self)
            if self._task.blocked_by is not None:
                raise ClusterError(str(self._task.blocked_by))

    @property
    def stream_time_ms(self) -> int:
        return self._task.stream_time_ms

    def configure(self, parameters: Parameters) -> None:
        """Set the parameters for the next checkpoint. They take effect in the transactions after it."""
        self._task.configure(parameters)

    def flush(self, steady_ms: int) -> Sequence[DecisionRecord]:
        """Write the buffered events and decisions, and return the decisions. `steady_ms` caps the stream time."""
        # Events go first, because a table row may hold a back-reference to an event's bytes.
        for input_index, rows in enumerate(self._event_rows):
            if rows:
                self._log.append(INPUT_TOPICS[input_index], self.partition_id, rows)
        if self._task.has_uncommitted:
            self._task.seal(max(steady_ms, self._task.stream_time_ms), self)
        # A row is a DecisionRecord without its first field, the partition.
        self._log.append("decisions", self.partition_id, [decision[1:] for decision in self._decisions])
        self._pack_if_due()
        return self._decisions

    def _pack_if_due(self) -> None:
        """Try to compress recent rows into a pack, once per quarter pack of new decisions."""
        self._bytes_since_pack += sum(len(decision.value) for decision in self._decisions)
        if self._decisions and 4 * self._bytes_since_pack >= PACK_BYTES:
            self._bytes_since_pack = 0
            if self._log.pack(self.partition_id, self._parse_input_ends):
                # A second pack gradually clears the backlog of an interrupted migration.
                self._log.pack(self.partition_id, self._parse_input_ends)

    def on_commit(self) -> None:
        self._decisions_end += len(self._decisions)
        self._clear()
        result = self._task.on_commit()
        self._rejections.add(result.rejection_counts)
        table_changes = result.table_changes
        if self._listener is not None:
            self._listener(self.partition_id, result)
        if self._watchdog is not None:
            self._watchdog.observe(table_changes.changed.values(), time.monotonic(), just_started=True)
            self._watchdog.remove_expired(table_changes.expired)

    def set_commit_listener(self, listener: Callable[[int, CommitResult], None]) -> PartitionTask:
        """Call `listener(partition_id, result)` after each commit. Return the partition's task."""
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
        """Ignore a row of `epoch-table`, because FileTable writes the same rows with more columns."""

    @property
    def next_due_s(self) -> float | None:
        """The monotonic time at which the next watchdog timeout may be due."""
        return None if self._watchdog is None else self._watchdog.next_due_s

    def poll_timeouts(self, now_ms: int, steady_ms: int) -> list[Timeout]:
        """Return Timeouts for overdue calls. Uses `steady_ms`, as stream time never goes back and so may be ahead."""
        self._rejections.flush_due()  # an idle partition has no commit to do this
        if self._watchdog is None:
            return []
        due = self._watchdog.poll_due(time.monotonic(), steady_ms, _WATCHDOG_BATCH_SIZE)
        return [build_watchdog_timeout(record, "watchdog", now_ms) for record in due]
