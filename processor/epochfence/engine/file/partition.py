"""One partition of a file log: its task, its watchdog, and the buffered writes of the open transaction.

For each batch, the Decider calls `append_event` per event, then `flush`, then `on_commit` or `abort`. An event and its
decision are committed together. `steady_ms` is the time of a SteadyClock, which resists wall clock jumps.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial

from epochfence.engine.file.table import FileTable, input_ends
from epochfence.engine.recovery_at_start import Recovery
from epochfence.engine.rejection_log import RejectionLog
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.engine.watchdog import Watchdog, timeout_of
from epochfence.errors import ClusterError
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.history import FileHistory
from epochfence.log.file.messages import DecisionRecord
from epochfence.log.file.records import PACK_BYTES
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Timeout
from epochfence.wire.codec import OutputDecoder, SchemaLookup, event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_WATCHDOG_MOST = 100


class FilePartition:
    """Recovers a partition from the file and acts as the Sink of its task. Not thread-safe.

    Methods that write need an open transaction on `log`. Raises LogError if the file is inconsistent.
    """

    def __init__(
        self, number: int, log: LogFile, parameters: Parameters, lookup: SchemaLookup, grace_ms: int | None
    ) -> None:
        self.number = number
        self._log = log
        self._now_ms = 0
        self._rejections = RejectionLog(log.facts.partition_count)
        self._listener: Callable[[int, CommitResult], None] | None = None
        self._rows: tuple[list[Row], ...] = tuple([] for _ in INPUT_TOPICS)
        self._decisions: list[DecisionRecord] = []
        decoders, outputs = event_decoders(lookup), OutputDecoder(lookup)
        self._input_ends = partial(input_ends, outputs)
        self._new_bytes = PACK_BYTES
        """Starts above the threshold, because the previous processor may have left enough rows to pack."""
        table = FileTable(number, log, outputs, lambda: self._now_ms)
        # A file needs no consumer group to detect data loss: it is lost or kept as a whole.
        nothing = (0,) * len(INPUT_TOPICS)
        history = FileHistory(number, log)
        recovered = Recovery(number, history, log.facts, parameters, decoders, outputs, nothing, stored=table).run()
        # `recovered.rewrite` can be ignored: the table is also the store, which recovery has already updated.
        self._task = PartitionTask(number, log.facts, parameters, decoders, recovered.state)
        self._decisions_end = log.end("decisions", number)
        self._watchdog = None if grace_ms is None else Watchdog(grace_ms, self._task.records, time.monotonic())

    def catch_up(self, now_ms: int) -> None:
        """Decide any stored events without a decision. Only another program can have written such events."""
        for input, topic in enumerate(INPUT_TOPICS):
            start = self._task.merge.position(input)
            for offset, timestamp_ms, key, value in self._log.rows(topic, self.number, start, 1 << 62):
                self._task.merge.offer(input, timestamp_ms, offset, key, value)
        self._decide(now_ms)

    def take(self, input: int, key: bytes, value: bytes, now_ms: int) -> int:
        """Append an event to `INPUT_TOPICS[input_index]`, decide it, and return its offset.

        Deciding immediately preserves the arrival order, even within a millisecond.
        """
        offset = self._task.merge.position(input)
        self._task.merge.offer(input, now_ms, offset, key, value)
        self._rows[input].append((offset, now_ms, key, value))
        self._decide(now_ms)
        return offset

    def _decide(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for input in range(len(INPUT_TOPICS)):
            self._task.merge.reached_end(input)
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

    def write(self, steady_ms: int) -> Sequence[DecisionRecord]:
        """Write the buffered events and decisions, and return the decisions. `steady_ms` caps the stream time."""
        # Events go first, because a table row may hold a back-reference to an event's bytes.
        for input, rows in enumerate(self._rows):
            if rows:
                self._log.append(INPUT_TOPICS[input], self.number, rows)
        if self._task.has_uncommitted:
            self._task.seal(max(steady_ms, self._task.stream_time_ms), self)
        self._log.append("decisions", self.number, [one[1:] for one in self._decisions])
        self._pack_if_due()
        return self._decisions

    def _pack_if_due(self) -> None:
        """Try to compress recent rows into a pack, once per quarter pack of new decisions."""
        self._new_bytes += sum(len(one.value) for one in self._decisions)
        if self._decisions and 4 * self._new_bytes >= PACK_BYTES:
            self._new_bytes = 0
            if self._log.pack(self.number, self._input_ends):
                # A second pack gradually clears the backlog of an interrupted migration.
                self._log.pack(self.number, self._input_ends)

    def committed(self) -> None:
        self._decisions_end += len(self._decisions)
        self._clear()
        committed = self._task.committed()
        self._rejections.add(committed.rejected)
        ended = committed.ended
        if self._listener is not None:
            self._listener(self.number, committed)
        if self._watchdog is not None:
            self._watchdog.observe(ended.changed.values(), time.monotonic(), begin_now=True)
            self._watchdog.forget(ended.forgotten)

    def report_commits_to(self, listener: Callable[[int, CommitResult], None]) -> PartitionTask:
        """Call `listener(partition_id, result)` after each commit. Return the partition's task."""
        self._listener = listener
        return self._task

    def undo(self) -> None:
        self._clear()
        self._task.undo()

    def _clear(self) -> None:
        self._decisions = []
        for rows in self._rows:
            rows.clear()

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        """Buffer a decision until `flush`."""
        offset = self._decisions_end + len(self._decisions)
        self._decisions.append(DecisionRecord(partition, offset, self._now_ms, key, value))

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Ignore a row of `epoch-table`, because FileTable writes the same rows with more columns."""

    @property
    def next_due_s(self) -> float | None:
        """The monotonic time at which the next watchdog timeout may be due."""
        return None if self._watchdog is None else self._watchdog.next_due_s

    def overdue(self, now_ms: int, steady_ms: int) -> list[Timeout]:
        """Return Timeouts for overdue calls. Uses `steady_ms`, as stream time never goes back and so may be ahead."""
        if self._watchdog is None:
            return []
        due = self._watchdog.due(time.monotonic(), steady_ms, _WATCHDOG_MOST)
        return [timeout_of(record, "watchdog", now_ms) for record in due]
