"""`epochfence repair` for a SQLite log: rebuild a faulty epoch table, or skip deleted inputs.

The plans are the same as for Kafka (repair.py). They are applied in one transaction, under the processor's lock.
"""

from collections.abc import Callable
from pathlib import Path

from epochfence.engine.file.table import parse_table_row
from epochfence.errors import UsageError
from epochfence.log.file.database import LogFile
from epochfence.log.file.history import FileHistory, FileSchemaLookup
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.operations.repair import RepairPlan, RepairPlanner, require_repairable, select_partitions
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_NO_GROUP_OFFSETS = (0,) * len(INPUT_TOPICS)


class FileRepairer:
    """Plans and applies repairs. Raises UsageError if `path` has no log, or LogError if it cannot be opened."""

    def __init__(self, settings: Settings, path: Path) -> None:
        self._path = path
        self._prefix = settings.topic_prefix
        lookup = FileSchemaLookup(path)
        # Use the lowest rules version, because only a processor may upgrade a partition's rules.
        parameters = Parameters(settings.retention_ms, settings.max_body_bytes, rules_version=1)
        self._decoder = OutputDecoder(lookup)
        with LogFile(path, prefix=self._prefix) as log:
            self._topics = log.topic_metadata
        self._planner = RepairPlanner(self._topics, parameters, build_event_decoders(lookup), self._decoder)

    def build_plans(self, partition: int | None = None) -> list[RepairPlan]:
        """Plan the repair of one partition, or all of them, without writing anything."""
        with LogFile(self._path, prefix=self._prefix) as log:
            return self._build_plans(log, partition)

    def _build_plans(self, log: LogFile, partition: int | None) -> list[RepairPlan]:
        partitions = select_partitions(self._topics, partition)
        return [self._planner.plan(index, FileHistory(index, log), _NO_GROUP_OFFSETS) for index in partitions]

    def repair(self, partition: int | None, notify: Callable[[str], None]) -> list[RepairPlan]:
        """Repair one partition, or all of them, and return the plans.

        Writes nothing if a processor is running (UsageError) or any partition cannot be repaired (LogError).
        """
        lock = ProcessorLock.try_acquire(self._path)
        if lock is None:
            pid = fetch_processor_pid(self._path)
            remedy = "stop the programs that use it, then retry"
            if pid is None:
                raise UsageError(f"this log is locked by another command: {remedy}")
            raise UsageError(f"this log is locked by a processor (process {pid}): {remedy}")
        try:
            with LogFile(self._path, writable=True, prefix=self._prefix) as log:
                plans = self._build_plans(log, partition)
                require_repairable(plans)
                with log.transaction():
                    for plan in plans:
                        if plan.is_needed:
                            self._apply_plan(log, plan)
                return plans
        finally:
            lock.release()

    def _apply_plan(self, log: LogFile, plan: RepairPlan) -> None:
        sink = _RepairSink(log, self._decoder)
        for _ in self._planner.write_transactions(plan, FileHistory(plan.partition, log), wall_clock_ms(), sink):
            sink.flush(plan.partition)


class _RepairSink:
    def __init__(self, log: LogFile, decoder: OutputDecoder) -> None:
        self._log = log
        self._decoder = decoder
        self._decisions: list[tuple[bytes, bytes]] = []
        self._table: dict[bytes, bytes | None] = {}  # None deletes the key

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._decisions.append((key, value))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        self._table.pop(key, None)
        self._table[key] = value

    def flush(self, partition: int) -> None:
        """Write the buffered records in the caller's open transaction."""
        now_ms = wall_clock_ms()
        end = self._log.end_offset("decisions", partition)
        decisions = [(offset, now_ms, key, value) for offset, (key, value) in enumerate(self._decisions, end)]
        self._log.append("decisions", partition, decisions)
        rows = [parse_table_row(key, value, self._decoder) for key, value in self._table.items() if value is not None]
        deleted_keys = [key for key, value in self._table.items() if value is None]
        self._log.write_table(partition, now_ms, rows, deleted_keys)
        self._decisions = []
        self._table = {}
