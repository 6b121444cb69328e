"""Publish each call's current outcome to `outcomes`, and never an older one after a newer one.

The SQLite store is an outbox. Reading a decision updates its call's summary and marks the call as *due*. The mark is
cleared once the summary is published, so a crash causes only repeats. A publisher goes through these steps:

1. Read the backlog. Then join the election (election.py), and keep reading while another publisher is active.
2. Take over the transactional id, and those of any rivals (rivals.py). Kafka now refuses earlier publishers' writes.
3. Tell the group what kind of records follow (outcome_progress.py). Repeat all calls if the last ones differed.
4. Ask for the end of `decisions`, and read up to it. The store now knows all that any earlier publisher knew.
5. Write the due calls, in transactions. After any error, return to step 1.

Step 4 must follow step 2. Then even an aborted record is true and in order, so readers may use any isolation level.
With several shards (shards.py), each goes through these steps for its own calls.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path

from epochfence.errors import AccessError, ClusterError, LogError, UsageError
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.topics import FORWARDED_UNDOS, OUTCOMES, PUBLISHED_DECISIONS, publisher_id
from epochfence.logger import Logger
from epochfence.operations.publishing import target
from epochfence.operations.publishing.choice import NoRecord
from epochfence.operations.publishing.election import Election, Role
from epochfence.operations.publishing.forwarded_undos import UndoExchange
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.outcome_progress import OutcomeProgress, parse_progress
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.operations.publishing.records import OutcomeRecordEncoder, parse_record_head
from epochfence.operations.publishing.rivals import Rivals
from epochfence.operations.publishing.shards import ONLY_SHARD, Shard
from epochfence.operations.publishing.source_log import SourceLog
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.operations.publishing.store_updater import StoreUpdater
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.system.gc_tuning import paused_gc
from epochfence.wire.data_files import read_outcome_schema
from epochfence.wire.routing import partition_for_key

log = Logger()

_BATCH_SIZE = 10_000
"""Clearing a batch's marks rewrites pages all over the outbox's index, so a few large batches cost less."""
_BATCH_SIZE_WITH_RESULTS = 200  # each may have 1 MB
_ARCHIVE_ADVICE = "delete the state file and start with --archive DIR"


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
        unused_topics = [PUBLISHED_DECISIONS, *([FORWARDED_UNDOS] if options.shard == ONLY_SHARD else [])]
        target.require_publisher_acls(self._admin, prefix, unused_topics=unused_topics)
        self._topic = PublishedTopic(OUTCOMES, settings, bootstrap, self._admin)
        self._require_enough_partitions()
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
            log_partition_count=self._topic.log.partition_count,
            shard=options.shard,
        )
        self._store = stack.enter_context(store)
        self._must_republish = options.republish
        self._second_files = Path(f"{self.state_path}.answers"), Path(f"{self.state_path}.answers-journal")
        self._delete_second_files()  # a killed publisher may have left them
        self._stored_ids = self._topic.described_ids
        self._election = Election(settings, bootstrap, status, options.shard.name)
        self._rivals = Rivals(settings, bootstrap, self._admin, options.shard, self._topic)
        self._is_retry = False
        self._has_ever_fenced = False

    def _require_enough_partitions(self) -> None:
        shard_count, partition_count = self._options.shard.count, self._topic.log.partition_count
        if shard_count > partition_count:
            raise UsageError(f"each of {shard_count} shards needs a partition, but the log has {partition_count}")

    def run(self) -> None:
        """Resume from the saved positions, and publish until stopped or, without `follow`, caught up."""
        if self._is_retry:
            self._topic.refresh()
            self._require_enough_partitions()
        self._is_retry = True
        if self._topic.described_ids != self._stored_ids:
            self._store.switch_topics(" ".join(self._topic.ids), self._topic.log.partition_count)
            self._stored_ids = self._topic.described_ids
        source = SourceLog(self._settings, self._bootstrap, self._admin, self._topic.log, self._should_stop)
        with closing(source), closing(self._election), ExitStack() as stack:
            if self._store.lacks_results:
                self._add_results(source)
            updater = self._open_updater(source, stack)
            self._check_history(updater)
            self._catch_up(updater)
            self._wait_for_rivals(updater)
            if self._stand_by(updater):
                self._topic.run_within_limit(lambda: self._publish(updater))

    # ---- reading ----------------------------------------------------------------------------------------------------

    def _open_updater(self, source: SourceLog, stack: ExitStack) -> StoreUpdater:
        exchange = None
        if self._options.shard != ONLY_SHARD:
            exchange = UndoExchange(
                self._settings, self._bootstrap, self._admin, self._options.shard, self._should_stop
            )
            stack.callback(exchange.close)
        updater = StoreUpdater(self._store, source, self._status, self._should_stop, self._options, exchange=exchange)
        return stack.enter_context(closing(updater))

    def _catch_up(self, updater: StoreUpdater) -> None:
        while not updater.is_caught_up:
            updater.update()
            self._topic.check_if_due()

    def _add_results(self, source: SourceLog) -> None:
        """Read the log again, into a second file. The first may know calls and labels that the log has lost."""
        path, _ = self._second_files
        log.info("reading the log again for the results", state=str(path))
        with ExitStack() as stack:
            stack.callback(self._delete_second_files)
            second = stack.enter_context(OutcomeStore(path, " ".join(self._topic.ids), stores_results=True))
            updater = StoreUpdater(second, source, self._status, self._should_stop, self._options, within=self._store)
            stack.callback(updater.close)
            self._catch_up(updater)
            self._store.add_results(second.iter_summaries_with_results())
            if second.missing_starts:
                log.warning("archived or deleted calls are published without their results", what_to_do=_ARCHIVE_ADVICE)

    def _delete_second_files(self) -> None:
        for path in self._second_files:
            path.unlink(missing_ok=True)

    def _check_history(self, updater: StoreUpdater) -> None:
        """Warn of what the file cannot know, and repeat its calls if that is asked for and safe."""
        if updater.is_log_whole:
            self._store.record_whole_log()
        if self._store.may_lack_start():
            problem = "an earlier release wrote the state file, and did not record whether it began after an archive"
            if self._must_republish:
                raise UsageError(f"{problem}, so --republish could overwrite true records: {_ARCHIVE_ADVICE}")
            log.warning(problem, state=str(self.state_path), what_to_do=_ARCHIVE_ADVICE)
        if self._must_republish:
            self._store.repeat_all()
            self._must_republish = False
        if self._store.missing_starts:
            log.warning(
                "earlier decisions are archived or deleted, so their calls are left out",
                partitions=",".join(map(str, sorted(self._store.missing_starts))),
                what_to_do=_ARCHIVE_ADVICE,
            )

    # ---- standing by ------------------------------------------------------------------------------------------------

    def _wait_for_rivals(self, updater: StoreUpdater) -> None:
        """It is ready meanwhile, like a standby, so that a rolling restart goes on to stop the rivals."""
        while self._rivals.is_any_running(self._store.purpose, follow=self._options.follow):
            self._status.record_published(dict.fromkeys(updater.offsets, 0))
            updater.update()
            while not self._topic.check_if_due():
                updater.update()

    def _stand_by(self, updater: StoreUpdater) -> bool:
        """Keep the store current until this publisher is active. Return False if another has done what `--once` asks.

        The calls that were due at some positions are published once the active publisher has passed those positions.
        """
        positions, due_mark = self._store.load_positions(), self._store.load_due_mark()
        while (role := self._election.poll()) is not Role.ACTIVE:
            updater.update()
            if role is Role.JOINING or not self._topic.check_if_due():
                continue
            progress = self._fetch_progress()
            self._status.record_published(dict.fromkeys(positions, 0) if progress is None else progress.offsets)
            if progress is None or progress.whole_since_ms is None or not progress.has_passed(positions):
                continue
            if not self._options.follow:
                self._require_same_work(progress)
                return False
            if progress.purpose == self._store.purpose and not progress.has_short_form:
                self._store.mark_published_until(due_mark)
                self._store.apply_retention(wall_clock_ms())
                positions, due_mark = self._store.load_positions(), self._store.load_due_mark()
        return True

    def _require_same_work(self, progress: OutcomeProgress) -> None:
        """Raise UsageError unless the active publisher has written all that this one would."""
        if progress.purpose != self._store.purpose:
            raise UsageError(f"another publisher writes {self._topic.name} with other options: stop it first")
        if self._options.republish or self._may_know_more_than(progress):
            raise UsageError("this publisher must write all outcomes again, but another is active: stop it first")

    def _may_know_more_than(self, progress: OutcomeProgress) -> bool:
        return progress.whole_since_ms not in (0, self._store.missing_history.whole_since_ms)

    def _fetch_progress(self) -> OutcomeProgress | None:
        partitions = range(self._topic.log.partition_count)
        committed = self._election.fetch_progress(partitions)
        return parse_progress(committed, partitions, " ".join(self._topic.ids), self._topic.described_ids.target)

    # ---- writing ----------------------------------------------------------------------------------------------------

    def _publish(self, updater: StoreUpdater) -> None:
        encoder = OutcomeRecordEncoder(self._topic.max_bytes, self._schema_id, with_messages=self._options.with_answers)
        self._status.record_failure("it is taking over")
        with closing(self._open_writer(self._options.shard)) as writer:
            self._rivals.replace(self._store.purpose, fence=lambda rival: self._open_writer(rival).close())
            partition_count = self._take_over(updater)
            if self._store.missing_starts:
                self._read_standing_records()
            updater.aim_at_end()
            has_more_to_review = True
            while True:
                self._election.poll()
                is_time_to_save = self._topic.check_if_due() or not self._options.follow
                self._rivals.renew_if_due()
                if updater.is_caught_up:
                    if is_time_to_save or has_more_to_review:
                        has_more_to_review = self._store.apply_retention(wall_clock_ms())
                    self._write_due_calls(writer, encoder, partition_count)
                    self._status.record_published(updater.offsets, is_caught_up=not has_more_to_review)
                    if is_time_to_save:
                        progress = self._build_progress(updater.offsets, partition_count)
                        self._election.commit_progress(progress.to_group_offsets())
                    if not self._options.follow and not has_more_to_review:
                        return self._topic.check_unchanged()
                updater.update()

    def _take_over(self, updater: StoreUpdater) -> int:
        """Do step 3, and return the count that routes keys. It stays the predecessor's if partitions were added.

        The commit is needed even if it changes nothing. It fails for a publisher that was replaced before step 2.
        """
        progress = self._fetch_progress()
        counts = [self._topic.partition_count, *self._rivals.partition_counts]
        counts += [] if progress is None else [progress.partition_count]
        partition_count = self._store.pin_partition_count(self._topic.ids.target, min(counts))
        nothing = self._build_progress(dict.fromkeys(updater.offsets, 0), partition_count)
        if progress is not None and (progress.purpose != self._store.purpose or self._may_know_more_than(progress)):
            self._store.mark_all_due()
            progress = nothing._replace(whole_since_ms=None)
        elif progress is None or progress.has_short_form:
            progress = nothing
        else:
            progress = self._build_progress(progress.offsets, partition_count)
        self._status.record_published(progress.offsets, is_caught_up=False)
        while not self._election.commit_progress(progress.to_group_offsets()):
            updater.update()
            self._election.poll()
        return partition_count

    def _read_standing_records(self) -> None:
        """Read what the topic says of calls that the file may not know. Each takeover continues the last one's read."""
        topic, topic_id = self._topic.name, self._topic.described_ids.target
        positions = self._store.load_record_positions(topic_id)
        config = reader_config(self._settings, self._bootstrap)

        def should_stop() -> bool:
            self._election.poll()
            self._topic.check_if_due()  # a recreated topic would never reach the old one's end
            return self._should_stop()

        try:
            for partition in range(self._topic.partition_count):
                history = KafkaHistory(partition, self._admin, config, should_stop)
                first, end = history.bounds(topic)
                records = history.read(topic, max(first, positions.get(partition, 0)), end)
                parsed = ((record.offset, parse_record_head(record.value or b"")) for record in records)
                while batch := list(islice(parsed, _BATCH_SIZE)):
                    heads = [head for _, head in batch if head is not None]
                    last_offset, _ = batch[-1]
                    self._store.add_records(heads, topic_id, partition, next_offset=last_offset + 1)
        except LogError as error:  # a record has just expired
            raise ClusterError(str(error)) from None

    def _build_progress(self, offsets: Mapping[int, int], partition_count: int) -> OutcomeProgress:
        topic_id, whole_since_ms = self._topic.described_ids.target, self._store.missing_history.whole_since_ms
        return OutcomeProgress(offsets, self._store.purpose, topic_id, whole_since_ms, partition_count)

    def _open_writer(self, shard: Shard) -> GaplessWriter:
        """Fence all earlier publishers of this shard."""
        arguments = self._settings, self._bootstrap, self._topic.name, self._topic.max_bytes, self._should_stop
        transactional_id = publisher_id(self._settings.topic_prefix, shard.name)
        try:
            writer = GaplessWriter(*arguments, transactional_id=transactional_id)
        except AccessError:
            if self._has_ever_fenced:
                raise
            raise target.unfenced_error(f"WRITE on the transactional id {transactional_id}") from None
        self._has_ever_fenced = True
        return writer

    def _write_due_calls(self, writer: GaplessWriter, encoder: OutcomeRecordEncoder, partition_count: int) -> None:
        writer.flush()  # serves the callbacks of an idle producer
        has_written = True
        while has_written:
            with paused_gc():
                has_written = self._write_batch(writer, encoder, partition_count)

    def _write_batch(self, writer: GaplessWriter, encoder: OutcomeRecordEncoder, partition_count: int) -> bool:
        """Return False if nothing was due."""
        due = self._store.load_due(_BATCH_SIZE_WITH_RESULTS if self._options.with_answers else _BATCH_SIZE)
        if not due:
            return False
        if self._should_stop():
            raise Stopped
        self._election.poll()
        summaries = [summary for summary in due.values() if not isinstance(summary, NoRecord)]
        # A loop for each step is faster than one for all, because its code stays in the CPU's cache.
        values = [encoder.encode(summary) for summary in summaries]
        keys = [target.replace_nul(summary.call_id).encode() for summary in summaries]
        for key, value in zip(keys, values, strict=True):
            writer.write(partition_for_key(key, partition_count), key, value, [])
        writer.flush()
        self._report_unknown([call_id for call_id, summary in due.items() if summary is NoRecord.UNKNOWN])
        self._store.mark_published(due)
        self._status.written += len(summaries)
        return True

    def _report_unknown(self, call_ids: list[str]) -> None:
        if call_ids:
            self._status.unknown_outcomes += len(call_ids)
            log.warning(
                "outcomes are unknown, because a part of their history is archived or deleted. Their records stay",
                calls=len(call_ids),
                first_call_id=call_ids[0],
                what_to_do=_ARCHIVE_ADVICE,
            )
