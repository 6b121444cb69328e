"""Publish each call's current outcome to `outcomes`, and never an older one after a newer one.

The SQLite store is an outbox. Reading a decision updates its call's summary and marks the call as *due*. The mark is
cleared once the summary is published, so a crash causes only repeats. A publisher goes through these steps:

1. Read the backlog. Then join the election (election.py), and keep reading while another publisher is active.
2. Take over the transactional id. From here on, Kafka refuses every write of an earlier publisher.
3. Ask for the end of `decisions`, and read up to it. The store now knows all that any earlier publisher knew.
4. Write the due calls, in transactions. After any error, return to step 1.

Step 3 must follow step 2. Then even an aborted record is true and in order, so readers may use any isolation level.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

from epochfence.audit.summaries import fetch_input_events
from epochfence.errors import AccessError, LogError, UsageError
from epochfence.log.committed_decision import decode_committed
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import Bounds, CommittedRecord, get_lookback_offset
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import Stopped, fetch_high_watermarks
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.topics import OUTCOMES, PUBLISHED_DECISIONS, publisher_id
from epochfence.logger import Logger
from epochfence.operations.publishing import target
from epochfence.operations.publishing.election import Election, Progress, Role
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.operations.publishing.records import OutcomeRecordEncoder
from epochfence.operations.publishing.source_log import SourceLog
from epochfence.operations.publishing.source_reader import SourceReader
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.data_files import read_outcome_schema
from epochfence.wire.routing import partition_for_key

log = Logger()

_BATCH_SIZE = 2_000
_BATCH_SIZE_WITH_RESULTS = 200  # each may have 1 MB


class OutcomePublisher:
    """Raises UsageError for bad setup, LogError for missing decisions, StoreError or ClusterError."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        options: PublisherOptions,
        should_stop: Callable[[], bool],
        stack: ExitStack,
        *,
        status: PublisherStatus,
    ) -> None:
        self._settings = settings
        self._bootstrap = bootstrap
        self._options = options
        self._should_stop = should_stop
        self._status = status
        prefix = settings.topic_prefix
        self._admin = open_admin(settings, bootstrap)
        stack.callback(close_admin, self._admin)
        target.require_publisher_acls(self._admin, prefix, unused_topics=[PUBLISHED_DECISIONS])
        self._topic = PublishedTopic(OUTCOMES, settings, bootstrap, self._admin)
        self._schema_id = None
        if options.is_avro:
            self._schema_id = target.register_schema(settings, self._topic.name, read_outcome_schema(), should_stop)
        self.state_path = options.get_state_path(prefix, self._topic.ids.source)
        store = OutcomeStore(
            self.state_path,
            " ".join(self._topic.ids),
            stores_results=options.with_answers,
            schema_id=self._schema_id,
            prefix=prefix,
            retention_ms=settings.outcomes_retention_ms,
        )
        self._store = stack.enter_context(store)
        self._stored_ids = self._topic.described_ids
        self._election = Election(settings, bootstrap, status)
        self._is_retry = False
        self._is_fenced: bool | None = None

    def run(self) -> None:
        """Resume from the saved positions, and publish until stopped or, without `follow`, caught up."""
        if self._is_retry:
            self._topic.refresh()
        self._is_retry = True
        if self._topic.described_ids != self._stored_ids:
            self._store.switch_topics(" ".join(self._topic.ids))
            self._stored_ids = self._topic.described_ids
        self._log = SourceLog(self._settings, self._bootstrap, self._admin, self._topic.log, self._should_stop)
        self._decoder = OutputDecoder(self._log.lookup)
        with closing(self._log), closing(self._open_reader()) as reader, closing(self._election):
            while not reader.is_caught_up:
                self._read(reader)
                self._topic.check_if_due()
            if self._stand_by(reader):
                self._topic.run_within_limit(lambda: self._publish(reader))

    # ---- reading ----------------------------------------------------------------------------------------------------

    def _open_reader(self) -> SourceReader:
        topic = self._topic.source
        bounds = {partition: self._log.partition(partition).bounds(topic) for partition in self._log.partitions}
        positions = self._load_positions(topic, bounds)
        self._seqs = self._store.load_seqs()
        reader = SourceReader(
            reader_config(self._settings, self._bootstrap),
            topic,
            self._decoder,
            self._status,
            positions=positions,
            read_from={number: get_lookback_offset(positions[number], first) for number, (first, _) in bounds.items()},
            follow=self._options.follow,
        )
        reader.set_goal({partition: end for partition, (_, end) in bounds.items()})
        return reader

    def _load_positions(self, topic: str, bounds: dict[int, Bounds]) -> dict[int, int]:
        """Return each partition's saved offset, else its earliest. Raises LogError if one is out of bounds."""
        saved = self._store.load_positions()
        positions = {partition: saved.get(partition, first) for partition, (first, _) in bounds.items()}
        for partition, (first, end) in bounds.items():
            if not first <= positions[partition] <= end:
                raise LogError(
                    f"{topic}[{partition}]@{positions[partition]}, the next decision to publish, was archived or "
                    "deleted"
                )
        if truncated := [partition for partition, (first, _) in bounds.items() if partition not in saved and first > 0]:
            log.warning(
                "earlier decisions are archived or deleted, so their calls are left out",
                partitions=",".join(map(str, truncated)),
                what_to_do="`epochfence audit` also reads the archive",
            )
        return positions

    def _read(self, reader: SourceReader) -> None:
        """Apply one fetch to the store. Raises Stopped."""
        if self._should_stop():
            raise Stopped
        batch = reader.fetch()
        if batch.resume_offsets:
            decisions = list(self._pair_with_events(batch.records))
            self._store.apply_decisions(decisions, batch.resume_offsets, self._seqs)

    def _pair_with_events(self, records: list[CommittedRecord]) -> Iterator[tuple[Decision, Event | None]]:
        """Yield each decision about a call together with its input event, if available."""
        decisions_by_partition: dict[int, list[Decision]] = {}
        for record in records:
            decision, partition, _, _ = decode_committed(self._topic.source, record, self._decoder)
            # The seal misses a gap at the saved position if the checkpoint before it is lost too.
            if partition in self._seqs and decision.seq > self._seqs[partition] + 1:
                raise lost_decisions_error(self._topic.source, partition, self._seqs[partition] + 1)
            self._seqs[partition] = decision.seq
            if decision.checkpoint is not None:
                self._store.log_retention_ms = decision.checkpoint.retention_ms
            if decision.status is not None:  # None: it concerns no existing call
                decisions_by_partition.setdefault(partition, []).append(decision)
        for partition, decisions in decisions_by_partition.items():
            yield from fetch_input_events(self._log, partition, decisions)

    # ---- standing by ------------------------------------------------------------------------------------------------

    def _stand_by(self, reader: SourceReader) -> bool:
        """Keep the store current until this publisher is active. Return False if another has done what `--once` asks.

        The calls that were due at some offsets are published once the active publisher has passed those offsets.
        """
        offsets, due_mark = dict(reader.offsets), self._store.load_due_mark()
        while (role := self._election.poll()) is not Role.ACTIVE:
            self._read(reader)
            if role is Role.JOINING or not self._topic.check_if_due():
                continue
            progress = self._election.fetch_progress(offsets)
            self._status.record_published({partition: entry.offset for partition, entry in progress.items()})
            has_passed = all(number in progress and progress[number].offset >= end for number, end in offsets.items())
            is_equivalent = all(entry.metadata.startswith(f"{self._store.purpose} ") for entry in progress.values())
            if has_passed and not self._options.follow:
                if not is_equivalent:
                    raise UsageError(f"another publisher writes {self._topic.name} with other options: stop it first")
                return False
            if has_passed and is_equivalent:
                self._store.mark_published_until(due_mark)
                self._store.apply_retention(wall_clock_ms())
                offsets, due_mark = dict(reader.offsets), self._store.load_due_mark()
        return True

    # ---- writing ----------------------------------------------------------------------------------------------------

    def _publish(self, reader: SourceReader) -> None:
        partition_count = self._pin_partition_count()
        metadata = f"{self._store.purpose} {partition_count}"
        encoder = OutcomeRecordEncoder(self._topic.max_bytes, self._schema_id)
        with closing(self._open_writer()) as writer:
            self._set_goal_to_end(reader)
            while True:
                self._election.poll()
                is_time_to_save = self._topic.check_if_due() or not self._options.follow
                if reader.is_caught_up:
                    has_more_to_review = is_time_to_save and self._store.apply_retention(wall_clock_ms())
                    self._write_due_calls(writer, encoder, partition_count)
                    self._status.record_published(reader.offsets)
                    if is_time_to_save:
                        progress = {number: Progress(offset, metadata) for number, offset in reader.offsets.items()}
                        self._election.commit_progress(progress)
                    if not self._options.follow and not has_more_to_review:
                        return self._topic.check_unchanged()
                self._read(reader)

    def _set_goal_to_end(self, reader: SourceReader) -> None:
        ends = fetch_high_watermarks(self._admin, [self._topic.source], list(reader.offsets))
        reader.set_goal({partition: end for (_, partition), end in ends.items()})

    def _pin_partition_count(self) -> int:
        """Return the count that routes keys. A successor keeps its predecessor's, in case partitions were added."""
        ids = self._topic.ids
        for _, metadata in self._election.fetch_progress([0]).values():
            count = metadata.rpartition(" ")[2]
            if metadata.startswith(f"{ids.source} {ids.target} ") and count.isdecimal():
                self._store.pin_partition_count(ids.target, int(count))
        return self._store.pin_partition_count(ids.target, self._topic.partition_count)

    def _open_writer(self) -> GaplessWriter:
        """Fence all earlier publishers, unless the ACLs have never allowed it, like those before release 0.8.0."""
        arguments = self._settings, self._bootstrap, self._topic.name, self._topic.max_bytes, self._should_stop
        transactional_id = publisher_id(self._settings.topic_prefix, OUTCOMES)
        try:
            writer = GaplessWriter(*arguments, transactional_id=transactional_id)
        except AccessError:
            if self._is_fenced:
                raise
            if self._is_fenced is None:
                acl = f"WRITE on the transactional id {transactional_id}"
                target.warn_of_missing_acl("outcomes are not fenced, so run only one publisher", acl)
            self._is_fenced = False
            return GaplessWriter(*arguments)
        self._is_fenced = True
        return writer

    def _write_due_calls(self, writer: GaplessWriter, encoder: OutcomeRecordEncoder, partition_count: int) -> None:
        writer.flush()  # serves the callbacks of an idle producer
        while due := self._store.load_due(_BATCH_SIZE_WITH_RESULTS if self._options.with_answers else _BATCH_SIZE):
            if self._should_stop():
                raise Stopped
            self._election.poll()
            # A summary is None if only the call's undo has been read. The call becomes due again later.
            summaries = [summary for summary in due.values() if summary is not None]
            for summary in summaries:
                key = target.replace_nul(summary.call_id).encode()
                writer.write(partition_for_key(key, partition_count), key, encoder.encode(summary), [])
            writer.flush()
            self._store.mark_published(due)
            self._status.written += len(summaries)
