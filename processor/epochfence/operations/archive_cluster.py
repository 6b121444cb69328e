"""`epochfence archive` for Kafka: move old records into an archive directory.

Kafka can only delete a prefix of a partition. Each partition is therefore *cut* at a checkpoint (the end of a processor
transaction), early enough that the epoch table can be rebuilt from the remaining records. The table holds calls and
ledgers (named, append-only lists) until they expire after `retention_ms`; archiving does not change that.

1. Send a no-op event to each partition, so that idle partitions also expire their old calls.
2. Choose the cuts from the table. Calls that open meanwhile come after the cut anyway. An open call may depend on
   records in any partition, even those of expired calls, so the oldest such dependency limits every cut.
3. Record each cut in a second no-op event, so that recovery can rebuild the table from there.
4. Write the records before the cut into archive segments, verify them, and compare them with the log.
5. Delete them from Kafka. Decisions go first, because a decision cannot be verified without its event.

A crash at any step leaves a valid log. The next run repeats the comparison and deletion for the last segment.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import KafkaError, Message, Producer, TopicPartition

from epochfence.audit.archive import ClusterSource, Extent, read_sealed
from epochfence.audit.export_reading import ExportSource
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import LogError
from epochfence.log import archive_marks, open_work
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
from epochfence.logger import Log
from epochfence.operations.archive_folder import Archived, Progress, SegmentWriter, checkpoints_in, require_age
from epochfence.operations.archive_ledgers import Carry, OldLedgers
from epochfence.operations.consumer_group_lag import has_members
from epochfence.protocol import ledgers
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, encode_event
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import partition_of
from epochfence.wire.schemas import TOPIC_OF_EVENT

log = Log()

_TABLE_WAIT_S = 30.0
"""How long to wait for the processor to decide the archiver's events and write the epoch table."""
_ASK_EVERY_S = 0.25
_CLOCKS_DIFFER_MS = 600_000
_NO_LIMIT = 1 << 62


class _CutLimit(NamedTuple):
    """Upper bounds on a cut: a `tool-calls` offset (inclusive), a decision seq and a stream time (both exclusive)."""

    offset: int = _NO_LIMIT
    seq: int = _NO_LIMIT
    time_ms: int = _NO_LIMIT

    def allows(self, cut: Checkpoint) -> bool:
        return cut.inputs[0].next_offset <= self.offset and cut.seq < self.seq and cut.stream_time_ms < self.time_ms


class _Cut(NamedTuple):
    """Where a partition will be truncated."""

    to: int
    """The first offset of `decisions` that stays in the log."""
    checkpoint: Checkpoint | None
    """The last archived checkpoint, or None if nothing can be archived."""
    decisions: int
    held_by: list[str]
    """Table keys of the calls and ledgers that prevent a later cut."""
    carries: list[Carry]


class ClusterArchiver:
    """Archives the records that are older than `older_than_ms`. Only verified records are ever deleted.

    Raises UsageError for invalid topics, directory or age, LogError for a corrupt log or segment, and AccessError or
    ClusterError if a Kafka request fails.
    """

    def __init__(self, settings: Settings, bootstrap: str, folder: Path, older_than_ms: int) -> None:
        require_age(older_than_ms)
        self._settings, self._bootstrap, self._older_than_ms = settings, bootstrap, older_than_ms
        self._admin, self._log = open_admin(settings, bootstrap), ClusterSource(settings, bootstrap)
        self._facts, self._decoder = self._log.facts, OutputDecoder(self._log.lookup)
        self._segments = SegmentWriter(self._log, folder)
        self._noted = self._log.archive_directory
        self._segments.refuse_other_folder(self._noted)

    def plan(self, now_ms: int) -> Archived:
        """Estimate what `run` would archive, without writing anything."""
        needs = self._needs_of_open_work(now_ms - self._older_than_ms)
        before_ms = needs[0].since_ms if needs else now_ms - self._older_than_ms
        remembered = self._old_remembered_calls(before_ms, now_ms)
        cuts = [self._cut(number, before_ms, now_ms, remembered, is_forecast=True) for number in self._log.partitions]
        return Archived(before_ms, sum(cut.decisions for cut in cuts), held_by=_held_by(needs, cuts))

    def run(self, now_ms: int, progress: Progress = lambda words: None, *, without_bodies: bool = False) -> Archived:
        """Archive the old records. `without_bodies` also erases call arguments and results from the segments."""
        raise_for_missing_acls("archiver", find_missing_acls(self._admin, "archiver", self._log.prefix, [TOPIC]))
        self._producer = open_client(Producer, sender_config(self._settings, self._bootstrap))
        with self._segments.locked():
            # Check again under the lock: another run may have finished in the meantime.
            self._segments.refuse_other_folder(self._noted)
            progress("reading the table")
            count = self._facts.partition_count
            broker_ms = self._decide(
                [archive_marks.build_archive_query(number, count, now_ms) for number in range(count)]
            )
            # Use the earlier clock, so that one clock running ahead cannot archive recent records.
            done = Archived(min(now_ms, broker_ms) - self._older_than_ms)
            if needs := self._needs_of_open_work(done.before_ms):
                done.before_ms = needs[0].since_ms
            if (last := self._segments.last) is not None:
                self._delete(last, progress)
            cuts = self._cuts(done.before_ms, min(now_ms, broker_ms))
            done.decisions = sum(cut.decisions for cut in cuts.values())
            done.held_by = _held_by(needs, cuts.values())
            stated = {number: cut.checkpoint for number, cut in cuts.items() if cut.checkpoint is not None}
            self._send_events(
                [archive_marks.build_archive_query(number, count, now_ms, cut) for number, cut in stated.items()]
            )
            limits = {number: cut.to for number, cut in cuts.items()}
            while (path := self._segments.write_next(limits, self._extents(), progress)) is not None:
                done.segments.append(path)
                self._delete(path, progress)
            if without_bodies:
                self._segments.erase_bodies(done.before_ms, progress)
        return done

    # ---- Choosing the cuts -------------------------------------------------------------------------------------------

    def _needs_of_open_work(self, wanted_ms: int) -> list[open_work.RetentionNeed]:
        """Return the open calls that depend on records from before `cutoff_ms`, oldest dependency first."""
        open_calls: dict[str, CallRecord] = {}
        retention_ms = 0
        for number, record in self._rows_of_all_tables():
            key = (record.key or b"").decode(errors="replace")
            open_calls.pop(key, None)
            if record.key == CHECKPOINT_KEY:
                if (checkpoint := self._checkpoint(number, record)) is not None:
                    retention_ms = checkpoint.retention_ms
            elif record.value is not None and (call := self._call_in(number, record)).closed_at_ms is None:
                open_calls[key] = call
        # Second pass: load only the records that the open calls depend on.
        wanted = {key for call in open_calls.values() for key in open_work.get_dependency_keys(call)}
        table: dict[str, CallRecord] = {}
        for number, record in self._rows_of_all_tables() if wanted else ():
            if (key := (record.key or b"").decode(errors="replace")) in wanted:
                table.pop(key, None)
                if record.value is not None:
                    table[key] = self._call_in(number, record)
        return [
            need
            for need in open_work.find_retention_needs(open_calls.values(), table, retention_ms)
            if need.since_ms < wanted_ms
        ]

    def _rows_of_all_tables(self) -> Iterator[tuple[int, LogRecord]]:
        topic = self._facts.table_topic
        for number in self._log.partitions:
            history = self._log.partition(number)
            for record in history.read(topic, *history.bounds(topic)):
                yield number, record

    def _old_remembered_calls(self, before_ms: int, now_ms: int) -> set[str]:
        """Return the ids of all calls that opened before roughly `cutoff_ms` and have not expired by `now_ms`."""
        remembered = set[str]()
        for number in self._log.partitions:
            end = fetch_offset_for_time(
                self._log.partition(number), self._facts.decisions_topic, before_ms + _CLOCKS_DIFFER_MS
            )
            last, records = self._table(number, end)
            since_ms = 0 if last is None else now_ms - last.retention_ms
            remembered.update(one.call_id for one in records if (one.closed_at_ms or now_ms) >= since_ms)
        return remembered

    def _cuts(self, before_ms: int, now_ms: int) -> dict[int, _Cut]:
        """Find each partition's cut. Where old ledgers block it, append a fresh entry to them and search again."""
        remembered = self._old_remembered_calls(before_ms, now_ms)
        cuts = {number: self._cut(number, before_ms, now_ms, remembered) for number in self._log.partitions}
        requests: list[Event] = [carry.request(now_ms) for cut in cuts.values() for carry in cut.carries]
        if not requests:
            return cuts
        self._decide(requests)
        return {
            number: self._cut(number, before_ms, now_ms, remembered) if cut.carries else cut
            for number, cut in cuts.items()
        }

    def _cut(
        self, number: int, before_ms: int, now_ms: int, remembered: set[str], *, is_forecast: bool = False
    ) -> _Cut:
        """Find the latest checkpoint before `cutoff_ms` at which the partition can be cut.

        A dry run assumes that the no-op event and the ledger carryovers of a real run were decided at `now_ms`.
        """
        history, topic = self._log.partition(number), self._facts.decisions_topic
        bounds = history.bounds(topic)
        begin, end = bounds.earliest, fetch_offset_for_time(history, topic, before_ms)
        last, records = self._table(number, end)
        newest = deque(checkpoints_in(self._log, number, begin, end), maxlen=1)
        if last is None or not newest:
            return _Cut(begin, None, 0, [], [])
        _, wanted = newest[0]
        remembered_ms = now_ms - last.retention_ms
        if is_forecast:
            records = [one for one in records if (one.closed_at_ms or now_ms) >= remembered_ms]
        records.sort(key=lambda one: one.opened_at_ms)
        needs = {one.call_id: _need_of(one) for one in records}
        old = OldLedgers(one for one in records if not needs[one.call_id].allows(wanted))
        old.read(read_sealed(self._log, number, bounds), self._decoder, min(before_ms, remembered_ms), remembered)
        needs |= {key: _CutLimit(seq=seq) for key, seq in old.marks.items()}
        if is_forecast:
            needs |= {carry.record.call_id: _CutLimit() for carry in old.carries}
        # Startup recovery needs the transaction of the table's checkpoint. A dry run adds 1 for the no-op event.
        start = _CutLimit(seq=last.seq + is_forecast)
        # The field-wise minimum of all limits.
        tightest = _CutLimit(*map(min, zip(start, *needs.values(), strict=True)))
        to, allowed = begin, None
        for offset, checkpoint in newest if tightest.allows(wanted) else checkpoints_in(self._log, number, begin, end):
            if tightest.allows(checkpoint):
                to, allowed = offset, checkpoint
        held_by = [key for key, need in needs.items() if not need.allows(wanted)]
        decisions = 0 if allowed is None else allowed.seq - self._first_seq(number, begin, to) + 1
        return _Cut(to, allowed, decisions, held_by, old.carries)

    def _first_seq(self, number: int, begin: int, end: int) -> int:
        first = next(self._log.partition(number).read(self._facts.decisions_topic, begin, end))
        return self._decoder.glance(first.value).seq

    def _table(self, number: int, end: int) -> tuple[Checkpoint | None, list[CallRecord]]:
        """Return the table's checkpoint, and the calls and ledgers that may have a decision before offset `end`."""
        history, topic = self._log.partition(number), self._facts.table_topic
        later = checkpoints_in(self._log, number, end, history.bounds(self._facts.decisions_topic).high_watermark)
        limit = next((checkpoint.inputs[0].next_offset for _, checkpoint in later), _NO_LIMIT)
        last, old = None, dict[bytes | None, CallRecord]()
        for record in history.read(topic, *history.bounds(topic)):
            old.pop(record.key, None)
            if record.key == CHECKPOINT_KEY:
                last = self._checkpoint(number, record)
            elif record.value is not None:
                call = self._call_in(number, record)
                # A call's incarnation is the `tool-calls` offset at which it opened.
                if (call.incarnation or 0) <= limit:
                    call.arguments = call.evidence = None
                    old[record.key] = call
        return last, list(old.values())

    def _call_in(self, number: int, record: LogRecord) -> CallRecord:
        try:
            return self._decoder.record(record.value or b"")
        except DecodeError:
            raise self._unreadable(number, record) from None

    def _checkpoint(self, number: int, record: LogRecord) -> Checkpoint | None:
        try:
            return None if record.value is None else self._decoder.checkpoint(record.value)
        except DecodeError:
            raise self._unreadable(number, record) from None

    def _unreadable(self, number: int, record: LogRecord) -> LogError:
        where = f"{self._facts.table_topic}[{number}]@{record.offset}"
        return LogError(f"{where} cannot be read, so nothing is archived: `epochfence repair` builds the table again")

    # ---- Sending events ----------------------------------------------------------------------------------------------

    def _decide(self, events: list[Event]) -> int:
        """Send events and, if a processor is running, wait until the table reflects them. Return the broker time."""
        sent = self._send_events(events)
        until_s = time.monotonic() + _TABLE_WAIT_S
        waiting = {(one.topic(), one.partition() or 0): one.offset() or 0 for one in sent}
        if not has_members(self._admin, f"{self._log.prefix}processor"):
            until_s = 0.0
        while waiting := {place: offset for place, offset in waiting.items() if not self._is_in_table(*place, offset)}:
            if time.monotonic() > until_s:
                log.warning("no processor decides, so the calls that it has not forgotten yet stay in the log")
                break
            time.sleep(_ASK_EVERY_S)
        return min(one.timestamp()[1] for one in sent)

    def _is_in_table(self, topic: str | None, number: int, offset: int) -> bool:
        """Return whether the table's latest checkpoint covers the input record at `offset`."""
        history, table = self._log.partition(number), self._facts.table_topic
        bounds = history.bounds(table)
        for start in iter_search_starts(bounds):
            if found := [one for one in history.read(table, start, bounds.high_watermark) if one.key == CHECKPOINT_KEY]:
                last = self._checkpoint(number, found[-1])
                return last is not None and any(at.topic == topic and at.next_offset > offset for at in last.inputs)
        return False

    def _send_events(self, events: list[Event]) -> list[Message]:
        return self._send((TOPIC_OF_EVENT[type(one)], one.call_id.encode(), encode_event(one)) for one in events)

    def _send(self, records: Iterable[tuple[str, bytes, bytes]]) -> list[Message]:
        """Produce (unprefixed topic, key, value) records and return their delivery reports."""
        reports: list[tuple[KafkaError | None, Message]] = []
        for topic, key, value in records:
            number = 0 if topic == SCHEMAS else partition_of(key, self._facts.partition_count)
            produce = partial(self._producer.produce, self._log.prefix + topic, value, key, number)
            call_kafka(f"write to {topic}", partial(produce, on_delivery=lambda *report: reports.append(report)))
            self._producer.poll(0)
        if unanswered := call_kafka("write to the log", lambda: self._producer.flush(RESPONSE_TIMEOUT_S)):
            raise no_response_error("write to the log", f"{unanswered} records not acknowledged")
        for error, message in reports:
            if error is not None:
                raise translate_kafka_error(
                    f"write to {message.topic()}", error, f"WRITE on the topic {message.topic()}"
                )
        return [message for _, message in reports]

    # ---- Segments ----------------------------------------------------------------------------------------------------

    def _extents(self) -> Mapping[int, Extent]:
        """Return where each partition of the live log starts: after the last segment's final checkpoint."""
        if (path := self._segments.last) is None:
            return self._log.partitions
        segment, extents = ExportSource(path), {}
        for number, extent in segment.partitions.items():
            begin, end = segment.partition(number).bounds(self._facts.decisions_topic)
            ends = [checkpoint for _, checkpoint in checkpoints_in(segment, number, max(begin, end - 1), end)]
            extents[number] = Extent(ends[-1] if ends else extent.begins_after)
        return extents

    def _delete(self, path: Path, progress: Progress) -> None:
        """Record the archive's location in the log, then delete the records that the segment at `path` holds."""
        if self._noted != self._segments.folder:
            self._send([(SCHEMAS, archive_location_key(self._facts).encode(), bytes(self._segments.folder))])
            self._noted = self._segments.folder
        segment = ExportSource(path)
        for number in self._log.partitions:
            for topic, end in self._segments.compare(path, segment, number).items():
                progress(f"segment {path.name}, partition {number}: deleting from {topic}")
                if end > self._log.partition(number).bounds(topic).earliest:
                    asked = [TopicPartition(topic, number, end)]
                    [future] = self._admin.delete_records(asked, request_timeout=RESPONSE_TIMEOUT_S).values()
                    wait_for_response(
                        f"delete old records of {topic}[{number}]", future, f"DELETE on the topic {topic}"
                    )


def _need_of(record: CallRecord) -> _CutLimit:
    """Return the latest cut that keeps the log records that this call or ledger still needs."""
    if record.incarnation is None:
        # A call that never opened has no ToolCall offset, so fall back to its time.
        return _CutLimit(time_ms=record.opened_at_ms)
    name = record.call_id.removeprefix(ledgers.key_in_table(""))
    if ledgers.is_ledger_key(record.call_id) and archive_marks.needs_only_newest_entry(name) and record.commit_seq:
        return _CutLimit(seq=record.commit_seq)
    return _CutLimit(offset=record.incarnation)


def _held_by(needs: Iterable[open_work.RetentionNeed], cuts: Iterable[_Cut]) -> list[str]:
    in_tables = (key.removeprefix(ledgers.key_in_table("")) for cut in cuts for key in cut.held_by)
    return list(dict.fromkeys([*(need.call_id for need in needs), *in_tables]))
