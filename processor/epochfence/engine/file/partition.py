"""One partition of a log in a file: its task, its watchdog, and the writes of the open transaction."""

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
"""The most epochs that the watchdog ends at once."""


class FilePartition:
    """Partition `number`, restored from the file, for one thread. It is the Sink of its task.

    Methods that write need an open transaction of `log`. One transaction has an event and its decision, so the file
    never has an event without a decision. Raises LogError if the file contradicts itself.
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
        """The size of the decisions since the last try to pack. An earlier processor may have left enough."""
        table = FileTable(number, log, outputs, lambda: self._now_ms)
        nothing = (0,) * len(INPUT_TOPICS)  # a file has no group, because it is lost or kept as a whole
        history = FileHistory(number, log)
        recovered = Recovery(number, history, log.facts, parameters, decoders, outputs, nothing, stored=table).run()
        # If the table was behind, the recovery has completed it, because it treats the table in the file as a store.
        self._task = PartitionTask(number, log.facts, parameters, decoders, recovered.state)
        self._decisions_end = log.end("decisions", number)
        self._watchdog = None if grace_ms is None else Watchdog(grace_ms, self._task.records, time.monotonic())

    def catch_up(self, now_ms: int) -> None:
        """Decide events that have no decision. A processor never leaves any, so another program has written them."""
        for input, topic in enumerate(INPUT_TOPICS):
            start = self._task.merge.position(input)
            for offset, timestamp_ms, key, value in self._log.rows(topic, self.number, start, 1 << 62):
                self._task.merge.offer(input, timestamp_ms, offset, key, value)
        self._decide(now_ms)

    def take(self, input: int, key: bytes, value: bytes, now_ms: int) -> int:
        """Add an event and decide it. Returns its offset. `input` is the index in INPUT_TOPICS.

        Events are decided in the order of their arrival, even within a millisecond.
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
        """The partition's stream time."""
        return self._task.stream_time_ms

    def configure(self, parameters: Parameters) -> None:
        """State these parameters in the next checkpoint. The transactions after it use them."""
        self._task.configure(parameters)

    def write(self, steady_ms: int) -> Sequence[DecisionRecord]:
        """End the transaction: write its events and decisions. Returns the decisions. Stream time does not pass
        `steady_ms`, the time of a SteadyClock."""
        for input, rows in enumerate(self._rows):  # first, because a row of the table may have a loan from one
            if rows:
                self._log.append(INPUT_TOPICS[input], self.number, rows)
        if self._task.has_uncommitted:
            self._task.seal(max(steady_ms, self._task.stream_time_ms), self)
        self._log.append("decisions", self.number, [one[1:] for one in self._decisions])
        self._pack_if_due()
        return self._decisions

    def _pack_if_due(self) -> None:
        self._new_bytes += sum(len(one.value) for one in self._decisions)
        if self._decisions and 4 * self._new_bytes >= PACK_BYTES:
            self._new_bytes = 0
            if self._log.pack(self.number, self._input_ends):
                self._log.pack(self.number, self._input_ends)  # so that the rest of an interrupted migration shrinks

    def committed(self) -> None:
        """Call this when the transaction is on the disk."""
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
        """Give each commit to `listener`, with the partition's number. Returns the partition's task."""
        self._listener = listener
        return self._task

    def undo(self) -> None:
        """Call this if the transaction was aborted."""
        self._clear()
        self._task.undo()

    def _clear(self) -> None:
        self._decisions = []
        for rows in self._rows:
            rows.clear()

    # ---- Sink -----------------------------------------------------------------------------------------------------

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        """Collect a decision of the open transaction. `write` appends the collected decisions to the file."""
        offset = self._decisions_end + len(self._decisions)
        self._decisions.append(DecisionRecord(partition, offset, self._now_ms, key, value))

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Ignore a row of `epoch-table`, because FileTable writes the same rows with more columns."""

    # ---- the watchdog ---------------------------------------------------------------------------------------------

    @property
    def next_due_s(self) -> float | None:
        """When the watchdog may have the next timeout, on the monotonic clock."""
        return None if self._watchdog is None else self._watchdog.next_due_s

    def overdue(self, now_ms: int, steady_ms: int) -> list[Timeout]:
        """The watchdog's timeouts that are due now. `steady_ms` is the time of a SteadyClock. Stream time may be ahead
        of it, because it never falls."""
        if self._watchdog is None:
            return []
        due = self._watchdog.due(time.monotonic(), steady_ms, _WATCHDOG_MOST)
        return [timeout_of(record, "watchdog", now_ms) for record in due]
