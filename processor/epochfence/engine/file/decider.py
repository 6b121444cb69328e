"""Decides the events of a log in a file: many events in one transaction, with one write to the disk."""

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
    """The result of a transaction."""

    taken: list[Taken]
    """The results in the order of the events."""
    decided: list[DecisionRecord]


class Decider:
    """All partitions of the log at `path`, for one thread with the lock. A missing log is created.

    Raises LogError if the file contradicts itself, and UsageError and ClusterError like LogFile.
    """

    def __init__(self, path: Path, prefix: str, parameters: Parameters, grace_ms: int | None) -> None:
        self._path, self._parameters = path, parameters
        self._outputs = OutputDecoder(FileSchemaLookup(path))
        # Older rules are set for the sake of older programs, and those read only format 1.
        format = FORMAT if parameters.rules_version >= FIRST_RULES else 1
        self._log = LogFile(path, writable=True, prefix=prefix, format=format)
        self.facts, self.prefix = self._log.facts, self._log.prefix
        stands = path.stat()
        self._file = stands.st_dev, stands.st_ino
        try:
            self._log.sync()  # the last processor may have been killed in the middle of a commit
            with self._log.transaction():
                if format == FORMAT:
                    self._log.upgrade()  # a fence of 0.2.0 would close and confirm calls whose rules it does not know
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
        """Warn if the file is a copy. A copy that is used beside its original gives the same keys to other calls, and
        only an operator knows whether the original is still in use."""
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
        """Whether the file still exists under its name. Writes to a deleted file are lost."""
        try:
            stands = self._path.stat()
        except OSError:
            return False
        return (stands.st_dev, stands.st_ino) == self._file

    def report_commits_to(self, listener: Callable[[int, CommitResult], None]) -> dict[int, PartitionTask]:
        """Give each commit of a partition to `listener`, with its number. Returns the tasks by number."""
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
        """Carry out an order (log/file/archived.py). Also returns the decisions that it has caused."""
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
        """Forget old calls. The result is the time before which records may be archived.

        A replay must forget the same calls, so each partition decides two questions that change nothing:

        1. The checkpoint of the first one states a short retention.
        2. The second one forgets by that retention. Its checkpoint states the usual retention again.

        One commit has both in all partitions. So no other event meets the short retention, and no partition remembers
        a call whose undo another one has forgotten.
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
        """When the watchdog may have the next timeout, on the monotonic clock."""
        return min((due_s for each in self._partitions if (due_s := each.next_due_s) is not None), default=None)

    def overdue(self) -> list[EventToAppend]:
        """The watchdog's timeouts that are due, as events."""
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
        """Close the file."""
        with errors_named(self._path):
            self._log.close()


# ---- the clock by which the log forgets closed calls and finds overdue ones ---------------------------------------
#
# On Kafka a call is forgotten too early only if the clocks of a broker and of the processor are both wrong. Here they
# are one clock. So a step of it counts only after it has lasted for ten minutes. A later processor of the log continues
# with the state of the earlier one, because most processors live only for seconds.

_LASTS_MS = 600_000
_SMALL_MS = 60_000
"""A smaller step counts at once, because clocks are adjusted all the time."""
_SINCE_BOOT = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""On Linux CLOCK_MONOTONIC stands still while the machine sleeps."""


def since_boot_ms() -> int:
    """Milliseconds since the machine was started. Nobody can set this clock."""
    return time.clock_gettime_ns(_SINCE_BOOT) // 1_000_000


def steady_ms_of(log: LogFile, then_ms: int) -> int:
    """The time that the processor of a log believes, for a recent time of the wall clock."""
    now_ms = wall_clock_ms()
    return then_ms - max(0, now_ms - SteadyClock(log.noted(_CLOCK)).now_ms(now_ms, since_boot_ms()))


class _ClockStep(NamedTuple):
    offset_ms: int
    seen_ms: int
    """When it was first seen, since the boot."""


class SteadyClock:
    """A clock that is never ahead of the wall clock, and behind it after a step forward. A step back counts at once.

    It adds an offset to the time since the boot. The wall clock has another offset after it was set, and after each
    boot. `text` is from `to_text` of an earlier clock of the log, or None.
    """

    def __init__(self, text: str | None) -> None:
        self._offset_ms: int | None = None
        self.step: _ClockStep | None = None
        """A step forward that does not count yet."""
        if text is not None:
            self._offset_ms, step = json.loads(text)
            self.step = None if step is None else _ClockStep(*step)

    def to_text(self) -> str:
        """The clock's offset and its step as JSON, from which the next processor continues."""
        return json.dumps([self._offset_ms, self.step])

    def now_ms(self, wall_ms: int, since_boot_ms: int) -> int:
        """The time of this clock when the wall clock and the time since the boot have these values."""
        offset_ms = wall_ms - since_boot_ms
        if self._offset_ms is None or offset_ms - self._offset_ms <= _SMALL_MS:
            self._offset_ms, self.step = offset_ms, None
        elif self.step is None or abs(offset_ms - self.step.offset_ms) > _SMALL_MS:
            self.step = _ClockStep(offset_ms, since_boot_ms)
        elif since_boot_ms - self.step.seen_ms >= _LASTS_MS:
            self._offset_ms, self.step = offset_ms, None
        return since_boot_ms + self._offset_ms
