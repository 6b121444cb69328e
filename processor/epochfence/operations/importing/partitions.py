"""Prepares what `import` adds to a partition, so that the new log is safe before any processor has started.

1. Recover the partition as a processor does at its start. A backup has an old `epoch-table` or none, so the table from
   the verification's replay takes its place. If that had to skip a decision, the recovery replays them itself.
2. Decide the inputs that were undecided at the point, and then a Timeout for each call that is still open.
   `open_calls.py` chooses which of these decisions escalate.

Nothing depends on the clock, so an interrupted import finds its own records again. They wait on disk, so that a failure
shows before the import has written anything.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.downloads import RECORD_SCHEMA
from epochfence.audit.export_datums import encode_raw_record
from epochfence.audit.export_files import ContainerWriter
from epochfence.audit.verification.on_disk import ReplayedTable
from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.table_topic import LoadedTable, TableLoader
from epochfence.engine.table_writing import encode_table_rows
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.archive_marks import TIMEOUTS_INDEX
from epochfence.log.interface import LogRecord
from epochfence.log.topics import INPUT_TOPICS
from epochfence.operations.importing.open_calls import OpenCallTracker
from epochfence.operations.importing.partition_records import PartitionRecords, read_scratch_file
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, build_event_decoders, encode_checkpoint, encode_event

_MAX_TRANSACTION_DECISIONS = 500
_MAX_TRANSACTION_BYTES = 1 << 20


class EscalatedCall(NamedTuple):
    call_id: str
    tool: str


def save_replayed_table(directory: Path, table: ReplayedTable) -> None:
    """Raises OSError."""
    checkpoint = table.checkpoint
    with _create_file(_get_replayed_table_path(directory, table.partition)) as file:
        for key, value in chain(table.rows, [(CHECKPOINT_KEY, encode_checkpoint(checkpoint))]):
            file.append(encode_raw_record(LogRecord(0, checkpoint.stream_time_ms, key, value)))


def _get_replayed_table_path(directory: Path, number: int) -> Path:
    return directory / f"replayed-table-{number}.avro"


class PreparedPartition:
    """Holds its table in memory only during `prepare`, in which it is also the `Sink` of its own decisions.

    With `replayed_to`, the table from `save_replayed_table` takes the place of the export's.
    """

    def __init__(
        self, log: LogSource, number: int, directory: Path, calls: OpenCallTracker, replayed_to: Checkpoint | None
    ) -> None:
        self._log = log
        self._number = number
        self._history = log.partition(number)
        self._calls = calls
        self._decoder = OutputDecoder(log.lookup)
        self._decisions_path = directory / f"added-decisions-{number}.avro"
        self._table_path = directory / f"added-rows-{number}.avro"
        self._replayed_table_path = _get_replayed_table_path(directory, number)
        self._replayed_to = replayed_to
        self._is_table_rewritten = False
        self._now_ms = 0  # the newest timestamp among the inputs that were read
        self._decision_ms = 0
        self.retention_ms = 0
        self.opened_count = 0
        self.timeouts: list[LogRecord] = []
        self.escalated: list[EscalatedCall] = []

    def prepare(self, parameters: Parameters, last_decision_ms: int, progress: Callable[[str], None]) -> None:
        """`parameters` apply if there is no checkpoint yet. Raises LogError if the replay differs, and OSError."""
        decoders = build_event_decoders(self._log.lookup)
        recovered = Recovery(
            self._number,
            self._history,
            self._log.facts,
            parameters,
            decoders,
            self._decoder,
            group_offsets=(0,) * len(INPUT_TOPICS),
            on_progress=lambda name, done, total: progress(f"partition {self._number}: building the table, {done:,}"),
            promoted=self._load_replayed_table(),
        ).run()
        state = recovered.state
        self._now_ms = self._decision_ms = max(last_decision_ms, state.partition.stream_time_ms)
        self.retention_ms = state.partition.parameters.retention_ms if state.partition.seq else 0
        state.partition.is_outcome_lost = self._calls.is_outcome_lost
        with _create_file(self._table_path) as self._table, _create_file(self._decisions_path) as self._decisions:
            if recovered.rewrite is not None and recovered.rewrite.checkpoint is not None:
                self._rewrite_table(recovered.rewrite.records, recovered.rewrite.checkpoint)
            task = PartitionTask(self._number, self._log.facts, state.partition.parameters, decoders, state)
            self._decide(task, self._read_undecided_inputs(state))
            self.timeouts = self._build_timeout_records(task)
            self._decide(task, [iter(self.timeouts if name == "timeouts" else ()) for name in INPUT_TOPICS])

    def _load_replayed_table(self) -> LoadedTable | None:
        if self._replayed_to is None:
            return None
        loader = TableLoader(self._decoder, MemoryCallStore(), {})
        for record in read_scratch_file(self._replayed_table_path):
            loader.apply([(record.key or b"", record.value)])
        return replace(loader.build_table(self._replayed_to), written_checksum=loader.checksum)

    def _read_initial_table(self) -> Iterator[LogRecord]:
        if self._replayed_to is not None:
            return read_scratch_file(self._replayed_table_path)
        topic = self._log.facts.table_topic
        return self._history.read(topic, *self._history.bounds(topic))

    def _rewrite_table(self, changes: dict[str, CallRecord | None], checkpoint: Checkpoint) -> None:
        changed_keys = {key.encode() for key in changes}
        for record in self._read_initial_table():
            if record.key not in changed_keys:
                self._table.append(encode_raw_record(record))
        # In the order of their last change, as a processor writes them.
        rows = sorted(((key, row) for key, row in changes.items() if row), key=lambda pair: pair[1].seq)
        for key, value in encode_table_rows(dict(rows), checkpoint):
            self._table.append(encode_raw_record(LogRecord(0, checkpoint.stream_time_ms, key, value)))
        self._is_table_rewritten = True

    def _read_undecided_inputs(self, state: TaskState) -> list[Iterator[LogRecord]]:
        starts = zip(self._log.facts.input_topics, state.next_offsets, strict=True)
        return [self._history.read(topic, start, self._history.bounds(topic).high_watermark) for topic, start in starts]

    def _build_timeout_records(self, task: PartitionTask) -> list[LogRecord]:
        first_offset = self._history.bounds(self._log.facts.input_topics[TIMEOUTS_INDEX]).high_watermark
        now_ms = self._now_ms + 1
        events = enumerate(self._calls.build_timeouts(task.open_calls.values(), now_ms), first_offset)
        return [LogRecord(offset, now_ms, event.call_id.encode(), encode_event(event)) for offset, event in events]

    def _decide(self, task: PartitionTask, inputs: list[Iterator[LogRecord]]) -> None:
        """Decide all of `inputs`, which are in the order of INPUT_TOPICS, in the processor's merge order."""
        task.merge.clear(task.next_offsets)
        self._refill(task, inputs)
        while task.decide(1, self._now_ms, self):
            uncommitted = task.table_backlog  # each commit writes the table
            if uncommitted.decisions >= _MAX_TRANSACTION_DECISIONS or uncommitted.bytes >= _MAX_TRANSACTION_BYTES:
                self._commit(task)
            self._refill(task, inputs)
        if task.blocked_by is not None:
            raise task.blocked_by
        self._commit(task)

    def _refill(self, task: PartitionTask, inputs: list[Iterator[LogRecord]]) -> None:
        for index in task.merge.get_blocking_inputs():
            record = next(inputs[index], None)
            if record is None:
                task.merge.mark_end(index)
            else:
                task.merge.offer(index, record.timestamp_ms, record.offset, record.key, record.value)
                self._now_ms = max(self._now_ms, record.timestamp_ms)

    def _commit(self, task: PartitionTask) -> None:
        task.seal(self._now_ms, self)
        task.on_commit()

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        decision = self._decoder.decode_decision(value)
        self._calls.apply(decision)
        self.opened_count += decision.opens_call
        if decision.is_lost_outcome:
            self.escalated.append(EscalatedCall(decision.call_id, decision.tool or ""))
        # As early as possible: the export of a running log may have the answer to a dispatch that it lacks.
        self._decision_ms = max(self._decision_ms, decision.input.timestamp_ms)
        self._decisions.append(encode_raw_record(LogRecord(0, self._decision_ms, key, value)))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        self._table.append(encode_raw_record(LogRecord(0, self._now_ms, key, value)))

    def get_records(self) -> PartitionRecords:
        """Call it after `prepare`."""
        is_replayed = self._replayed_to is not None
        replayed_files = [self._replayed_table_path] if is_replayed and not self._is_table_rewritten else []
        return PartitionRecords(
            self._log,
            self._number,
            added_timeouts=self.timeouts,
            added_decisions=self._decisions_path,
            keeps_exported_table=not (is_replayed or self._is_table_rewritten),
            table_files=[*replayed_files, self._table_path],
        )


@contextmanager
def _create_file(path: Path) -> Iterator[ContainerWriter]:
    with path.open("wb") as file:
        container = ContainerWriter(file, RECORD_SCHEMA)
        yield container
        container.finish()
