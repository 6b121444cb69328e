"""`epochfence archive` for Kafka: move old records into an archive directory.

The processor keeps each unexpired call in a compacted topic, the *table*, and must be able to rebuild it from the log.
So age alone does not make a record safe to delete. Say records older than 90 days are to go, but a booking from 100
days ago still awaits its undo. Kafka can only delete a prefix, so the booking's partition stays from that booking on.

`ClusterArchiver.run` works as follows:

1. Send a no-op event to each partition, because an idle partition does not expire its old calls.
2. For the whole log, choose the *cutoff* time. It moves back if an open call depends on an older one, which can be in
   any partition: a running undo depends on the call that it reverses.
3. For each partition, choose the *cut*: the last checkpoint before the cutoff that keeps the records of all rows in
   that partition's table (cuts.py). Calls that open meanwhile come after the cut anyway.
4. Record each cut in another no-op event, which tells a rebuild of the table where to start.
5. Copy the records from before the cuts into a segment of the archive, and verify it.
6. Compare the segment with Kafka, claim it (claims.py), and delete the originals. Decisions go first, because a
   decision cannot be verified without its event.

A crash at any step leaves a valid log. The next run repeats step 6 for the last segment.
"""

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from confluent_kafka import Message, Producer

from epochfence.audit.archive import Extent
from epochfence.audit.export_source import ExportSource
from epochfence.audit.live_sources import ClusterSource
from epochfence.errors import LogError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.kafka.acls_by_role import TOPIC, find_missing_acls, raise_for_missing_acls
from epochfence.log.kafka.admin_requests import delete_records
from epochfence.log.kafka.archive_location import archive_location_key, fetch_archive_directory
from epochfence.log.kafka.delivery import produce_and_wait
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import open_client, reader_config, sender_config
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.retention_needs import RetentionNeed
from epochfence.log.topics import SCHEMAS
from epochfence.logger import Logger
from epochfence.operations.archiving.claims import Claim, build_next_claim, find_winner, parse_claims
from epochfence.operations.archiving.continuity import RecordedArchive, parse_first_seqs, read_end_offsets
from epochfence.operations.archiving.cuts import Cut, CutFinder
from epochfence.operations.archiving.segments import (
    ArchiveResult,
    ProgressCallback,
    SegmentWriter,
    concurrent_run_error,
    read_checkpoints,
    validate_age,
)
from epochfence.operations.archiving.table_reader import TableReader
from epochfence.operations.consumer_group_lag import has_members
from epochfence.protocol import ledgers
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder, encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

log = Logger()

_TABLE_TIMEOUT_S = 30.0  # for the processor to decide the archiver's events and write the table
_POLL_INTERVAL_S = 0.25


class ClusterArchiver:
    """Archives the records that are older than `older_than_ms`. Only verified records are ever deleted.

    Raises UsageError for invalid topics, directory or age, LogError for a corrupt log or segment, and AccessError or
    ClusterError if a Kafka request fails.
    """

    _producer: Producer  # opened by `run`, since `plan` writes nothing

    def __init__(
        self, settings: Settings, bootstrap: str, directory: Path, older_than_ms: int, *, start_over: bool = False
    ) -> None:
        validate_age(older_than_ms)
        self._settings, self._bootstrap, self._older_than_ms = settings, bootstrap, older_than_ms
        self._admin = open_admin(settings, bootstrap)
        self._log = ClusterSource(settings, bootstrap)
        self._topic_layout = self._log.facts
        decoder = OutputDecoder(self._log.lookup)
        self._table = TableReader(self._log, decoder)
        self._cuts = CutFinder(self._log, decoder, self._table)
        self._reader_config = reader_config(settings, bootstrap)
        self._segments = SegmentWriter(self._log, directory, start_over=start_over)
        self._validate_directory()

    def _validate_directory(self) -> None:
        schemas = self._fetch_schemas()
        self._claim = find_winner(parse_claims(self._topic_layout, schemas))
        self._recorded_directory = fetch_archive_directory(self._admin, self._reader_config, self._topic_layout)
        first_seqs = parse_first_seqs(self._topic_layout, schemas)
        recorded = RecordedArchive(self._recorded_directory, self._claim.end_offsets, first_seqs)
        self._segments.validate_directory(recorded)

    def _fetch_schemas(self) -> Mapping[str, str]:
        return read_schemas(self._admin, self._reader_config, self._log.prefix + SCHEMAS)

    def _fetch_claims(self) -> list[Claim]:
        return parse_claims(self._topic_layout, self._fetch_schemas())

    @contextmanager
    def _explain_concurrent_run(self) -> Iterator[None]:
        """Records that another run deletes during a read look like damage."""
        try:
            yield
        except LogError as error:
            if find_winner(self._fetch_claims()) != self._claim:
                raise concurrent_run_error(self._segments.directory) from error
            raise

    def plan(self, now_ms: int) -> ArchiveResult:
        """Estimate what `run` would archive, without writing anything."""
        needs = self._table.read_retention_needs(now_ms - self._older_than_ms)
        cutoff_ms = min((need.since_ms for need in needs), default=now_ms - self._older_than_ms)
        retained_ids = self._table.read_retained_call_ids(cutoff_ms, now_ms)
        find_cut = partial(self._cuts.find_cut, cutoff_ms=cutoff_ms, now_ms=now_ms, retained_ids=retained_ids)
        cuts = [find_cut(partition, dry_run=True) for partition in self._log.partitions]
        return ArchiveResult(cutoff_ms, sum(cut.decision_count for cut in cuts), blocked_by=_list_blockers(needs, cuts))

    def run(
        self, now_ms: int, progress: ProgressCallback = lambda message: None, *, without_bodies: bool = False
    ) -> ArchiveResult:
        """Archive the old records. `without_bodies` also erases call arguments and results from the segments."""
        raise_for_missing_acls("archiver", find_missing_acls(self._admin, "archiver", self._log.prefix, [TOPIC]))
        self._producer = open_client(Producer, sender_config(self._settings, self._bootstrap))
        with self._segments.locked(), self._explain_concurrent_run():
            # Check again under the lock: another run may have added segments to this directory.
            self._validate_directory()
            progress("reading the table")
            count = self._topic_layout.partition_count
            noop_events = [build_noop_timeout(partition, count, now_ms) for partition in range(count)]
            broker_ms = self._send_and_wait(noop_events)
            safe_now_ms = min(now_ms, broker_ms)  # so that one clock running ahead cannot archive recent records
            result = ArchiveResult(safe_now_ms - self._older_than_ms)
            if needs := self._table.read_retention_needs(result.cutoff_ms):
                result.cutoff_ms = min(need.since_ms for need in needs)
            if (last_segment := self._segments.last_segment) is not None:
                # The previous run may have crashed between writing this segment and deleting its records.
                self._delete_archived_records(last_segment, progress)
            cuts = self._prepare_cuts(result.cutoff_ms, safe_now_ms)
            result.decision_count = sum(cut.decision_count for cut in cuts.values())
            result.blocked_by = _list_blockers(needs, cuts.values())
            self._send_events(
                build_noop_timeout(partition, count, now_ms, cut.checkpoint)
                for partition, cut in cuts.items()
                if cut.checkpoint is not None
            )
            end_offsets = {partition: cut.end_offset for partition, cut in cuts.items()}
            while (path := self._segments.write_next(end_offsets, self._read_log_extents(), progress)) is not None:
                result.segments.append(path)
                self._delete_archived_records(path, progress)
            if without_bodies:
                self._segments.erase_bodies(result.cutoff_ms, progress)
        return result

    def _prepare_cuts(self, cutoff_ms: int, now_ms: int) -> dict[int, Cut]:
        """Find each partition's cut, in two passes.

        A ledger that blocks a cut may get a *carryover*: a copy of its newest entry, or a mark that its earlier entries
        are archived (ledgers.py). After these are written, the second pass searches their partitions again.
        """
        retained_ids = self._table.read_retained_call_ids(cutoff_ms, now_ms)
        find_cut = partial(self._cuts.find_cut, cutoff_ms=cutoff_ms, now_ms=now_ms, retained_ids=retained_ids)
        cuts = {partition: find_cut(partition) for partition in self._log.partitions}
        requests = [carryover.build_request(now_ms) for cut in cuts.values() for carryover in cut.carryovers]
        if requests:
            self._send_and_wait(requests)
        return {partition: find_cut(partition) if cut.carryovers else cut for partition, cut in cuts.items()}

    def _send_and_wait(self, events: Iterable[Event]) -> int:
        """Send events and, if a processor is running, wait until the table reflects them. Return the broker time."""
        sent = self._send_events(events)
        deadline_s = time.monotonic() + _TABLE_TIMEOUT_S
        pending = {(message.topic(), message.partition() or 0): message.offset() or 0 for message in sent}
        if not has_members(self._admin, f"{self._log.prefix}processor"):
            deadline_s = 0.0  # no processor is running, so check once and do not wait
        while pending := {tp: offset for tp, offset in pending.items() if not self._table.covers_input(*tp, offset)}:
            if time.monotonic() > deadline_s:
                log.warning("no processor decides, so the calls that it has not forgotten yet stay in the log")
                break
            time.sleep(_POLL_INTERVAL_S)
        return min(message.timestamp()[1] for message in sent)

    def _send_events(self, events: Iterable[Event]) -> list[Message]:
        return self._send(
            (TOPIC_BY_EVENT_CLASS[type(event)], event.call_id.encode(), encode_event(event)) for event in events
        )

    def _send(self, records: Iterable[tuple[str, bytes, bytes | None]]) -> list[Message]:
        """Produce (unprefixed topic, key, value) records and return their delivery reports."""
        routed = []
        for topic, key, value in records:
            partition = 0 if topic == SCHEMAS else partition_for_key(key, self._topic_layout.partition_count)
            routed.append((self._log.prefix + topic, partition, key, value))
        return produce_and_wait(self._producer, routed)

    def _read_log_extents(self) -> Mapping[int, Extent]:
        """Return, for each partition, the checkpoint after which the live log starts: the last archived one."""
        if (path := self._segments.last_segment) is None:
            return self._log.partitions
        segment = ExportSource(path)
        extents = {}
        for partition, extent in segment.partitions.items():
            begin, end = segment.partition(partition).bounds(self._topic_layout.decisions_topic)
            # A segment ends with a whole transaction, so its last decision has the checkpoint.
            final = [checkpoint for _, checkpoint in read_checkpoints(segment, partition, max(begin, end - 1), end)]
            extents[partition] = Extent(final[-1] if final else extent.begins_after)
        return extents

    def _claim_segment(self, segment: ExportSource) -> None:
        """Record where the archive is, and how far it reaches. Raises UsageError if another run was first."""
        directory, end_offsets = self._segments.directory, read_end_offsets(segment)
        if (directory, end_offsets) == (self._recorded_directory, self._claim.end_offsets):
            return
        claim = build_next_claim(self._topic_layout, self._claim, end_offsets)
        self._send([(SCHEMAS, claim.key.encode(), claim.encode())])
        claims = self._fetch_claims()
        if find_winner(claims) != claim:
            raise concurrent_run_error(directory)
        # This topic is never archived, so readers can always find the location there.
        location = SCHEMAS, archive_location_key(self._topic_layout).encode(), bytes(directory)
        tombstones = [(SCHEMAS, other.key.encode(), None) for other in claims if other != claim]
        self._send([location, *tombstones])
        self._claim, self._recorded_directory = claim, directory

    def _delete_archived_records(self, path: Path, progress: ProgressCallback) -> None:
        """Delete the records that the segment at `path` holds."""
        segment = ExportSource(path)
        compare = partial(self._segments.compare_with_log, path, segment)
        verified_ends = {partition: compare(partition) for partition in self._log.partitions}
        self._claim_segment(segment)
        for partition, ends in verified_ends.items():
            for topic, end in ends.items():
                progress(f"segment {path.name}, partition {partition}: deleting from {topic}")
                if end > self._log.partition(partition).bounds(topic).earliest:
                    delete_records(f"delete old records of {topic}[{partition}]", self._admin, topic, partition, end)


def _list_blockers(needs: Iterable[RetentionNeed], cuts: Iterable[Cut]) -> list[str]:
    """Name what holds the archive back: calls by id, and ledgers (lists stored in the same table) by name."""
    ledger_key_prefix = ledgers.to_table_key("")
    table_keys = (key.removeprefix(ledger_key_prefix) for cut in cuts for key in cut.blocked_by)
    return list(dict.fromkeys([*(need.call_id for need in needs), *table_keys]))
