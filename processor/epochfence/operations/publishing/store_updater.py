"""Bring the outcome publisher's state file up to date with the log, and with its archive if there is one."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from itertools import islice
from pathlib import Path

from epochfence.audit.archive import LogSource, read_checkpointed_records
from epochfence.audit.segmented_archive import SegmentedArchive, list_segments
from epochfence.audit.summaries import fetch_input_events
from epochfence.errors import LogError, UsageError
from epochfence.log.archive_marks import parse_cut_checkpoint
from epochfence.log.committed_decision import decode_committed
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import Bounds, CommittedRecord, get_lookback_offset
from epochfence.log.kafka.reader import Stopped
from epochfence.operations.publishing.source_log import SourceLog
from epochfence.operations.publishing.source_reader import SourceReader
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder

_BATCH_SIZE = 10_000
"""Each batch costs a sync of the file, and a seek in the input topics."""
_ARCHIVED_BATCH_SIZE = 1_000  # it has no limit in bytes


class StoreUpdater:
    """Raises LogError for missing decisions, Stopped, StoreError or ClusterError. The caller closes `reader`."""

    def __init__(
        self,
        store: OutcomeStore,
        log: SourceLog,
        status: PublisherStatus,
        should_stop: Callable[[], bool],
        *,
        archive: Path | None,
        follow: bool,
    ) -> None:
        self._store = store
        self._log = log
        self._should_stop = should_stop
        self._topic = topic = log.facts.decisions_topic
        bounds = {partition: log.partition(partition).bounds(topic) for partition in log.partitions}
        positions = self._reach_log(bounds, archive)
        self.reader = SourceReader(
            log.reader_config,
            topic,
            OutputDecoder(log.lookup),
            status,
            positions=positions,
            read_from={number: get_lookback_offset(positions[number], first) for number, (first, _) in bounds.items()},
            follow=follow,
        )
        self.reader.set_goal({partition: end for partition, (_, end) in bounds.items()})

    def _reach_log(self, bounds: Mapping[int, Bounds], directory: Path | None) -> dict[int, int]:
        """Read from the archive what precedes the log, and return the positions in the log."""
        saved = self._store.load_positions()
        firsts = {partition: first for partition, (first, _) in bounds.items()}
        is_behind = any(saved.get(partition, 0) < first for partition, first in firsts.items())
        archive = self._open_archive(directory) if directory is not None and is_behind else None
        archived = (
            {} if archive is None else {number: archive.partition(number).bounds(self._topic) for number in bounds}
        )
        starts = firsts | {number: min(firsts[number], first) for number, (first, _) in archived.items()}
        self._store.begin_partitions(starts, wall_clock_ms())
        self._seqs = self._store.load_seqs()
        for partition, (first, end) in archived.items():
            assert archive is not None
            unread = Bounds(saved.get(partition, starts[partition]), min(end, firsts[partition]))
            if first <= unread.earliest < unread.high_watermark:
                self._read_archive(archive, partition, unread)
        positions = self._store.load_positions()
        for partition, (first, end) in bounds.items():
            if not first <= positions[partition] <= end:
                raise LogError(
                    f"{self._topic}[{partition}]@{positions[partition]}, the next decision to publish, was archived or "
                    f"deleted: name the archive with --archive, or delete {self._store.path} to go on without it"
                )
        return positions

    def _open_archive(self, directory: Path) -> SegmentedArchive | None:
        if not list_segments(directory):
            return None
        archive = SegmentedArchive(directory)
        if (archive.prefix, archive.facts.decisions_topic_id) != (self._log.prefix, self._log.facts.decisions_topic_id):
            raise UsageError(f"{directory} is the archive of another log than {self._topic}: check --archive")
        return archive

    def _read_archive(self, archive: SegmentedArchive, partition: int, unread: Bounds) -> None:
        records = read_checkpointed_records(archive, partition, unread).read_or_raise(partition)
        while batch := [CommittedRecord(partition, *record[:4]) for record in islice(records, _ARCHIVED_BATCH_SIZE)]:
            self._raise_if_stopped()
            self._apply(archive, batch, {partition: batch[-1].offset + 1})
        self._apply(archive, [], {partition: unread.high_watermark})

    def update(self, until: Mapping[int, int] | None = None) -> None:
        """Apply one fetch, or its records before the offsets `until`."""
        self._raise_if_stopped()
        records, resume_offsets, _ = self.reader.fetch(_BATCH_SIZE)
        if until is not None:
            records = [record for record in records if record.offset < until.get(record.partition, 0)]
        if resume_offsets:
            self._apply(self._log, records, resume_offsets)

    def read_until(self, positions: Mapping[int, int]) -> None:
        with closing(self.reader):
            self.reader.set_goal(positions)
            while not self.reader.is_caught_up:
                self.update(positions)

    def _raise_if_stopped(self) -> None:
        if self._should_stop():
            raise Stopped

    def _apply(self, source: LogSource, records: Iterable[CommittedRecord], positions: Mapping[int, int]) -> None:
        decisions = list(self._pair_with_events(source, records))
        self._store.apply_decisions(decisions, positions, self._seqs)

    def _pair_with_events(
        self, source: LogSource, records: Iterable[CommittedRecord]
    ) -> Iterator[tuple[Decision, Event | None]]:
        """Yield each decision about a call together with its input event, if available."""
        decoder = OutputDecoder(source.lookup)
        missing_starts = self._store.missing_starts
        decisions_by_partition: dict[int, list[Decision]] = {}
        for record in records:
            decision, partition, _, _ = decode_committed(self._topic, record, decoder)
            # The seal misses a gap at the saved position if the checkpoint before it is lost too.
            if partition in self._seqs and decision.seq > self._seqs[partition] + 1:
                raise lost_decisions_error(self._topic, partition, self._seqs[partition] + 1)
            self._seqs[partition] = decision.seq
            if decision.checkpoint is not None:
                self._store.log_retention_ms = decision.checkpoint.retention_ms
            if partition in missing_starts:
                checkpoint = parse_cut_checkpoint(decision.input.event_id, decoder) or decision.checkpoint
                missing_starts[partition] = missing_starts[partition].narrow(decision.seq, checkpoint)
            if decision.status is not None:  # None: it concerns no existing call
                decisions_by_partition.setdefault(partition, []).append(decision)
        for partition, decisions in decisions_by_partition.items():
            yield from fetch_input_events(source, partition, decisions)
