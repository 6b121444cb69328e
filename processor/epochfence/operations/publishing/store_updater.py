"""Bring the outcome publisher's state file up to date with the log, and with its archive if there is one."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from epochfence.audit.archive import LogSource, read_checkpointed_records
from epochfence.audit.segmented_archive import SegmentedArchive, list_segments
from epochfence.audit.summaries import fetch_input_events
from epochfence.errors import LogError, UsageError
from epochfence.log.archive_marks import parse_cut_checkpoint
from epochfence.log.committed_decision import decode_or_raise
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import Bounds, CommittedRecord, get_lookback_offset
from epochfence.log.kafka.reader import Stopped
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.source_log import SourceLog
from epochfence.operations.publishing.source_reader import SourceReader
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder

_BATCH_SIZE = 40_000
"""Each batch costs a sync of the file, a seek in the input topics, and a write of each call that it changes."""
_BATCH_SIZE_WITH_RESULTS = 2_000
_ARCHIVED_BATCH_BYTES = 2 << 20


class StoreUpdater:
    """Raises LogError or UsageError for missing decisions, Stopped, StoreError or ClusterError. Close `reader`.

    With `within`, `store` gets only the calls of that other store, and only the decisions that it has read.
    """

    def __init__(
        self,
        store: OutcomeStore,
        log: SourceLog,
        status: PublisherStatus,
        should_stop: Callable[[], bool],
        options: PublisherOptions,
        *,
        within: OutcomeStore | None = None,
    ) -> None:
        self._store = store
        self._within = within
        self._limits = None if within is None else within.load_positions()
        self._log = log
        self._should_stop = should_stop
        self._topic = topic = log.facts.decisions_topic
        bounds = {partition: log.partition(partition).bounds(topic) for partition in log.partitions}
        self.is_log_whole = not any(first for first, _ in bounds.values())
        positions = self._reach_log(bounds, options)
        self.reader = SourceReader(
            log.reader_config,
            topic,
            OutputDecoder(log.lookup),
            status,
            positions=positions,
            read_from={number: get_lookback_offset(positions[number], first) for number, (first, _) in bounds.items()},
            follow=options.follow,
        )
        ends = {partition: end for partition, (_, end) in bounds.items()}
        limits = ends if self._limits is None else self._limits
        self.reader.set_goal({partition: min(end, limits.get(partition, 0)) for partition, end in ends.items()})

    def _reach_log(self, bounds: Mapping[int, Bounds], options: PublisherOptions) -> dict[int, int]:
        """Read from the archive what precedes the log, and return the positions in the log."""
        directory = options.archive
        saved = self._store.load_positions()
        firsts = {partition: first for partition, (first, _) in bounds.items()}
        is_behind = any(saved.get(partition, 0) < first for partition, first in firsts.items())
        archive = self._open_archive(directory) if directory is not None and is_behind else None
        archived = (
            {} if archive is None else {number: archive.partition(number).bounds(self._topic) for number in bounds}
        )
        starts = firsts | {number: min(firsts[number], first) for number, (first, _) in archived.items()}
        if not options.skip_archived and any(start > 0 for number, start in starts.items() if number not in saved):
            raise UsageError(
                f"the first decisions of {self._topic} are archived or deleted, so their outcomes would be missing or "
                "stale: name the whole archive with --archive DIR, or add --skip-archived to go on without them"
            )
        self._store.begin_partitions(starts, wall_clock_ms())
        self._seqs = self._store.load_seqs()
        for partition, (first, end) in archived.items():
            assert archive is not None
            unread = Bounds(saved.get(partition, starts[partition]), min(end, firsts[partition]))
            if first <= unread.earliest < unread.high_watermark:
                self._read_archive(archive, partition, unread)
        positions = self._store.load_positions()
        remedy = f"name the whole archive with --archive, or delete {self._store.path} and add --skip-archived"
        if directory is not None:
            remedy = f"{directory} lacks it too, so {remedy}"
        for partition, (first, end) in bounds.items():
            if not first <= positions[partition] <= end:
                raise LogError(
                    f"{self._topic}[{partition}]@{positions[partition]}, the next decision to publish, was archived or "
                    f"deleted: {remedy}"
                )
        return positions

    def _open_archive(self, directory: Path) -> SegmentedArchive:
        if not list_segments(directory):
            raise UsageError(f"{self._topic} has been cut, but {directory} has no archive: check that it is mounted")
        archive = SegmentedArchive(directory)
        if (archive.prefix, archive.facts.decisions_topic_id) != (self._log.prefix, self._log.facts.decisions_topic_id):
            raise UsageError(f"{directory} is the archive of another log than {self._topic}: check --archive")
        return archive

    def _read_archive(self, archive: SegmentedArchive, partition: int, unread: Bounds) -> None:
        batch: list[CommittedRecord] = []
        size = 0
        for record in read_checkpointed_records(archive, partition, unread).read_or_raise(partition):
            batch.append(CommittedRecord(partition, *record[:4]))
            size += len(record.value or b"")
            if size >= _ARCHIVED_BATCH_BYTES:
                self._raise_if_stopped()
                self._apply(archive, batch, {partition: record.offset + 1})
                batch, size = [], 0
        self._apply(archive, batch, {partition: unread.high_watermark})

    def update(self) -> None:
        """Apply one fetch."""
        self._raise_if_stopped()
        batch = self.reader.fetch(_BATCH_SIZE_WITH_RESULTS if self._store.stores_results else _BATCH_SIZE)
        if batch.resume_offsets:
            self._apply(self._log, batch.records, batch.resume_offsets)

    def _raise_if_stopped(self) -> None:
        if self._should_stop():
            raise Stopped

    def _apply(self, source: LogSource, records: Iterable[CommittedRecord], positions: Mapping[int, int]) -> None:
        if (limits := self._limits) is not None:
            records = [record for record in records if record.offset < limits.get(record.partition, 0)]
        decisions = list(self._pair_with_events(source, records))
        if self._within is not None:
            known = self._within.filter_known({decision.call_id for decision, _ in decisions})
            decisions = [(decision, event) for decision, event in decisions if decision.call_id in known]
        self._store.apply_decisions(decisions, positions, self._seqs)

    def _pair_with_events(
        self, source: LogSource, records: Iterable[CommittedRecord]
    ) -> Iterator[tuple[Decision, Event | None]]:
        """Yield each decision about a call together with its input event, if available."""
        decoder = OutputDecoder(source.lookup)
        missing_starts = self._store.missing_starts
        decisions_by_partition: dict[int, list[Decision]] = {}
        for record in records:
            decision = decode_or_raise(self._topic, record, decoder)
            partition = record.partition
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
