"""`epochfence archive` for a SQLite log: move old records into an archive directory.

Only the processor may write to the file, so the archiver sends it a command for each change.

1. The processor expires the old calls. It does so by overriding `retention_ms` for one transaction, so that a replay
   expires them too.
2. The records before the cutoff are written into archive segments and verified.
3. Each segment is compared with the log, byte for byte.
4. The processor deletes these records in small batches, except those that its epoch table still needs.
5. The processor releases the free pages. To erase bodies (call arguments and results) it also vacuums the file, because
   SQLite leaves deleted bytes in pages that are still in use.

A crash at any step leaves a valid log. The next run repeats steps 3 and 4 for the last segment.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from epochfence.audit.archive import FileSource
from epochfence.audit.export_reading import ExportSource
from epochfence.engine.file.archiving import find_open_call_dependencies, find_safe_cutoff_ms
from epochfence.engine.file.decider import to_steady_ms
from epochfence.errors import ClusterError, UsageError
from epochfence.log.file import archived, messages
from epochfence.log.file.archived import ArchiveCommandResult
from epochfence.log.file.database import FORMAT, LogFile
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import to_file_address
from epochfence.log.file.records import PACKED_TOPICS
from epochfence.log.file.starting import connect_to_processor
from epochfence.operations.archive_folder import Archived, Progress, SegmentWriter, checkpoints_in, require_age
from epochfence.protocol.admission import UNTIL_ARCHIVED_MS, Parameters
from epochfence.settings import Settings
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder

Order = Callable[[bytes, bytes], ArchiveCommandResult]
"""Runs a command in the processor, given its name and its JSON arguments."""

_DROP_DECISIONS = 1_000
"""Decisions deleted per command. The processor cannot decide events while it deletes."""
_ANSWER_S = 120.0
_READERS_S = 60.0
"""How long to wait for readers that prevent truncation of the write-ahead log."""


class FileArchiver:
    """Archives the records of the log at `path` that are older than `older_than_ms`.

    A jump of the system clock is ignored for ten minutes, unless `trust_clock` is set. Raises UsageError for an invalid
    log, directory or age, and propagates LogFile's errors.
    """

    def __init__(self, path: Path, prefix: str, folder: Path, older_than_ms: int, *, trust_clock: bool = False) -> None:
        require_age(older_than_ms)
        self._trust_clock = trust_clock
        self._path, self._older_than_ms = path, older_than_ms
        self._log = LogFile(path, prefix=prefix)
        if self._log.format < FORMAT:
            raise UsageError(
                f"{path} has the format of 0.2.0: run `epochfence compact --log {to_file_address(path)}` first"
            )
        self._numbers = range(self._log.topic_metadata.partition_count)
        self._archive = FileSource(path)
        self._decoder = OutputDecoder(self._archive.lookup)
        self._segments = SegmentWriter(self._archive, folder)
        self._segments.refuse_other_folder(self._archive.archive_directory)

    def close(self) -> None:
        self._log.close()

    def parameters(self) -> Parameters | None:
        """Return the parameters that the processor last ran with, or None if it has decided nothing yet."""
        rows = [row for n in self._numbers for row in self._log.query_table(n, '"key" = ?', CHECKPOINT_KEY)]
        last = max((self._decoder.checkpoint(row[1]) for row in rows), key=lambda one: one.stream_time_ms, default=None)
        return None if last is None else Parameters(last.retention_ms, last.max_body_bytes)

    def plan(self, now_ms: int) -> Archived:
        """Estimate what `run` would archive, without writing anything."""
        last, age_ms = self.parameters(), self._older_than_ms
        if last is not None and last.retention_ms != UNTIL_ARCHIVED_MS:
            age_ms = max(age_ms, last.retention_ms)
        steady_ms = now_ms if self._trust_clock else to_steady_ms(self._log, now_ms)
        forget_ms = find_safe_cutoff_ms(self._log, self._decoder, steady_ms - age_ms)
        held_by = self._held_by(now_ms - age_ms)
        # Stop at the first blocker. The records after it would all be retained anyway, and are smaller while packed.
        done = Archived(forget_ms if held_by else steady_ms - age_ms, held_by=held_by)
        done.kept = [call_id for call_id in self._not_over(now_ms - age_ms) if call_id not in held_by]
        done.delayed = sum(self._log.count_closed_between(n, forget_ms, now_ms - age_ms) for n in self._numbers)
        done.clock_step_ms = now_ms - steady_ms
        for number in self._numbers:
            done.decisions += self._log.find_offset_by_time("decisions", number, done.before_ms) - self._begin(number)
        return done

    def _held_by(self, wanted_ms: int) -> list[str]:
        """Return the ids of the calls that keep old records from expiring, oldest first.

        These are closed calls with a late effect, and open calls that depend on records from before `cutoff_ms`.
        """
        rows = [
            row for n in self._numbers for row in self._log.query_table(n, "is_late AND +closed_at_ms < ?", wanted_ms)
        ]
        late = [(closed_at_ms or 0, key.decode()) for key, _, closed_at_ms in rows]
        return [
            call_id for _, call_id in sorted([*late, *find_open_call_dependencies(self._log, self._decoder, wanted_ms)])
        ]

    def _not_over(self, wanted_ms: int) -> list[str]:
        not_closed = 'closed_at_ms IS NULL AND "key" != ?', CHECKPOINT_KEY
        calls = (self._decoder.record(row[1]) for n in self._numbers for row in self._log.query_table(n, *not_closed))
        return [
            call_id for at_ms, call_id in sorted((one.opened_at_ms, one.call_id) for one in calls) if at_ms < wanted_ms
        ]

    def _begin(self, number: int) -> int:
        return self._log.start_offset("decisions", number)

    def run(
        self, order: Order, now_ms: int, progress: Progress = lambda words: None, *, without_bodies: bool = False
    ) -> Archived:
        """Archive the old records. Raises LogError for a corrupt log or segment; only verified records are deleted."""
        size, segments = self._log.size_bytes, self._segments
        with segments.locked():
            # Check again under the lock: another run may have finished in the meantime.
            segments.refuse_other_folder(self._archive.archive_directory)
            progress("forgetting old calls")
            forget = archived.encode_command_arguments(older_than_ms=self._older_than_ms, trust_clock=self._trust_clock)
            while order(archived.EXPIRE, forget).has_more:
                pass
            done = replace(self.plan(now_ms), decisions=0)
            self._sweep(order)
            if segments.last is not None:
                done.decisions += self._delete(segments.last, order, progress)
            limits = {number: self._limit(number, done.before_ms) for number in self._numbers}
            while (path := segments.write_next(limits, FileSource(self._path).partitions, progress)) is not None:
                done.segments.append(path)
                done.decisions += self._delete(path, order, progress)
            if without_bodies:
                segments.erase_bodies(done.before_ms, progress)
        progress("shortening the file")
        while order(archived.SHRINK, archived.encode_command_arguments()).has_more:
            pass
        if without_bodies:
            progress("writing the file again")
            self._write_anew(order)
        done.size_bytes = size, self._log.size_bytes
        return done

    def _write_anew(self, order: Order) -> None:
        step, until_s = order(archived.VACUUM, archived.encode_command_arguments()), time.monotonic() + _READERS_S
        while step.has_more:
            if time.monotonic() > until_s:
                raise ClusterError(
                    f"a program reads {self._path} for a long time, so old bodies are still in the file and in its "
                    "-wal: run the command again when that program has ended"
                )
            time.sleep(0.2)
            step = order(archived.TRUNCATE_WAL, archived.encode_command_arguments())

    def _sweep(self, order: Order) -> None:
        """Delete the records that earlier runs retained for the table and that it no longer needs."""
        for number in self._numbers:
            for topic in PACKED_TOPICS:
                step = ArchiveCommandResult(self._log.start_offset(topic, number) > 0)
                while step.has_more:
                    step = order(
                        archived.SWEEP, archived.encode_command_arguments(number=number, topic=topic, start=step.result)
                    )

    def _limit(self, number: int, before_ms: int) -> int:
        """Return the `decisions` offset to archive up to. The last transaction stays, because startup needs it."""
        return min(
            self._log.find_offset_by_time("decisions", number, before_ms), self._log.end_offset("decisions", number) - 1
        )

    def _delete(self, path: Path, order: Order, progress: Progress) -> int:
        """Delete a segment's records from the log, and return the number of decisions deleted."""
        segment, deleted, folder = ExportSource(path), 0, str(self._segments.folder)
        for number in self._numbers:
            progress(f"segment {path.name}, partition {number}: deleting from the log")
            begin = self._begin(number)
            end = self._segments.compare(path, segment, number)[segment.facts.decisions_topic]
            steps = [(begin, ""), *self._steps(number, begin, end)]
            for to, chain in steps:
                order(
                    archived.DROP, archived.encode_command_arguments(number=number, to=to, chain=chain, folder=folder)
                )
            deleted += steps[-1][0] - begin
        return deleted

    def _steps(self, number: int, begin: int, end: int) -> Iterator[tuple[int, str]]:
        """Split a range of decisions at checkpoints, and yield each batch's (end offset, hash chain head)."""
        for to, checkpoint in checkpoints_in(self._archive, number, begin, end):
            if to == end or to - begin >= _DROP_DECISIONS:
                begin = to
                yield to, checkpoint.chain.decisions.hex()


def orders_to_processor(path: Path, settings: Settings, last: Parameters | None) -> Order:
    """Return a function that sends commands to the log's processor, starting one if necessary.

    A new processor inherits `last_parameters` unless `settings` sets them explicitly. Otherwise, running `archive`
    without the application's settings would change the log's retention.
    """
    options = ProcessorOptions.from_settings(settings)
    if last is not None:
        unset = {name: getattr(last, name) for name in {"retention_ms", "max_body_bytes"} - settings.model_fields_set}
        options = options._replace(parameters=options.parameters._replace(**unset))

    def order(word: bytes, value: bytes) -> ArchiveCommandResult:
        # Connect once per command, because the processor streams all decisions to every connected client.
        with closing(connect_to_processor(path, options)) as connection:
            arrived = messages.MessageParser()
            try:
                connection.settimeout(None if word == archived.VACUUM else _ANSWER_S)
                connection.sendall(
                    messages.encode_append(messages.EventToAppend(0, archived.ARCHIVE_COMMAND, word, value))
                )
                while piece := connection.recv(1 << 18):
                    for message in arrived.feed(piece):
                        if isinstance(message, messages.AppendAck):
                            # The acknowledgement reuses `partition` for `has_more`, and `offset` for the result.
                            return ArchiveCommandResult(bool(message.partition), message.offset)
                        if isinstance(message, messages.AppendNack):
                            raise message.error
            except OSError:
                pass
        raise ClusterError(f"the processor of {path} has ended or does not answer: run the command again")

    return order
