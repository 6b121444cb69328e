"""`epochfence repair` for a SQLite log: rebuild a faulty epoch table, or skip deleted inputs.

The plans are the same as for Kafka (repair.py). They are applied in one transaction, under the processor's lock.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

from epochfence.engine.file.table import parse_table_row
from epochfence.errors import LogError, UsageError
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.history import FileHistory, FileSchemaLookup
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.log.file.starting import fetch_processor_pid
from epochfence.operations.repair import Plan, RepairPlanner, numbers_of
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_NO_GROUP = (0,) * len(INPUT_TOPICS)


class FileRepairer:
    """Plans and applies repairs. Raises UsageError if `path` has no log, or LogError if it cannot be opened."""

    def __init__(self, settings: Settings, path: Path) -> None:
        self._path = path
        self._prefix = settings.topic_prefix
        lookup = FileSchemaLookup(path)
        # Use the lowest rules version, because only a processor may upgrade a partition's rules.
        configured = Parameters(settings.retention_ms, settings.max_body_bytes, rules_version=1)
        self._decoder = OutputDecoder(lookup)
        with LogFile(path, prefix=self._prefix) as log:
            self._facts = log.topic_metadata
        self._planner = RepairPlanner(self._facts, configured, event_decoders(lookup), self._decoder)

    def plans(self, partition: int | None = None) -> list[Plan]:
        """Plan the repair of one partition, or all of them, without writing anything."""
        with LogFile(self._path, prefix=self._prefix) as log:
            return self._plans(log, partition)

    def _plans(self, log: LogFile, partition: int | None) -> list[Plan]:
        numbers = numbers_of(self._facts, partition)
        return [self._planner.plan(number, FileHistory(number, log), _NO_GROUP) for number in numbers]

    def repair(self, partition: int | None, notify: Callable[[str], None]) -> list[Plan]:
        """Repair one partition, or all of them, and return the plans.

        Writes nothing if a processor is running (UsageError) or any partition cannot be repaired (LogError).
        """
        lock = ProcessorLock.try_acquire(self._path)
        if lock is None:
            process = fetch_processor_pid(self._path)
            raise UsageError(f"a processor decides on this log (process {process}): end the programs that use it first")
        try:
            with LogFile(self._path, writable=True, prefix=self._prefix) as log:
                plans = self._plans(log, partition)
                refused = [
                    f"partition {plan.number} {plan.sentences()[0]}" for plan in plans if plan.refusal is not None
                ]
                if refused:
                    raise LogError("; ".join(refused))
                with log.transaction():
                    for plan in plans:
                        if plan.needed:
                            self._write(log, plan)
                return plans
        finally:
            lock.release()

    def _write(self, log: LogFile, plan: Plan) -> None:
        sink = _RepairSink(log, self._decoder)
        for _ in self._planner.transactions(plan, FileHistory(plan.number, log), wall_clock_ms(), sink):
            sink.write(plan.number)


class _RepairSink:
    """Buffers the decisions and table records of one repair step until `flush`."""

    def __init__(self, log: LogFile, decoder: OutputDecoder) -> None:
        self._log = log
        self._decoder = decoder
        self._decisions: list[tuple[bytes, bytes]] = []
        self._table: dict[bytes, bytes | None] = {}

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._decisions.append((key, value))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Buffer a table record. A value of None deletes the key."""
        self._table.pop(key, None)
        self._table[key] = value

    def write(self, number: int) -> None:
        """Write the buffered records in the caller's open transaction."""
        now_ms = wall_clock_ms()
        end = self._log.end_offset("decisions", number)
        rows: Iterable[Row] = [(end + i, now_ms, *pair) for i, pair in enumerate(self._decisions)]
        self._log.append("decisions", number, rows)
        written = [
            parse_table_row(key, value, self._decoder) for key, value in self._table.items() if value is not None
        ]
        gone = [key for key, value in self._table.items() if value is None]
        self._log.write_table(number, now_ms, written, gone)
        self._decisions = []
        self._table = {}
