"""Bring the outcome publisher's state file up to date with the log, and with its archive if there is one."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from epochfence.audit.archive import LogSource, read_checkpointed_records
from epochfence.audit.segmented_archive import SegmentedArchive, list_segments
from epochfence.audit.summaries import fetch_input_events
from epochfence.errors import LogError, UsageError
from epochfence.log.archive_marks import parse_cut_checkpoint
from epochfence.log.committed_decision import decode_or_raise
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import Bounds, CommittedRecord, get_lookback_offset
from epochfence.log.kafka.reader import Stopped
from epochfence.operations.publishing.forwarded_undos import UndoExchange, UndoRange
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.other_partitions import OtherPartitions
from epochfence.operations.publishing.source_log import SourceLog
from epochfence.operations.publishing.source_reader import SourceReader
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import EventType, Outcome
from epochfence.system.clock import wall_clock_ms
from epochfence.system.gc_tuning import paused_gc
from epochfence.wire.call_names import LONG_UNDO_PREFIX, UNDO_PREFIX
from epochfence.wire.codec import OutputDecoder, build_event_decoders

_BATCH_SIZE = 40_000
"""Each batch costs a sync of the file, a seek in the input topics, and a write of each call that it changes."""
_BATCH_SIZE_WITH_RESULTS = 2_000
_ARCHIVED_BATCH_BYTES = 2 << 20
_UNDO_PREFIXES: Final = (UNDO_PREFIX, LONG_UNDO_PREFIX)


class StoreUpdater:
    """Raises LogError or UsageError for missing decisions, Stopped, StoreError or ClusterError. Close it.

    One of several shards needs an `exchange`. With `within`, `store` gets only the calls of that other store, and only
    the decisions that it has read in the shard's own partitions.
    """

    def __init__(
        self,
        store: OutcomeStore,
        log: SourceLog,
        status: PublisherStatus,
        should_stop: Callable[[], bool],
        options: PublisherOptions,
        *,
        exchange: UndoExchange | None = None,
        within: OutcomeStore | None = None,
    ) -> None:
        self._store = store
        self._exchange = exchange
        self._within = within
        self._limits = None if within is None else within.load_positions()
        self._log = log
        self._status = status
        self._should_stop = should_stop
        self._follow = options.follow
        self._shard = options.shard
        self._batch_size = _BATCH_SIZE_WITH_RESULTS if store.stores_results else _BATCH_SIZE
        self._topic = topic = log.facts.decisions_topic
        self._own = set(options.shard.list_partitions(log.facts.partition_count))
        partitions = sorted(self._own if exchange is None else log.partitions)
        bounds = {partition: log.partition(partition).bounds(topic) for partition in partitions}
        self.is_log_whole = not any(first for first, _ in bounds.values())
        positions = self._reach_log(bounds, options)
        status.record_start(topic, positions)
        ends = {partition: end for partition, (_, end) in bounds.items()}
        limits = ends if self._limits is None else self._limits
        self._goal = {partition: min(end, limits.get(partition, 0)) for partition, end in ends.items()}
        self._positions = {number: positions[number] for number in sorted(self._own)}
        if exchange is not None:
            exchange.begin_at(self._positions)
        self._others = OtherPartitions(
            {number: offset for number, offset in positions.items() if number not in self._own},
            ends,
            store.missing_starts,
            open_reader=self._open_reader,
            fetch_ends=log.fetch_ends,
        )
        self._reader = self._open_reader(self._positions, bounds)

    def _open_reader(self, positions: Mapping[int, int], bounds: Mapping[int, Bounds] | None = None) -> SourceReader:
        bounds = bounds or {number: self._log.partition(number).bounds(self._topic) for number in positions}
        return SourceReader(
            self._log.reader_config,
            self._topic,
            OutputDecoder(self._log.lookup),
            self._status,
            positions=dict(positions),
            read_from={number: get_lookback_offset(start, bounds[number][0]) for number, start in positions.items()},
            follow=self._follow,
        )

    @property
    def offsets(self) -> dict[int, int]:
        """How far the store knows each partition."""
        return self._reader.offsets | self._others.offsets

    @property
    def is_caught_up(self) -> bool:
        """Whether it has read what the log had at its start, or at the last `aim_at_end`."""
        return all(offset >= self._goal[partition] for partition, offset in self.offsets.items())

    def aim_at_end(self) -> None:
        self._goal = self._log.fetch_ends(list(self._goal))

    def close(self) -> None:
        self._others.close()
        self._reader.close()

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
        with paused_gc():
            self._update()

    def _update(self) -> None:
        was_behind = self._exchange is not None and not self.is_caught_up
        batch = self._reader.fetch(self._batch_size)
        if batch.resume_offsets:
            self._apply(self._log, batch.records, batch.resume_offsets, self._exchange)
            self._positions.update(batch.resume_offsets)
        if self._exchange is not None:
            # The other shards probably wait for the same offsets, and this one may exit when it has reached them.
            self._exchange.send(self._positions, self._seqs, is_urgent=was_behind)
            self._apply_ranges(self._exchange.receive())
            unforwarded = self._others.read_log(self._batch_size)
            if unforwarded is not None and unforwarded.resume_offsets:
                self._apply(self._log, unforwarded.records, unforwarded.resume_offsets)

    def _raise_if_stopped(self) -> None:
        if self._should_stop():
            raise Stopped

    def _apply(
        self,
        source: LogSource,
        records: list[CommittedRecord],
        positions: Mapping[int, int],
        forward_to: UndoExchange | None = None,
    ) -> None:
        if (limits := self._limits) is not None:
            records = [record for record in records if record.offset < limits.get(record.partition, 0)]
        decisions_by_partition, undo_records = self._decode(source, records)
        pairs: list[tuple[Decision, Event | None]] = []
        for partition, decisions in decisions_by_partition.items():
            events = self._fetch_events(source, partition, decisions)
            for decision in decisions:
                event = events.get(decision.seq)
                if undo_records and (record := undo_records.get((partition, decision.seq))) is not None:
                    if forward_to is not None:
                        forward_to.add(record, decision, event)
                    if not self._shard.needs(decision.call_id, source.facts.partition_count):
                        continue
                pairs.append((decision, event))
        if self._within is not None:
            known = self._within.filter_known({decision.call_id for decision, _ in pairs})
            pairs = [(decision, event) for decision, event in pairs if decision.call_id in known]
        self._store.apply_decisions(pairs, positions, self._seqs)

    def _fetch_events(self, source: LogSource, partition: int, decisions: list[Decision]) -> dict[int, Event | None]:
        """By seq. Unless results are stored, only the payload of a failure matters, so `results` is rarely read."""
        if not self._store.stores_results:
            decisions = [
                one for one in decisions if one.event is not EventType.RESULT or one.outcome is Outcome.FAILURE
            ]
        return {decision.seq: event for decision, event in fetch_input_events(source, partition, decisions)}

    def _decode(
        self, source: LogSource, records: list[CommittedRecord]
    ) -> tuple[dict[int, list[Decision]], dict[tuple[int, int], CommittedRecord]]:
        """Return the decisions that a shard may need, and the records of the undos among them by partition and seq."""
        decoder = OutputDecoder(source.lookup)
        missing_starts = self._store.missing_starts
        is_sharded = self._shard.count > 1
        decisions_by_partition: dict[int, list[Decision]] = {}
        undo_records: dict[tuple[int, int], CommittedRecord] = {}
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
            if decision.status is None:  # it concerns no existing call
                continue
            if is_sharded and decision.call_id.startswith(_UNDO_PREFIXES):
                undo_records[partition, decision.seq] = record
            elif is_sharded and partition not in self._own:
                continue
            decisions_by_partition.setdefault(partition, []).append(decision)
        return decisions_by_partition, undo_records

    def _apply_ranges(self, ranges: list[UndoRange]) -> None:
        pairs: list[tuple[Decision, Event | None]] = []
        positions: dict[int, int] = {}
        for received in ranges:
            accepted = self._others.accept(received)
            if accepted is None:
                continue
            pairs += self._decode_undos(accepted)
            positions[accepted.partition] = accepted.end
            if accepted.last_seq is None:
                self._seqs.pop(accepted.partition, None)
            else:
                self._seqs[accepted.partition] = accepted.last_seq
        if positions:
            self._store.apply_decisions(pairs, positions, self._seqs)
            self._status.record_gaps(self._topic, {}, positions)

    def _decode_undos(self, found: UndoRange) -> Iterator[tuple[Decision, Event | None]]:
        decoder = OutputDecoder(self._log.lookup)
        event_decoders = dict(zip(self._log.facts.input_topics, build_event_decoders(self._log.lookup), strict=True))
        for undo in found.undos:
            record = CommittedRecord(found.partition, undo.offset, 0, None, undo.decision)
            decision = decode_or_raise(self._topic, record, decoder)
            yield decision, event_decoders[decision.input.topic](None, undo.event)
