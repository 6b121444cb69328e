"""Decides batches of events for a file log, each in one SQLite transaction.

`Decider` owns the file and its partitions; server.py passes it events and archive commands. `SteadyClock` keeps a jump
of the wall clock from expiring or timing out calls too early.
"""

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from epochfence.engine.file import archiving
from epochfence.engine.file.partition import FilePartition
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.errors import EpochfenceError, LogError, UsageError
from epochfence.log.archive_marks import TIMEOUTS, question
from epochfence.log.file import archived
from epochfence.log.file.archived import OrderResult
from epochfence.log.file.database import FORMAT, DiskError, LogFile, errors_named
from epochfence.log.file.file_system_checks import identity_of
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.file.messages import DecisionRecord, EventToAppend, Taken
from epochfence.logger import Log
from epochfence.protocol.admission import ARCHIVED_AFTER_MS, UNTIL_ARCHIVED_MS, Parameters
from epochfence.protocol.ledgers import FIRST_RULES
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, encode_event
from epochfence.wire.routing import partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

log = Log()

_IDENTITY, _CLOCK = "identity", "clock"


class BatchResult(NamedTuple):
    """One acknowledgement per event, in order, and the decisions."""

    taken: list[Taken]
    decided: list[DecisionRecord]


class Decider:
    """Opens or creates the log at `path` and recovers its partitions. The caller must hold the processor lock.

    Not thread-safe. Raises LogError if the file is inconsistent, and the UsageError and ClusterError of LogFile.
    """

    def __init__(self, path: Path, prefix: str, parameters: Parameters, grace_ms: int | None) -> None:
        self._path, self._parameters = path, parameters
        self._outputs = OutputDecoder(FileSchemaLookup(path))
        # An old rules_version is configured to support old clients, which can read only format 1.
        format = FORMAT if parameters.rules_version >= FIRST_RULES else 1
        self._log = LogFile(path, writable=True, prefix=prefix, format=format)
        self.facts, self.prefix = self._log.facts, self._log.prefix
        stands = path.stat()
        self._file = stands.st_dev, stands.st_ino
        try:
            self._log.sync()  # the last processor may have been killed in the middle of a commit
            with self._log.transaction():
                if format == FORMAT:
                    # Lock out 0.2.0 clients, which would close and confirm calls whose rules they do not know.
                    self._log.upgrade()
                self._note_identity()
                lookup = FileSchemaLookup(path)
                numbers = range(self.facts.partition_count)
                self._partitions = [FilePartition(n, self._log, parameters, lookup, grace_ms) for n in numbers]
                self._clock = SteadyClock(self._log.noted(_CLOCK))
                self._clock.now_ms(wall_clock_ms(), since_boot_ms())
                self._log.note(_CLOCK, self._clock.to_text())
                self._noted_step = self._clock.step
            self._commit_of(self._partitions, self._catch_up)
        except BaseException:
            self._log.close()
            raise

    def _catch_up(self, now_ms: int) -> None:
        for each in self._partitions:
            each.catch_up(now_ms)

    def _note_identity(self) -> None:
        """Store the file's identity, and warn if it changed. Only an operator knows if the original is still in use."""
        here = identity_of(self._path)
        before = self._log.note(_IDENTITY, here)
        if before not in (None, here):
            log.warning(
                "this log was copied or moved here. Use only one copy, because both would give the same idempotency "
                "keys to different calls",
                path=str(self._path),
            )

    @property
    def is_in_place(self) -> bool:
        """Whether the path still refers to the open file. Writes to a deleted file would be lost."""
        try:
            stands = self._path.stat()
        except OSError:
            return False
        return (stands.st_dev, stands.st_ino) == self._file

    def report_commits_to(self, listener: Callable[[int, CommitResult], None]) -> dict[int, PartitionTask]:
        """Call `listener(partition_id, result)` after each commit. Return the tasks by partition."""
        return {each.number: each.report_commits_to(listener) for each in self._partitions}

    def require_side_files(self) -> None:
        """Raise DiskError if the writer's lock or one of SQLite's files was deleted.

        Each transaction checks this too.
        """
        self._log.require_side_files()

    def decide(self, said: Sequence[EventToAppend]) -> BatchResult:
        """Decide these events in one transaction. If it raises, nothing was written."""
        if not self.is_in_place:
            raise LogError(f"{self._path} was deleted or replaced while it was in use")
        places: list[Taken] = []
        total = self.facts.partition_count
        touched = {number: self._partitions[number] for number in {partition_of(one.key, total) for one in said}}

        def take(now_ms: int) -> None:
            for number, input, key, value in said:
                partition = partition_of(key, total)
                places.append(Taken(number, partition, touched[partition].take(input, key, value, now_ms)))

        return BatchResult(places, self._commit_of(list(touched.values()), take))

    def _commit_of(self, partitions: list[FilePartition], take: Callable[[int], object]) -> list[DecisionRecord]:
        now_ms, decided = wall_clock_ms(), list[DecisionRecord]()
        steady_ms = self._clock.now_ms(now_ms, since_boot_ms())
        step = self._clock.step
        try:
            with self._log.transaction():
                take(now_ms)
                for each in partitions:
                    decided += each.write(steady_ms)
                if step != self._noted_step:
                    self._log.note(_CLOCK, self._clock.to_text())
        except BaseException:
            for each in partitions:
                each.undo()
            raise
        self._noted_step = step
        for each in partitions:
            each.committed()
        return decided

    # ---- archiving --------------------------------------------------------------------------------------------------

    def carry_out(self, word: bytes, value: bytes) -> tuple[OrderResult, list[DecisionRecord]]:
        """Run a command from log/file/archived.py with the JSON arguments in `value`. Also return its decisions."""
        if not self.is_in_place:
            raise LogError(f"{self._path} was deleted or replaced while it was in use")
        values = json.loads(value)
        if word == archived.FORGET:
            return self._forget(**values)
        if word == archived.DROP:
            return archiving.drop(self._log, self._outputs, **values), []
        if word == archived.SWEEP:
            return archiving.sweep(self._log, self._outputs, **values), []
        if word == archived.SHRINK:
            return OrderResult(self._log.shrink()), []
        if word in (archived.WRITE_ANEW, archived.EMPTY_WAL):
            return OrderResult(
                not (self._log.write_anew() if word == archived.WRITE_ANEW else self._log.empty_wal())
            ), []
        raise UsageError(f"the processor of {self._path} is older than this command: end the programs that use it")

    def _forget(self, older_than_ms: int, trust_clock: bool = False) -> tuple[OrderResult, list[DecisionRecord]]:
        """Expire a batch of old calls. The result is the time before which records may be archived.

        A replay must expire the same calls, so the expiry is recorded in the log as two no-op queries per partition:
        1. The first query's checkpoint shortens the retention.
        2. The second query expires calls under that retention, and its checkpoint restores the configured one.

        All of this is one commit. So no other event sees the short retention, and no partition retains a call whose
        undo has expired in another.
        """
        now_ms, usual = wall_clock_ms(), self._parameters
        if trust_clock:
            self._clock = SteadyClock(None)
        steady_ms = min(now_ms, self._clock.now_ms(now_ms, since_boot_ms()))
        is_set = usual.retention_ms != UNTIL_ARCHIVED_MS
        age_ms = max(older_than_ms, usual.retention_ms if is_set else ARCHIVED_AFTER_MS)
        before_ms = archiving.safe_to_forget_before_ms(self._log, self._outputs, max(0, steady_ms - age_ms))
        step_ms = before_ms if is_set else archiving.next_step_ms(self._log, before_ms)
        decided: list[DecisionRecord] = []
        try:
            with self._log.transaction():
                self._log.note(_CLOCK, self._clock.to_text())
                self._noted_step = self._clock.step
                for each in self._partitions:
                    short = usual._replace(retention_ms=max(each.stream_time_ms, steady_ms) - step_ms)
                    for parameters in (usual if is_set else short, usual):
                        each.configure(parameters)
                        each.take(*self._question(each.number, now_ms), now_ms)
                        decided += each.write(steady_ms)
                        each.committed()
        except EpochfenceError as error:  # the partitions are ahead of the file now, so the processor must end
            raise DiskError(f"old calls could not be forgotten: {error}") from None
        return OrderResult(step_ms < before_ms, step_ms), decided

    def _question(self, number: int, now_ms: int) -> tuple[int, bytes, bytes]:
        event = question(number, self.facts.partition_count, now_ms)
        return TIMEOUTS, event.call_id.encode(), encode_event(event)

    # ---- the watchdog -----------------------------------------------------------------------------------------------

    @property
    def next_due_s(self) -> float | None:
        """The monotonic time at which the next watchdog timeout may be due."""
        return min((due_s for each in self._partitions if (due_s := each.next_due_s) is not None), default=None)

    def overdue(self) -> list[EventToAppend]:
        """Return the watchdog's Timeout events for overdue calls."""
        now_ms = wall_clock_ms()
        steady_ms = self._clock.now_ms(now_ms, since_boot_ms())
        events = [event for each in self._partitions for event in each.overdue(now_ms, steady_ms)]
        return [
            EventToAppend(
                0, INPUT_TOPICS.index(TOPIC_OF_EVENT[type(event)]), event.call_id.encode(), encode_event(event)
            )
            for event in events
        ]

    def close(self) -> None:
        with errors_named(self._path):
            self._log.close()


# ---- the steady clock -----------------------------------------------------------------------------------------------

_LASTS_MS = 600_000
_SMALL_MS = 60_000
"""Smaller jumps are accepted immediately, because clocks are adjusted all the time."""
_SINCE_BOOT = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""On Linux, CLOCK_MONOTONIC stops while the machine is suspended."""


def since_boot_ms() -> int:
    return time.clock_gettime_ns(_SINCE_BOOT) // 1_000_000


def steady_ms_of(log: LogFile, then_ms: int) -> int:
    """Convert a recent wall clock time to the log's SteadyClock."""
    now_ms = wall_clock_ms()
    return then_ms - max(0, now_ms - SteadyClock(log.noted(_CLOCK)).now_ms(now_ms, since_boot_ms()))


class _ClockStep(NamedTuple):
    offset_ms: int
    seen_ms: int
    """When the jump was first seen, in milliseconds since boot."""


class SteadyClock:
    """A wall clock that accepts a forward jump only after it has lasted ten minutes, and a backward jump at once.

    On Kafka, a call expires too early only if the broker's and the processor's clocks are both wrong. A file log has
    only one clock, so it needs this protection.

    The time is the uptime plus an offset. Setting the wall clock or rebooting changes the offset. Most processors live
    for seconds, so each continues from `saved_state`, its predecessor's `to_json()`.
    """

    def __init__(self, text: str | None) -> None:
        self._offset_ms: int | None = None
        self.step: _ClockStep | None = None
        """A forward jump that is not accepted yet."""
        if text is not None:
            self._offset_ms, step = json.loads(text)
            self.step = None if step is None else _ClockStep(*step)

    def to_text(self) -> str:
        return json.dumps([self._offset_ms, self.step])

    def now_ms(self, wall_ms: int, since_boot_ms: int) -> int:
        """Update the clock with these readings and return its time."""
        offset_ms = wall_ms - since_boot_ms
        if self._offset_ms is None or offset_ms - self._offset_ms <= _SMALL_MS:
            self._offset_ms, self.step = offset_ms, None
        elif self.step is None or abs(offset_ms - self.step.offset_ms) > _SMALL_MS:
            self.step = _ClockStep(offset_ms, since_boot_ms)
        elif since_boot_ms - self.step.seen_ms >= _LASTS_MS:
            self._offset_ms, self.step = offset_ms, None
        return since_boot_ms + self._offset_ms
