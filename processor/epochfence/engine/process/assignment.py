"""Give a worker the state of its partitions after a rebalance, without reloading those that it already had.

A *task* holds one partition's state in memory. It consumes the input topics and writes two output topics: `decisions`,
and `epoch-table`, a changelog of the state. Restoring a task from these can take minutes.

Say a worker had partitions 0 and 1, and a rebalance assigns it 0, 1 and 2. It calls `Restorer` as follows:

1. `restore`, from the consumer's on_assign callback. Tasks 0 and 1 are reused if nobody else has written to their
   outputs meanwhile. Partition 2 is returned as *gained*: it has no task yet. (If no task is reusable, as at startup,
   there is no work to hold up, so all partitions are restored right here.)
2. `fetch_parking_offsets`, to position the consumer at the end of partition 2 for now.
3. `restore_gained`, from the main loop. It restores partition 2, and between reads calls back into the worker, so that
   0 and 1 keep being processed.

That callback polls the consumer, so another rebalance can run step 1 *inside* step 3, on the same thread. `restore`
then decides whether the interrupted restore may continue.

If a standby has a current copy of partition 2, step 1 promotes it, and nothing is gained.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.engine.closed_calls_on_disk import StoredTable, iter_table_records
from epochfence.engine.decisions_topic import DecisionsTopic
from epochfence.engine.kafka.ownership import get_owned_partitions
from epochfence.engine.kafka.transactions import TransactionAbortedError, Transactions
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.retention_check import require_stated_retention
from epochfence.engine.process.standby.service import Standby
from epochfence.engine.snapshots import BackgroundRestores, SnapshotWriter
from epochfence.engine.startup_recovery import Recovery, RecoveryResult, TableRewrite
from epochfence.engine.table_topic import LoadedTable
from epochfence.engine.table_writing import KeyValueRow, encode_table_row
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.interface import CommittedRecord, LogRecord, PartitionHistory, Sink, TopicLayout
from epochfence.log.kafka.errors import TRANSIENT_CODES, RecordTooLargeError
from epochfence.log.kafka.extra_partitions import find_extra_partitions
from epochfence.log.kafka.group_requests import fetch_committed_offsets
from epochfence.log.kafka.reader import KafkaHistory, Stopped, fetch_high_watermarks, fetch_last_records
from epochfence.log.table_checksum import with_checksum
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.protocol.seal import SealHead, parse_metadata_seq
from epochfence.settings import Settings
from epochfence.system.heap import trim_heap
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, SchemaLookup, build_event_decoders, encode_checkpoint
from epochfence.wire.errors import DecodeError

log = Logger()

_PROGRESS_INTERVAL_S = 2.0
_COMMITTED_TIMEOUT_S = 10.0
_PROMOTION_WAIT_S = 0.5
"""How long kept partitions wait for the end of a dead worker's transaction, so that a copy can be promoted at once."""
_SERVE_INTERVAL_S = 0.01
_METADATA_PROPAGATION_S = 2.0
_STOP_GRACE_S = 5.0
"""How long a restore after an abort ignores a stop request, so that it can bring the table up to date."""
REWRITE_MAX_RECORDS = 40_000
REWRITE_MAX_BYTES = 64 << 20
"""Both limits exceed a table's lag after a crash (TABLE_MAX_LAG), so that catching up takes one transaction."""
_THROTTLED_REWRITE_S = 30.0
"""A throttled table write may use this many seconds' worth of the quota per transaction."""


class GroupPosition(NamedTuple):
    """The group's committed offsets in one partition."""

    offsets: tuple[int, ...]
    """In INPUT_TOPICS order."""
    checkpoint_seq: int | None
    """How many decisions preceded the transaction that committed the offsets. Legacy releases did not record it."""


class Assignment(NamedTuple):
    tasks: dict[int, PartitionTask]
    reused: set[int]
    gained: list[int]
    """The partitions without a task, for `restore_gained`."""


@dataclass
class _GainedRestore:
    """A `restore_gained` in progress."""

    partition: int
    output_ends: dict[tuple[str, int], int] | None = None
    """The output topics' high watermarks, set just before reading starts."""
    is_cancelled: bool = False


def ends_with_last_commit(
    task: PartitionTask,
    last_decision: CommittedRecord | LogRecord | None,
    last_row: CommittedRecord | LogRecord | None,
    output_decoder: OutputDecoder,
) -> bool:
    """Whether both output topics end with what this task last committed, so that its state is still current.

    A complete write to either topic ends with a checkpoint, whose `seq` is the number of decisions so far. The one in
    `decisions` must also match the task's hash of those decisions. The table is written less often, so its checkpoint
    must be behind by exactly the task's backlog.
    """
    table_seq = task.seq - task.table_backlog.decisions
    if last_decision is None:
        return task.seq == table_seq == 0
    try:
        checkpoint = output_decoder.peek(last_decision.value).checkpoint
        if checkpoint is None or SealHead(checkpoint.seq, checkpoint.chain.decisions) != task.committed_head:
            return False
        if last_row is None or last_row.key != CHECKPOINT_KEY:
            return last_row is None and table_seq == 0
        return last_row.value is not None and output_decoder.decode_checkpoint(last_row.value).seq == table_seq
    except DecodeError:
        return False  # the full restore will report the error


def build_group_offsets(topic_metadata: TopicLayout, task: PartitionTask) -> list[TopicPartition]:
    """Build the input offsets to commit, with the last committed checkpoint as their metadata."""
    metadata = str(task.committed_head)
    pairs = zip(topic_metadata.input_topics, task.next_offsets, strict=True)
    return [TopicPartition(topic, task.partition_id, offset, metadata) for topic, offset in pairs]


def parse_group_position(
    topic_metadata: TopicLayout, partition: int, committed: Iterable[TopicPartition]
) -> GroupPosition:
    by_topic = {position.topic: position for position in committed if position.partition == partition}
    positions = [by_topic[topic] for topic in topic_metadata.input_topics if topic in by_topic]
    offsets = {position.topic: max(position.offset, 0) for position in positions}
    checkpoint_seqs = [seq for position in positions if (seq := parse_metadata_seq(position.metadata)) is not None]
    ordered_offsets = tuple(offsets.get(topic, 0) for topic in topic_metadata.input_topics)
    return GroupPosition(ordered_offsets, max(checkpoint_seqs, default=None))


class Restorer:
    """Creates the tasks of assigned partitions. `open_store` returns a partition's disk store, or None."""

    def __init__(
        self,
        topic_metadata: TopicLayout,
        settings: Settings,
        schema_lookup: SchemaLookup,
        consumer: Consumer,
        transactions: Transactions,
        sink: Sink,
        admin: AdminClient,
        reader_config: dict[str, Any],
        should_stop: Callable[[], bool],
        metrics: Metrics,
        open_store: Callable[[int], StoredTable | None],
        snapshot_restores: BackgroundRestores,
        standby: Standby | None = None,
    ) -> None:
        self._topics = topic_metadata
        self._output_topics = (topic_metadata.decisions_topic, topic_metadata.table_topic)
        self._settings = settings
        self._parameters = Parameters(settings.retention_ms, settings.max_body_bytes, settings.rules_version)
        self._decoders = build_event_decoders(schema_lookup)
        self._output_decoder = OutputDecoder(schema_lookup)
        self._open_store = open_store
        self._snapshot_restores = snapshot_restores
        self._standby = standby

        self._consumer = consumer
        self._transactions = transactions
        self._sink = sink
        self._admin = admin
        self._reader_config = reader_config

        self._metrics = metrics
        self._reported_at = 0.0

        self._is_stop_requested = should_stop
        self._ignore_stop_until_s = 0.0
        self._gained_restore: _GainedRestore | None = None

    def restore(self, assigned: list[TopicPartition], previous_tasks: dict[int, PartitionTask]) -> Assignment:
        """Take over the tasks that are still current, emptying `previous_tasks`. If none is, restore all partitions.

        Raises LogError, ClusterError, FencedError, UsageError or Stopped.
        """
        self._require_colocated_inputs(assigned)
        partitions = get_owned_partitions(self._topics, assigned)
        self._metrics.on_assigned(partitions)
        tasks = self._find_reusable({key: previous_tasks[key] for key in partitions if key in previous_tasks})
        reused = set(tasks)
        if self._standby is not None:
            self._standby.follower.set_owned(
                partitions, (previous_tasks[key] for key in previous_tasks.keys() - reused)
            )
        previous_tasks.clear()  # free the other tasks before restoring new ones
        self._snapshot_restores.stop(exclude=tasks)
        if not tasks or not self._can_resume_restore(partitions):
            self._cancel_gained_restore()
        if self._standby is not None:
            tasks |= self._promote_current_copies(self._standby, partitions)
        elif tasks:
            trim_heap()
        if not tasks:
            return self._restore_all(partitions)
        gained = [partition for partition in partitions if partition not in tasks]
        return Assignment(tasks, reused, gained)

    def _promote_current_copies(self, standby: Standby, partitions: list[int]) -> dict[int, PartitionTask]:
        """Restore the partitions that take only a moment, since all others wait meanwhile."""
        positions = self._fetch_settled_offsets(list(filter(standby.follower.has_copy, partitions)))
        histories = standby.readers.open_histories(list(positions), self._should_stop)
        tasks = {}
        for partition, history in standby.readers.select_stable(histories, _PROMOTION_WAIT_S).items():
            started_at = time.monotonic()
            if not standby.follower.is_nearly_current(partition, history):
                continue
            if (recovered := self._recover_from_copy(partition, positions[partition], history)) is not None:
                with suppress(TransactionAbortedError):  # the usual restore tries again
                    tasks[partition] = self._create_task(partition, recovered, started_at, is_promoted=True)
        return tasks

    def _fetch_settled_offsets(self, partitions: list[int]) -> dict[int, GroupPosition]:
        """Like `_wait_for_group_offsets`, but soon give up and return nothing."""
        inputs = [TopicPartition(topic, partition) for partition in partitions for topic in self._topics.input_topics]
        try:
            committed = self._consumer.committed(inputs, _PROMOTION_WAIT_S) if inputs else []
        except KafkaException:
            return {}
        if any(position.error for position in committed):
            return {}
        return {partition: parse_group_position(self._topics, partition, committed) for partition in partitions}

    def _cancel_gained_restore(self) -> None:
        if self._gained_restore is not None:
            self._gained_restore.is_cancelled = True

    def _restore_all(self, partitions: list[int]) -> Assignment:
        tasks = {}
        positions = self._wait_for_group_offsets(partitions)
        for partition in partitions:
            tasks[partition] = self._restore_with_quota_retry(partition, positions[partition], self._should_stop)
        trim_heap()
        return Assignment(tasks, reused=set(), gained=[])

    def _find_reusable(self, tasks: dict[int, PartitionTask]) -> dict[int, PartitionTask]:
        if not tasks:
            return {}
        positions = self._wait_for_group_offsets(list(tasks))
        last_decisions, last_rows = self._fetch_last_outputs(list(tasks), self._should_stop)
        reusable = {}
        for partition, task in tasks.items():
            if (positions[partition].checkpoint_seq or 0) > task.seq:
                continue  # another worker has committed, even if `decisions` has lost that
            last_decision, last_row = last_decisions.get(partition), last_rows.get(partition)
            if ends_with_last_commit(task, last_decision, last_row, self._output_decoder):
                reusable[partition] = task
                self._metrics.on_restored(partition)
                log.info("kept", partition=partition, seq=task.seq, calls=task.call_count)
        return reusable

    def _fetch_last_outputs(
        self, partitions: list[int], should_stop: Callable[[], bool]
    ) -> list[Mapping[int, CommittedRecord | LogRecord | None]]:
        if self._standby is not None:
            histories = self._standby.readers.open_histories(partitions, should_stop)
            return [{key: histories[key].read_last(topic) for key in partitions} for topic in self._output_topics]
        return [
            fetch_last_records(self._admin, self._reader_config, topic, partitions, should_stop)
            for topic in self._output_topics
        ]

    def _can_resume_restore(self, partitions: list[int]) -> bool:
        """Whether the partition whose restore this rebalance interrupted is still assigned and unchanged."""
        active = self._gained_restore
        if active is None or active.is_cancelled or not active.output_ends or active.partition not in partitions:
            return False
        self._wait_for_group_offsets([active.partition])  # only to let another worker's open transaction end
        return fetch_high_watermarks(self._admin, self._output_topics, [active.partition]) == active.output_ends

    def fetch_parking_offsets(self, gained: list[int]) -> list[TopicPartition]:
        """Return the end offsets of the gained partitions' inputs, where the consumer idles until they are restored.

        OFFSET_END would not do, because librdkafka resolves it in the background, which races with the later seek.
        """
        ends = fetch_high_watermarks(self._admin, self._topics.input_topics, gained)
        return [TopicPartition(topic, partition, offset) for (topic, partition), offset in ends.items()]

    def restore_gained(
        self, partition: int, offsets_config: dict[str, Any], serve: Callable[[], bool]
    ) -> PartitionTask:
        """Restore a gained partition, calling `serve` between reads to process the other partitions.

        `serve` must leave no transaction open, because the restore may commit its own. Raises the errors of `restore`,
        including Stopped if `serve` returns False or a rebalance cancels the restore.
        """
        active = self._gained_restore = _GainedRestore(partition)

        def serve_and_check_stop() -> bool:
            return not serve() or active.is_cancelled

        try:
            position = self._wait_for_offsets_in_thread(partition, offsets_config, serve_and_check_stop)
            active.output_ends = fetch_high_watermarks(self._admin, self._output_topics, [partition])
            return self._restore_with_quota_retry(partition, position, serve_and_check_stop)
        finally:
            self._gained_restore = None
            trim_heap()

    def _wait_for_offsets_in_thread(
        self, partition: int, config: dict[str, Any], should_stop: Callable[[], bool]
    ) -> GroupPosition:
        """Like `_wait_for_group_offsets`, but keep calling `should_stop`, which processes the other partitions.

        A dead worker's offsets stay pending for many seconds, so the request runs in a thread with its own consumer.
        """
        topic_partitions = [TopicPartition(topic, partition) for topic in self._topics.input_topics]
        while True:
            executor = futures.ThreadPoolExecutor(1, "group offsets")
            future = executor.submit(fetch_committed_offsets, config, topic_partitions)
            executor.shutdown(wait=False)
            is_done = False
            while not is_done:
                is_done = bool(futures.wait([future], _SERVE_INTERVAL_S).done)
                if should_stop():
                    raise Stopped
            try:
                return parse_group_position(self._topics, partition, future.result())
            except ClusterError as error:
                log.warning("waiting for the group's pending offsets", why=str(error))

    def _restore_with_quota_retry(
        self, partition: int, position: GroupPosition, should_stop: Callable[[], bool]
    ) -> PartitionTask:
        """Restore the partition, and retry once if writing the table ran into a broker quota that was not yet known.

        `quota_rate` is None until the broker throttles the producer. Once it is known, the table is written in smaller
        transactions. Failing instead would not help, since a restarted process would have forgotten the rate.
        """
        was_quota_known = self._transactions.pacer.quota_rate is not None
        try:
            return self._restore_partition(partition, position, should_stop)
        except TransactionAbortedError as error:
            if was_quota_known or self._transactions.pacer.quota_rate is None:
                raise ClusterError(f"could not complete the table of partition {partition}: {error}") from None
        position = self._wait_for_group_offsets([partition])[partition]
        return self._restore_with_quota_retry(partition, position, should_stop)

    def verify_after_abort(self, task: PartitionTask) -> PartitionTask:
        """Return the task to continue with after the worker has aborted a transaction and reset `task` in memory.

        That is usually the same task. But a delayed commit request for the previous transaction can commit part of the
        aborted one (docs/protocol.md, "The seal"). Restoring a new task can then raise TransactionAbortedError again.
        """
        partition = task.partition_id
        last_decisions, last_rows = self._fetch_last_outputs([partition], should_stop=lambda: False)
        if ends_with_last_commit(task, last_decisions.get(partition), last_rows.get(partition), self._output_decoder):
            return task
        self._ignore_stop_until_s = time.monotonic() + _STOP_GRACE_S
        log.warning("the log has a part of the transaction that was aborted", partition=partition)
        position = self._wait_for_group_offsets([partition])[partition]
        return self._restore_partition(partition, position, self._should_stop)

    def _require_colocated_inputs(self, assigned: Iterable[TopicPartition]) -> None:
        """Raise UsageError if a partition's inputs are split between members, unless partitions were added."""
        topics_by_partition: dict[int, set[str]] = {}
        for item in assigned:
            topics_by_partition.setdefault(item.partition, set()).add(item.topic)
        input_count = len(self._topics.input_topics)
        for partition, topics in topics_by_partition.items():
            if len(topics) != input_count and not self._has_extra_partitions():
                raise UsageError(
                    f"partition {partition} was assigned for {len(topics)} of the {input_count} inputs "
                    "only: another member of the group subscribes to other topics or assigns in another way"
                )

    def _has_extra_partitions(self) -> bool:
        """Check twice, because the group leader may have seen new partitions before the broker queried here."""
        if find_extra_partitions(self._admin, self._topics):
            return True
        time.sleep(_METADATA_PROPAGATION_S)
        return bool(find_extra_partitions(self._admin, self._topics))

    def _wait_for_group_offsets(self, partitions: list[int]) -> dict[int, GroupPosition]:
        """Return the group's offsets, once no transaction has any pending. Call this before reading the output topics.

        The previous owner may have left a transaction open. If that committed after the outputs were read, this worker
        would decide the same inputs again. A transaction includes its input offsets, and the broker does not return
        offsets that are pending, so this request waits until the transaction has ended.
        """
        if not partitions:
            return {}
        inputs = [TopicPartition(topic, partition) for partition in partitions for topic in self._topics.input_topics]
        while True:
            try:
                committed = self._consumer.committed(inputs, _COMMITTED_TIMEOUT_S)
                break
            except KafkaException as error:
                reason = error.args[0]
                if reason.code() not in TRANSIENT_CODES and not reason.retriable():
                    raise ClusterError(f"could not ask for the group's offsets: {reason.str()}") from None
                log.warning("waiting for the group's pending offsets", why=reason.str())
            if self._should_stop():
                raise Stopped
        return {partition: parse_group_position(self._topics, partition, committed) for partition in partitions}

    def _restore_partition(
        self, partition: int, position: GroupPosition, should_stop: Callable[[], bool]
    ) -> PartitionTask:
        started_at = time.monotonic()
        history = KafkaHistory(partition, self._admin, self._reader_config, should_stop)
        promoted = self._recover_from_copy(partition, position, history)
        recovered = promoted or self._recover(partition, position, history)
        return self._create_task(partition, recovered, started_at, is_promoted=promoted is not None)

    def _recover_from_copy(
        self, partition: int, position: GroupPosition, history: PartitionHistory
    ) -> RecoveryResult | None:
        """Return None without a usable copy. Only a load from the topic may declare the log faulty."""
        if self._standby is None or not self._standby.follower.has_copy(partition):
            return None
        try:
            return self._recover(partition, position, history, self._standby.follower.promote(partition, history))
        except LogError as error:
            log.warning("a standby's copy is loaded again", partition=partition, why=str(error))
            return None

    def _recover(
        self, partition: int, position: GroupPosition, history: PartitionHistory, promoted: LoadedTable | None = None
    ) -> RecoveryResult:
        return Recovery(
            partition,
            history,
            self._topics,
            self._parameters,
            self._decoders,
            self._output_decoder,
            position.offsets,
            lambda topic, done, total: self._report_progress(partition, topic, done, total),
            store=self._open_store(partition),
            group_seq=position.checkpoint_seq,
            promoted=promoted,
        ).run()

    def _create_task(
        self, partition: int, recovered: RecoveryResult, started_at: float, *, is_promoted: bool
    ) -> PartitionTask:
        require_stated_retention(self._settings, recovered.state.partition.parameters.retention_ms)
        snapshots = SnapshotWriter(partial(self._snapshot_restores.start, partition))
        task = PartitionTask(
            partition, self._topics, self._parameters, self._decoders, recovered.state, snapshots=snapshots
        )
        if recovered.rewrite is not None:
            self._write_table(task, recovered.rewrite)
        self._metrics.on_restored(partition)
        log.info(
            "restored",
            partition=partition,
            seq=task.seq,
            calls=task.call_count,
            promoted=is_promoted,
            rolled_forward=recovered.rewrite is not None,
            seconds=round(time.monotonic() - started_at, 3),
        )
        return task

    def _should_stop(self) -> bool:
        return self._is_stop_requested() and time.monotonic() > self._ignore_stop_until_s

    def _report_progress(self, partition: int, topic: str, done: int, total: int) -> None:
        if self._should_stop():
            raise Stopped
        self._metrics.set_restore_progress(partition, done / max(1, total))
        now = time.monotonic()
        if now - self._reported_at > _PROGRESS_INTERVAL_S:
            self._reported_at = now
            log.info("restoring", partition=partition, topic=topic, offsets_read=done, of=total)

    def _write_table(self, task: PartitionTask, rewrite: TableRewrite) -> None:
        """Write the replayed state to `epoch-table`. Raises TransactionAbortedError if the cluster rejects it."""
        partition = task.partition_id
        log.info("completing the table", partition=partition, records=len(rewrite.records), seq=task.seq)
        try:
            for transaction in split_table_rewrite(rewrite, self._get_rewrite_max_bytes):
                self._commit_rows(task, transaction)
        except RecordTooLargeError as error:
            raise UsageError(str(error)) from None

    def write_table_back(self, task: PartitionTask) -> bool:
        """Write all rows of a task that has flushed its table. Return False if that must be tried again.

        Raises TransactionAbortedError or RecordTooLargeError.
        """
        partition = task.partition_id
        if task.seq == 0:
            return True
        try:
            checkpoint = self._fetch_own_checkpoint(task)
        except (ClusterError, LogError) as error:
            log.warning("the table cannot be written back yet", partition=partition, why=str(error))
            return False
        log.warning("epoch-table was recreated or cut: writing the table back", partition=partition, seq=task.seq)
        for rows in split_table_write_back(task, checkpoint, self._get_rewrite_max_bytes):
            self._is_stop_requested()  # only as a sign of life: stopping now could lose the last complete copy
            self._commit_rows(task, rows)
        log.info("the table was written back", partition=partition, calls=task.call_count)
        return True

    def _fetch_own_checkpoint(self, task: PartitionTask) -> Checkpoint:
        """Return the last sealed checkpoint. Raises LogError unless it is the task's."""
        partition, topic = task.partition_id, self._topics.decisions_topic
        history = KafkaHistory(partition, self._admin, self._reader_config, self._should_stop)
        decisions = DecisionsTopic(partition, history, topic, self._output_decoder, lambda topic, done, total: None)
        last = decisions.scan_tail(history.bounds(topic), allow_trailing_gap=True).last_sealed
        checkpoint = None if last is None else last.checkpoint
        if checkpoint is None or SealHead(checkpoint.seq, checkpoint.chain.decisions) != task.committed_head:
            raise LogError(f"{topic}[{partition}] does not end with this worker's last decision")
        return checkpoint

    def _commit_rows(self, task: PartitionTask, rows: list[KeyValueRow]) -> None:
        for key, value in rows:
            self._sink.write_table_row(task.partition_id, key, value)
        # Include the group's offsets, so that a worker that has lost the partition is fenced.
        self._transactions.commit(build_group_offsets(self._topics, task), self._consumer.consumer_group_metadata())

    def _get_rewrite_max_bytes(self) -> int:
        rate = self._transactions.pacer.quota_rate
        return REWRITE_MAX_BYTES if rate is None else min(REWRITE_MAX_BYTES, int(rate * _THROTTLED_REWRITE_S))


def split_table_rewrite(
    rewrite: TableRewrite, max_bytes: Callable[[], int] = lambda: REWRITE_MAX_BYTES
) -> Iterator[list[KeyValueRow]]:
    """Split a table rewrite into batches of rows, one per transaction. `max_bytes` can change between batches.

    The first row deletes the checkpoint and the last writes the new one, so a crash in between forces a rebuild.
    """
    checkpoint = None
    if rewrite.checkpoint is not None:
        checkpoint = with_checksum(encode_checkpoint(rewrite.checkpoint), rewrite.checksum)
    first: list[KeyValueRow] = [(CHECKPOINT_KEY, None)]
    return _split_rows(rewrite.records.items(), max_bytes, first, [(CHECKPOINT_KEY, checkpoint)])


def split_table_write_back(
    task: PartitionTask, checkpoint: Checkpoint, max_bytes: Callable[[], int]
) -> Iterator[list[KeyValueRow]]:
    """Split all rows of a task that has flushed its table into batches, one per transaction.

    Each batch ends with the checkpoint and its checksum, and repeats only what the topic had at that checkpoint. So an
    interruption leaves the topic no worse.
    """
    checkpoint_row = CHECKPOINT_KEY, with_checksum(encode_checkpoint(checkpoint), task.table_checksum)
    records = iter_table_records(task.open_calls, task.closed_store)
    for rows in _split_rows(((record.call_id, record) for record in records), max_bytes):
        yield [*rows, checkpoint_row]


def _split_rows(
    records: Iterable[tuple[str, CallRecord | None]],
    max_bytes: Callable[[], int],
    first: Iterable[KeyValueRow] = (),
    last: Iterable[KeyValueRow] = (),
) -> Iterator[list[KeyValueRow]]:
    batch = list(first)
    size = count = 0
    for call_id, record in records:
        row = encode_table_row(call_id, record)
        if count >= REWRITE_MAX_RECORDS or size >= max_bytes():
            yield batch
            batch, size, count = [], 0, 0
        batch.append(row)
        size += len(row[0]) + len(row[1] or b"")
        count += 1
    yield [*batch, *last]
