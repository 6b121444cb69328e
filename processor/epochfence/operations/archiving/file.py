"""`epochfence archive` for a SQLite log: move old records into an archive directory while the log is in use.

The file holds the records (events and the decisions on them), and a table with the current state of each call. Clients
may read the records of any call in that table. So before last year's booking can leave the file, it must *expire*, that
is, be removed from the table.

Only the log's processor may write to the file, so `FileArchiver.run` sends it a command for each change:

1. The EXPIRE command expires the old finished calls, and `plan` picks the time to archive up to.
2. `_sweep` deletes what step 4 of earlier runs had to leave behind, if it is no longer needed.
3. `SegmentWriter.write_next` copies old records into a *segment*, the next part of the archive, and verifies it.
4. `_delete_archived_records` compares the segment with the log, byte for byte, and deletes its records from the log,
   except those that the table still needs. Steps 3 and 4 repeat until all old records are archived.
5. The SHRINK command releases the free pages. To erase bodies (call arguments and results), `_vacuum` also rewrites the
   file, because SQLite leaves deleted bytes in pages that are still in use.

A crash at any step leaves a valid log, and the next run completes the work.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from epochfence.audit.export_source import ExportSource
from epochfence.audit.live_sources import FileSource
from epochfence.engine.file.decider import discount_clock_jump
from epochfence.engine.file.expiry_cutoff import find_open_call_dependencies, find_safe_cutoff_ms
from epochfence.errors import ClusterError, UsageError
from epochfence.log.file import archive_commands, messages
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, ArchiveCommandResult, encode_command_arguments
from epochfence.log.file.database import FORMAT, LogFile
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import is_same_file, to_file_address
from epochfence.log.file.processor_launcher import connect_to_processor
from epochfence.log.file.records import PACKED_TOPICS
from epochfence.operations.archiving.continuity import RecordedArchive
from epochfence.operations.archiving.segments import (
    ArchiveResult,
    ProgressCallback,
    SegmentWriter,
    read_checkpoints,
    validate_age,
)
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS
from epochfence.settings import Settings
from epochfence.system.locks import try_lock
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder

CommandSender = Callable[[bytes, bytes], ArchiveCommandResult]
"""Runs a command in the processor, given its name and its JSON arguments."""

_DELETE_BATCH_SIZE = 1_000  # decisions per command: the processor cannot decide events while it deletes
_RECEIVE_BYTES = 256 << 10
_RESPONSE_TIMEOUT_S = 120.0
_READER_TIMEOUT_S = 60.0  # for readers that prevent truncation of the write-ahead log


class FileArchiver:
    """Archives the records of the log at `path` that are older than `older_than_ms`.

    A jump of the system clock is ignored for ten minutes, unless `trust_clock` is set. Raises UsageError for an invalid
    log, directory or age, and propagates LogFile's errors.
    """

    def __init__(
        self,
        path: Path,
        prefix: str,
        directory: Path,
        older_than_ms: int,
        *,
        trust_clock: bool = False,
        start_over: bool = False,
    ) -> None:
        validate_age(older_than_ms)
        self._trust_clock = trust_clock
        self._path, self._older_than_ms = path, older_than_ms
        self._log = LogFile(path, prefix=prefix)
        if self._log.format < FORMAT:
            address = to_file_address(path)
            raise UsageError(f"{path} has the format of 0.2.0: run `epochfence compact --log {address}` first")
        self._partitions = range(self._log.topic_metadata.partition_count)
        self._source_log = FileSource(path)
        self._decoder = OutputDecoder(self._source_log.lookup)
        self._segments = SegmentWriter(self._source_log, directory, start_over=start_over)
        self._validate_directory()

    def _validate_directory(self) -> None:
        recorded = self._log.get_metadata(ARCHIVE_DIRECTORY_KEY)
        self._segments.validate_directory(RecordedArchive(Path(recorded) if recorded else None, end_offsets={}))

    def close(self) -> None:
        self._log.close()

    def read_parameters(self) -> Parameters | None:
        """Return the parameters that the processor last ran with, or None if it has decided nothing yet."""
        rows = self._query_table('"key" = ?', CHECKPOINT_KEY)
        checkpoints = (self._decoder.decode_checkpoint(value) for _, value, _ in rows)
        newest = max(checkpoints, key=lambda checkpoint: checkpoint.stream_time_ms, default=None)
        return None if newest is None else Parameters(newest.retention_ms, newest.max_body_bytes)

    def _query_table(self, condition: str, parameter: bytes | int) -> Iterator[tuple[bytes, bytes, int | None]]:
        """Yield (key, value, closed_at_ms) for the matching table rows of all partitions.

        Each partition also has a row under CHECKPOINT_KEY, with the processor's position and parameters.
        """
        for partition in self._partitions:
            yield from self._log.query_table(partition, condition, parameter)

    def plan(self, now_ms: int) -> ArchiveResult:
        """Estimate what `run` would archive, without writing anything.

        Three times are involved, which are normally equal. From the latest to the earliest:

        - `old_before_ms`: what is old according to the system clock.
        - `surely_old_before_ms`: the same, but ignoring a recent forward jump of that clock, which may be a mistake.
        - `expire_before_ms`: how far calls can really expire. They expire in the order in which they closed, so one
          that must stay blocks all later ones.

        The archive ends at `expire_before_ms` if there is such a call, and otherwise at `surely_old_before_ms`.
        """
        parameters = self.read_parameters()
        age_ms = self._older_than_ms
        if parameters is not None and parameters.retention_ms != RETAIN_UNTIL_ARCHIVED_MS:
            age_ms = max(age_ms, parameters.retention_ms)
        old_before_ms = now_ms - age_ms
        trusted_now_ms = now_ms if self._trust_clock else discount_clock_jump(self._log, now_ms)
        surely_old_before_ms = trusted_now_ms - age_ms
        expire_before_ms = find_safe_cutoff_ms(self._log, self._decoder, surely_old_before_ms)
        blocked_by = self._find_blockers(old_before_ms)
        # Archiving past a blocker would make the file grow. The calls after it have not expired, so their records would
        # stay, and would be moved out of compressed batches into individual rows.
        cutoff_ms = expire_before_ms if blocked_by else surely_old_before_ms
        open_ids = [call_id for call_id in self._find_old_open_calls(old_before_ms) if call_id not in blocked_by]
        result = ArchiveResult(cutoff_ms, blocked_by=blocked_by, open_call_ids=open_ids)
        result.clock_jump_ms = now_ms - trusted_now_ms
        for partition in self._partitions:
            result.unexpired_count += self._log.count_closed_between(partition, expire_before_ms, old_before_ms)
        for partition in self._partitions:
            end = self._log.find_offset_by_time("decisions", partition, cutoff_ms)
            result.decision_count += end - self._log.start_offset("decisions", partition)
        return result

    def _find_blockers(self, cutoff_ms: int) -> list[str]:
        """Return the ids of the calls that keep old records from expiring, oldest first.

        These are closed calls whose tool took effect too late, and whose effect may still exist (`is_late`), and open
        calls that need records from before `cutoff_ms`.
        """
        # The unary + keeps SQLite from choosing an index on closed_at_ms.
        rows = self._query_table("is_late AND +closed_at_ms < ?", cutoff_ms)
        blockers = [(closed_at_ms or 0, key.decode()) for key, _, closed_at_ms in rows]
        blockers += find_open_call_dependencies(self._log, self._decoder, cutoff_ms)
        return [call_id for _, call_id in sorted(blockers)]

    def _find_old_open_calls(self, cutoff_ms: int) -> list[str]:
        rows = self._query_table('closed_at_ms IS NULL AND "key" != ?', CHECKPOINT_KEY)
        calls = (self._decoder.decode_record(value) for _, value, _ in rows)
        oldest_first = sorted((call.opened_at_ms, call.call_id) for call in calls)
        return [call_id for opened_at_ms, call_id in oldest_first if opened_at_ms < cutoff_ms]

    def run(
        self,
        send_command: CommandSender,
        now_ms: int,
        progress: ProgressCallback = lambda message: None,
        *,
        without_bodies: bool = False,
    ) -> ArchiveResult:
        """Archive the old records. Raises LogError for a corrupt log or segment; only verified records are deleted."""
        size_before, segments = self._log.size_bytes, self._segments
        with segments.locked(), _exclude_other_archivers(self._path):
            # Check again under the lock: another run may have finished in the meantime.
            self._validate_directory()
            progress("forgetting old calls")
            arguments = encode_command_arguments(older_than_ms=self._older_than_ms, trust_clock=self._trust_clock)
            while send_command(archive_commands.EXPIRE, arguments).has_more:
                pass
            result = replace(self.plan(now_ms), decision_count=0)
            self._sweep(send_command)
            if segments.last_segment is not None:
                # The previous run may have crashed between writing this segment and deleting its records.
                result.decision_count += self._delete_archived_records(segments.last_segment, send_command, progress)
            ends = {partition: self._find_end_offset(partition, result.cutoff_ms) for partition in self._partitions}
            while (path := segments.write_next(ends, FileSource(self._path).partitions, progress)) is not None:
                result.segments.append(path)
                result.decision_count += self._delete_archived_records(path, send_command, progress)
            if without_bodies:
                segments.erase_bodies(result.cutoff_ms, progress)
        progress("shortening the file")
        while send_command(archive_commands.SHRINK, encode_command_arguments()).has_more:
            pass
        if without_bodies:
            progress("writing the file again")
            self._vacuum(send_command)
        result.size_bytes = size_before, self._log.size_bytes
        return result

    def _vacuum(self, send_command: CommandSender) -> None:
        response = send_command(archive_commands.VACUUM, encode_command_arguments())
        deadline_s = time.monotonic() + _READER_TIMEOUT_S
        while response.has_more:
            if time.monotonic() > deadline_s:
                raise ClusterError(
                    f"another program is still reading {self._path}, so old bodies are still in the file and in its "
                    "-wal: run the command again after that program exits"
                )
            time.sleep(0.2)
            response = send_command(archive_commands.TRUNCATE_WAL, encode_command_arguments())

    def _sweep(self, send_command: CommandSender) -> None:
        for partition in self._partitions:
            for topic in PACKED_TOPICS:  # the file stores their records in compressed batches
                response = ArchiveCommandResult(has_more=self._log.start_offset(topic, partition) > 0)
                while response.has_more:
                    arguments = encode_command_arguments(number=partition, topic=topic, start=response.result)
                    response = send_command(archive_commands.SWEEP, arguments)  # `result` is where to resume

    def _find_end_offset(self, partition: int, cutoff_ms: int) -> int:
        """Return the `decisions` offset to archive up to. The last transaction stays, because startup needs it."""
        cutoff_offset = self._log.find_offset_by_time("decisions", partition, cutoff_ms)
        return min(cutoff_offset, self._log.end_offset("decisions", partition) - 1)

    def _delete_archived_records(self, path: Path, send_command: CommandSender, progress: ProgressCallback) -> int:
        """Delete a segment's records from the log, and return the number of decisions deleted."""
        segment = ExportSource(path)
        directory = str(self._segments.directory)
        deleted = 0
        for partition in self._partitions:
            progress(f"segment {path.name}, partition {partition}: deleting from the log")
            begin = self._log.start_offset("decisions", partition)
            verified_end_offsets = self._segments.compare_with_log(path, segment, partition)
            end = verified_end_offsets[segment.facts.decisions_topic]
            # The first batch is empty. It records the archive's directory, even if there is nothing to delete.
            batches = [(begin, ""), *self._iter_batch_ends(partition, begin, end)]
            for batch_end, chain_hash in batches:
                arguments = encode_command_arguments(number=partition, to=batch_end, chain=chain_hash, folder=directory)
                send_command(archive_commands.DROP, arguments)
            last_batch_end, _ = batches[-1]
            deleted += last_batch_end - begin
        return deleted

    def _iter_batch_ends(self, partition: int, begin: int, end: int) -> Iterator[tuple[int, str]]:
        """Split a range of decisions at transaction ends, and yield each batch's (end offset, running hash).

        The processor deletes a batch only if the log has the same hash at that offset.
        """
        for batch_end, checkpoint in read_checkpoints(self._source_log, partition, begin, end):
            if batch_end == end or batch_end - begin >= _DELETE_BATCH_SIZE:
                begin = batch_end
                yield batch_end, checkpoint.chain.decisions.hex()


@contextmanager
def _exclude_other_archivers(path: Path) -> Iterator[None]:
    """Lock the log against runs with other directories. Raises UsageError if one is under way, or OSError."""
    lock_path = path.with_name(f"{path.name}-archiving")
    descriptor = os.open(lock_path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        # The holder removes the file, so a lock on a removed one excludes nobody.
        if not try_lock(descriptor) or not is_same_file(lock_path, descriptor):
            raise UsageError(f"another `epochfence archive` is archiving {path}: wait for it to finish")
        try:
            yield
        finally:
            lock_path.unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def make_command_sender(path: Path, settings: Settings, last_parameters: Parameters | None) -> CommandSender:
    """Return a function that sends commands to the log's processor, starting one if necessary.

    A new processor inherits `last_parameters` unless `settings` sets them explicitly. Otherwise, running `archive`
    without the application's settings would change the log's retention.
    """
    options = ProcessorOptions.from_settings(settings)
    if last_parameters is not None:
        unset_names = {"retention_ms", "max_body_bytes"} - settings.model_fields_set
        inherited = {name: getattr(last_parameters, name) for name in unset_names}
        options = options._replace(parameters=options.parameters._replace(**inherited))

    def send_command(command: bytes, arguments: bytes) -> ArchiveCommandResult:
        # Connect once per command, because the processor streams all decisions to every connected client.
        with closing(connect_to_processor(path, options)) as connection, suppress(OSError):
            parser = messages.MessageParser()
            connection.settimeout(None if command == archive_commands.VACUUM else _RESPONSE_TIMEOUT_S)
            request = messages.EventToAppend(0, archive_commands.ARCHIVE_COMMAND, command, arguments)
            connection.sendall(messages.encode_append(request))
            while chunk := connection.recv(_RECEIVE_BYTES):
                for message in parser.feed(chunk):
                    if isinstance(message, messages.AppendAck):
                        # The acknowledgement reuses `partition` for `has_more`, and `offset` for the result.
                        return ArchiveCommandResult(bool(message.partition), message.offset)
                    if isinstance(message, messages.AppendNack):
                        raise message.error
        raise ClusterError(f"the processor of {path} has exited or is not responding: run the command again")

    return send_command
