"""`epochfence archive` for Kafka: move old records into an archive directory.

The processor reads events about tool calls, writes a decision for each, and keeps the state of every unexpired call in
a compacted topic, the *table*. It must always be able to rebuild the table from the events and decisions, so age alone
does not make a record safe to delete. Suppose that records older than 90 days are to go, but a booking from 100 days
ago still awaits its undo. Kafka can only delete a prefix, so its partition must stay from that booking on.

The point before which a partition is deleted is its *cut*. It is always at a *checkpoint*, which ends a processor
transaction and gives the matching offsets of all input topics. `ClusterArchiver.run` works as follows:

1. `_send_and_wait` sends a no-op event to each partition, because an idle partition does not expire its old calls.
2. `_read_retention_needs` finds open calls that need older records, as an undo needs the call that it reverses. Those
   can be in any partition, so the oldest need moves the cutoff time back for all of them.
3. `_prepare_cuts` finds each partition's last checkpoint before that time which keeps what its table needs. Calls that
   open meanwhile come after the cut anyway.
4. `_send_events` records each cut in another no-op event, which tells a rebuild of the table where to start.
5. `SegmentWriter.write_next` copies records from before the cuts into a segment of the archive, and verifies it.
6. `_delete_archived_records` compares the segment with Kafka and deletes the originals. Decisions go first, because a
   decision cannot be verified without its event.

A crash at any step leaves a valid log. The next run repeats step 6 for the last segment.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial, reduce
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import KafkaError, Message, Producer, TopicPartition

from epochfence.audit.archive import ClusterSource, Extent, read_sealed
from epochfence.audit.export_reading import ExportSource
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import LogError
from epochfence.log import retention_needs
from epochfence.log.archive_marks import build_archive_query, needs_only_newest_entry
from epochfence.log.interface import LogRecord, iter_search_starts
from epochfence.log.kafka.acls_by_role import TOPIC, find_missing_acls, raise_for_missing_acls
from epochfence.log.kafka.admin_requests import (
    RESPONSE_TIMEOUT_S,
    call_kafka,
    no_response_error,
    translate_kafka_error,
    wait_for_response,
)
from epochfence.log.kafka.archive_location import archive_location_key
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import open_client, sender_config
from epochfence.log.topics import SCHEMAS
from epochfence.logger import Logger
from epochfence.operations.archiving.ledgers import BlockingLedgers, LedgerCarryover
from epochfence.operations.archiving.segments import (
    ArchiveResult,
    ProgressCallback,
    SegmentWriter,
    read_checkpoints,
    validate_age,
)
from epochfence.operations.consumer_group_lag import has_members
from epochfence.protocol import ledgers
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, encode_event
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

log = Logger()

_TABLE_TIMEOUT_S = 30.0
"""How long to wait for the processor to decide the archiver's events and write the table."""
_POLL_INTERVAL_S = 0.25
_NO_LIMIT = 1 << 62


class _CutLimit(NamedTuple):
    """The oldest record that a cut must keep, given in whichever of three ways is known."""

    offset: int = _NO_LIMIT
    """An offset in the input topic `tool-calls`."""
    seq: int = _NO_LIMIT
    """A decision's sequence number within its partition."""
    time_ms: int = _NO_LIMIT

    def allows(self, cut: Checkpoint) -> bool:
        return _get_next_call_offset(cut) <= self.offset and cut.seq < self.seq and cut.stream_time_ms < self.time_ms

    def intersect(self, other: "_CutLimit") -> "_CutLimit":
        return _CutLimit(min(self.offset, other.offset), min(self.seq, other.seq), min(self.time_ms, other.time_ms))


class _Cut(NamedTuple):
    end_offset: int
    """The first offset of `decisions` that stays in the log."""
    checkpoint: Checkpoint | None
    """The last archived checkpoint, or None if nothing can be archived."""
    decision_count: int
    blocked_by: list[str]
    """The keys of the table rows that prevent a later cut."""
    carryovers: list[LedgerCarryover]
    """Writes that would allow a later cut. `_prepare_cuts` explains and sends them."""


class ClusterArchiver:
    """Archives the records that are older than `older_than_ms`. Only verified records are ever deleted.

    Raises UsageError for invalid topics, directory or age, LogError for a corrupt log or segment, and AccessError or
    ClusterError if a Kafka request fails.
    """

    _producer: Producer  # opened by `run`, since `plan` writes nothing

    def __init__(self, settings: Settings, bootstrap: str, directory: Path, older_than_ms: int) -> None:
        validate_age(older_than_ms)
        self._settings, self._bootstrap, self._older_than_ms = settings, bootstrap, older_than_ms
        self._admin = open_admin(settings, bootstrap)
        self._log = ClusterSource(settings, bootstrap)
        self._topics = self._log.facts
        self._decoder = OutputDecoder(self._log.lookup)
        self._segments = SegmentWriter(self._log, directory)
        self._recorded_directory = self._log.archive_directory
        self._segments.validate_directory(self._recorded_directory)

    def plan(self, now_ms: int) -> ArchiveResult:
        """Estimate what `run` would archive, without writing anything."""
        needs = self._read_retention_needs(now_ms - self._older_than_ms)
        cutoff_ms = needs[0].since_ms if needs else now_ms - self._older_than_ms
        retained_ids = self._read_retained_call_ids(cutoff_ms, now_ms)
        partitions = self._log.partitions
        cuts = [self._find_cut(partition, cutoff_ms, now_ms, retained_ids, dry_run=True) for partition in partitions]
        return ArchiveResult(cutoff_ms, sum(cut.decision_count for cut in cuts), blocked_by=_list_blockers(needs, cuts))

    def run(
        self, now_ms: int, progress: ProgressCallback = lambda message: None, *, without_bodies: bool = False
    ) -> ArchiveResult:
        """Archive the old records. `without_bodies` also erases call arguments and results from the segments."""
        raise_for_missing_acls("archiver", find_missing_acls(self._admin, "archiver", self._log.prefix, [TOPIC]))
        self._producer = open_client(Producer, sender_config(self._settings, self._bootstrap))
        with self._segments.locked():
            # Check again under the lock: another run may have finished in the meantime.
            self._segments.validate_directory(self._recorded_directory)
            progress("reading the table")
            count = self._topics.partition_count
            noop_events = [build_archive_query(partition, count, now_ms) for partition in range(count)]
            broker_ms = self._send_and_wait(noop_events)
            # Use the earlier clock, so that one clock running ahead cannot archive recent records.
            result = ArchiveResult(min(now_ms, broker_ms) - self._older_than_ms)
            if needs := self._read_retention_needs(result.cutoff_ms):
                result.cutoff_ms = needs[0].since_ms
            if (last_segment := self._segments.last_segment) is not None:
                # The previous run may have crashed between writing this segment and deleting its records.
                self._delete_archived_records(last_segment, progress)
            cuts = self._prepare_cuts(result.cutoff_ms, min(now_ms, broker_ms))
            result.decision_count = sum(cut.decision_count for cut in cuts.values())
            result.blocked_by = _list_blockers(needs, cuts.values())
            checkpoints = {partition: cut.checkpoint for partition, cut in cuts.items() if cut.checkpoint is not None}
            cut_events = [build_archive_query(partition, count, now_ms, cut) for partition, cut in checkpoints.items()]
            self._send_events(cut_events)
            end_offsets = {partition: cut.end_offset for partition, cut in cuts.items()}
            while (path := self._segments.write_next(end_offsets, self._read_log_extents(), progress)) is not None:
                result.segments.append(path)
                self._delete_archived_records(path, progress)
            if without_bodies:
                self._segments.erase_bodies(result.cutoff_ms, progress)
        return result

    # ---- Choosing the cuts -------------------------------------------------------------------------------------------

    def _read_retention_needs(self, cutoff_ms: int) -> list[retention_needs.RetentionNeed]:
        """Return the open calls that depend on records from before `cutoff_ms`, oldest dependency first."""
        open_calls: dict[str, CallRecord] = {}
        retention_ms = 0
        for partition, record in self._read_all_table_records():
            key = (record.key or b"").decode(errors="replace")
            open_calls.pop(key, None)
            if record.key == CHECKPOINT_KEY:
                if (checkpoint := self._decode_checkpoint(partition, record)) is not None:
                    retention_ms = checkpoint.retention_ms
            elif record.value is not None and (call := self._decode_call(partition, record)).closed_at_ms is None:
                open_calls[key] = call
        # Second pass: load only the records that the open calls depend on.
        dependency_keys = {key for call in open_calls.values() for key in retention_needs.get_dependency_keys(call)}
        dependencies = self._read_calls(dependency_keys) if dependency_keys else {}
        needs = retention_needs.find_retention_needs(open_calls.values(), dependencies, retention_ms)
        return [need for need in needs if need.since_ms < cutoff_ms]

    def _read_calls(self, keys: set[str]) -> dict[str, CallRecord]:
        calls: dict[str, CallRecord] = {}
        for partition, record in self._read_all_table_records():
            if (key := (record.key or b"").decode(errors="replace")) in keys:
                calls.pop(key, None)
                if record.value is not None:
                    calls[key] = self._decode_call(partition, record)
        return calls

    def _read_all_table_records(self) -> Iterator[tuple[int, LogRecord]]:
        topic = self._topics.table_topic
        for partition in self._log.partitions:
            history = self._log.partition(partition)
            for record in history.read(topic, *history.bounds(topic)):
                yield partition, record

    def _read_retained_call_ids(self, cutoff_ms: int, now_ms: int) -> set[str]:
        """Return the ids of all calls that opened before roughly `cutoff_ms` and have not expired by `now_ms`."""
        retained_ids = set[str]()
        for partition in self._log.partitions:
            history = self._log.partition(partition)
            end = fetch_offset_for_time(history, self._topics.decisions_topic, cutoff_ms + MAX_CLOCK_SKEW_MS)
            table_checkpoint, records = self._read_table(partition, end)
            retained_since_ms = 0 if table_checkpoint is None else now_ms - table_checkpoint.retention_ms
            retained_ids.update(call.call_id for call in records if (call.closed_at_ms or now_ms) >= retained_since_ms)
        return retained_ids

    def _prepare_cuts(self, cutoff_ms: int, now_ms: int) -> dict[int, _Cut]:
        """Find each partition's cut, moving long-lived ledgers out of its way where possible.

        Besides calls, the table has rows for *ledgers*: append-only lists, such as the calls of one conversation. A
        ledger can stay in use for years, and its first entry would block the cut for as long. The remedy is a
        *carryover*, a new entry that readers never look behind:

        - The ledger of a deduplication key gets a copy of its newest entry.
        - An idle conversation gets an "archived" mark, unless it lists an unexpired call (one of `retained_ids`).

        The first search proposes the carryovers. Once they are written, their partitions are searched again.
        """
        retained_ids = self._read_retained_call_ids(cutoff_ms, now_ms)
        find_cut = partial(self._find_cut, cutoff_ms=cutoff_ms, now_ms=now_ms, retained_ids=retained_ids)
        cuts = {partition: find_cut(partition) for partition in self._log.partitions}
        requests = [carryover.build_request(now_ms) for cut in cuts.values() for carryover in cut.carryovers]
        if requests:
            self._send_and_wait(requests)
        return {partition: find_cut(partition) if cut.carryovers else cut for partition, cut in cuts.items()}

    def _find_cut(
        self, partition: int, cutoff_ms: int, now_ms: int, retained_ids: set[str], *, dry_run: bool = False
    ) -> _Cut:
        """Find the latest checkpoint before `cutoff_ms` that keeps the records of every row in the partition's table.

        A dry run has sent no events, so it simulates what they would have changed by `now_ms`.
        """
        history, topic = self._log.partition(partition), self._topics.decisions_topic
        bounds = history.bounds(topic)
        begin, end = bounds.earliest, fetch_offset_for_time(history, topic, cutoff_ms)
        table_checkpoint, records = self._read_table(partition, end)
        newest = deque(read_checkpoints(self._log, partition, begin, end), maxlen=1)
        if table_checkpoint is None or not newest:
            return _Cut(begin, checkpoint=None, decision_count=0, blocked_by=[], carryovers=[])
        _, ideal_cut = newest[0]

        # By age alone, that would be the cut. But each row of the table sets a limit.
        retained_since_ms = now_ms - table_checkpoint.retention_ms
        if dry_run:  # the no-op event would have expired the older rows
            records = [record for record in records if (record.closed_at_ms or now_ms) >= retained_since_ms]
        records.sort(key=lambda record: record.opened_at_ms)
        limits = {record.call_id: _get_cut_limit(record) for record in records}

        # Propose carryovers for the ledgers in the way. One that already has an "archived" mark needs nothing older.
        blocking_ledgers = BlockingLedgers(record for record in records if not limits[record.call_id].allows(ideal_cut))
        idle_since_ms = min(cutoff_ms, retained_since_ms)
        blocking_ledgers.scan(read_sealed(self._log, partition, bounds), self._decoder, idle_since_ms, retained_ids)
        limits |= {key: _CutLimit(seq=seq) for key, seq in blocking_ledgers.mark_seqs.items()}
        if dry_run:  # the proposed carryovers would have lifted these limits
            limits |= {carryover.record.call_id: _CutLimit() for carryover in blocking_ledgers.carryovers}

        # A restarting processor needs the transaction that last updated the table, so that must stay too. In a dry run,
        # it would have been that of the no-op event, one decision later.
        recovery_limit = _CutLimit(seq=table_checkpoint.seq + (1 if dry_run else 0))
        tightest = reduce(_CutLimit.intersect, limits.values(), recovery_limit)

        candidates = newest if tightest.allows(ideal_cut) else read_checkpoints(self._log, partition, begin, end)
        cut_offset, cut = begin, None
        for offset, checkpoint in candidates:
            if tightest.allows(checkpoint):
                cut_offset, cut = offset, checkpoint
        blocked_by = [key for key, limit in limits.items() if not limit.allows(ideal_cut)]
        decision_count = 0 if cut is None else cut.seq - self._read_first_seq(partition, begin, cut_offset) + 1
        return _Cut(cut_offset, cut, decision_count, blocked_by, blocking_ledgers.carryovers)

    def _read_first_seq(self, partition: int, begin: int, end: int) -> int:
        first = next(self._log.partition(partition).read(self._topics.decisions_topic, begin, end))
        return self._decoder.peek(first.value).seq

    def _read_table(self, partition: int, end: int) -> tuple[Checkpoint | None, list[CallRecord]]:
        """Return the table's checkpoint, and the calls and ledgers that may have a decision before offset `end`."""
        history, topic = self._log.partition(partition), self._topics.table_topic
        log_end = history.bounds(self._topics.decisions_topic).high_watermark
        # A row's `incarnation` is the `tool-calls` offset of the event that created it. If the processor had not
        # reached that event by the first checkpoint from `end` on, the row has no decision before `end`.
        later_checkpoints = read_checkpoints(self._log, partition, end, log_end)
        max_incarnation = next((_get_next_call_offset(checkpoint) for _, checkpoint in later_checkpoints), _NO_LIMIT)
        table_checkpoint = None
        old_calls: dict[bytes | None, CallRecord] = {}
        for record in history.read(topic, *history.bounds(topic)):
            old_calls.pop(record.key, None)
            if record.key == CHECKPOINT_KEY:
                table_checkpoint = self._decode_checkpoint(partition, record)
            elif record.value is not None:
                call = self._decode_call(partition, record)
                if (call.incarnation or 0) <= max_incarnation:
                    call.arguments = call.evidence = None  # saves memory
                    old_calls[record.key] = call
        return table_checkpoint, list(old_calls.values())

    def _decode_call(self, partition: int, record: LogRecord) -> CallRecord:
        try:
            return self._decoder.decode_record(record.value or b"")
        except DecodeError:
            raise self._unreadable_record_error(partition, record) from None

    def _decode_checkpoint(self, partition: int, record: LogRecord) -> Checkpoint | None:
        try:
            return None if record.value is None else self._decoder.decode_checkpoint(record.value)
        except DecodeError:
            raise self._unreadable_record_error(partition, record) from None

    def _unreadable_record_error(self, partition: int, record: LogRecord) -> LogError:
        where = f"{self._topics.table_topic}[{partition}]@{record.offset}"
        return LogError(f"{where} cannot be read, so nothing is archived: `epochfence repair` builds the table again")

    # ---- Sending events ----------------------------------------------------------------------------------------------

    def _send_and_wait(self, events: Iterable[Event]) -> int:
        """Send events and, if a processor is running, wait until the table reflects them. Return the broker time."""
        sent = self._send_events(events)
        deadline_s = time.monotonic() + _TABLE_TIMEOUT_S
        pending = {(message.topic(), message.partition() or 0): message.offset() or 0 for message in sent}
        if not has_members(self._admin, f"{self._log.prefix}processor"):
            deadline_s = 0.0  # no processor is running, so check once and do not wait
        while pending := {tp: offset for tp, offset in pending.items() if not self._is_in_table(*tp, offset)}:
            if time.monotonic() > deadline_s:
                log.warning("no processor decides, so the calls that it has not forgotten yet stay in the log")
                break
            time.sleep(_POLL_INTERVAL_S)
        return min(message.timestamp()[1] for message in sent)

    def _is_in_table(self, topic: str | None, partition: int, offset: int) -> bool:
        """Return whether the table's latest checkpoint covers the input record at `offset`."""
        history, table = self._log.partition(partition), self._topics.table_topic
        bounds = history.bounds(table)
        for start in iter_search_starts(bounds):
            records = history.read(table, start, bounds.high_watermark)
            if checkpoint_records := [record for record in records if record.key == CHECKPOINT_KEY]:
                checkpoint = self._decode_checkpoint(partition, checkpoint_records[-1])
                positions = () if checkpoint is None else checkpoint.inputs
                return any(position.topic == topic and position.next_offset > offset for position in positions)
        return False

    def _send_events(self, events: Iterable[Event]) -> list[Message]:
        return self._send(
            (TOPIC_BY_EVENT_CLASS[type(event)], event.call_id.encode(), encode_event(event)) for event in events
        )

    def _send(self, records: Iterable[tuple[str, bytes, bytes]]) -> list[Message]:
        """Produce (unprefixed topic, key, value) records and return their delivery reports."""
        reports: list[tuple[KafkaError | None, Message]] = []
        for topic, key, value in records:
            partition = 0 if topic == SCHEMAS else partition_for_key(key, self._topics.partition_count)
            produce = partial(self._producer.produce, self._log.prefix + topic, value, key, partition)
            call_kafka(f"write to {topic}", partial(produce, on_delivery=lambda *report: reports.append(report)))
            self._producer.poll(0)
        if unacknowledged := call_kafka("write to the log", lambda: self._producer.flush(RESPONSE_TIMEOUT_S)):
            raise no_response_error("write to the log", f"{unacknowledged} records not acknowledged")
        for error, message in reports:
            if error is not None:
                name = message.topic()
                raise translate_kafka_error(f"write to {name}", error, f"WRITE on the topic {name}")
        return [message for _, message in reports]

    # ---- Segments ----------------------------------------------------------------------------------------------------

    def _read_log_extents(self) -> Mapping[int, Extent]:
        """Return where each partition of the live log starts: after the last segment's final checkpoint."""
        if (path := self._segments.last_segment) is None:
            return self._log.partitions
        segment = ExportSource(path)
        extents = {}
        for partition, extent in segment.partitions.items():
            begin, end = segment.partition(partition).bounds(self._topics.decisions_topic)
            final = [checkpoint for _, checkpoint in read_checkpoints(segment, partition, max(begin, end - 1), end)]
            extents[partition] = Extent(final[-1] if final else extent.begins_after)
        return extents

    def _delete_archived_records(self, path: Path, progress: ProgressCallback) -> None:
        """Record the archive's location in the log, then delete the records that the segment at `path` holds."""
        if self._recorded_directory != self._segments.directory:
            self._send([(SCHEMAS, archive_location_key(self._topics).encode(), bytes(self._segments.directory))])
            self._recorded_directory = self._segments.directory
        segment = ExportSource(path)
        for partition in self._log.partitions:
            for topic, end in self._segments.compare_with_log(path, segment, partition).items():
                progress(f"segment {path.name}, partition {partition}: deleting from {topic}")
                if end > self._log.partition(partition).bounds(topic).earliest:
                    delete_before = [TopicPartition(topic, partition, end)]
                    [future] = self._admin.delete_records(delete_before, request_timeout=RESPONSE_TIMEOUT_S).values()
                    required_acl = f"DELETE on the topic {topic}"
                    wait_for_response(f"delete old records of {topic}[{partition}]", future, required_acl)


def _get_next_call_offset(checkpoint: Checkpoint) -> int:
    return checkpoint.inputs[0].next_offset  # of `tool-calls`


def _get_cut_limit(record: CallRecord) -> _CutLimit:
    """Return the oldest log record that a table row needs. Calls and ledgers are both stored as `CallRecord`."""
    if record.incarnation is None:
        # A call that was cancelled before it opened has no `tool-calls` offset, so fall back to its time.
        return _CutLimit(time_ms=record.opened_at_ms)
    name = record.call_id.removeprefix(ledgers.to_table_key(""))
    if ledgers.is_ledger_key(record.call_id) and needs_only_newest_entry(name) and record.commit_seq:
        return _CutLimit(seq=record.commit_seq)  # for a ledger, the seq of its newest entry
    return _CutLimit(offset=record.incarnation)


def _list_blockers(needs: Iterable[retention_needs.RetentionNeed], cuts: Iterable[_Cut]) -> list[str]:
    table_keys = (key.removeprefix(ledgers.to_table_key("")) for cut in cuts for key in cut.blocked_by)
    return list(dict.fromkeys([*(need.call_id for need in needs), *table_keys]))
