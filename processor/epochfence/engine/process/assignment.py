"""Creates the tasks for a worker's partitions after a rebalance or an aborted transaction.

Restoring a partition means waiting for the previous owner's pending offsets, running recovery, and bringing
`epoch-table` up to date. A task from before the rebalance is *reused* instead if both output topics (`decisions` and
`epoch-table`) still end with its last commit.

If any task is reused, the remaining (*gained*) partitions are restored after the rebalance, interleaved with
processing, so that the reused ones do not stall.
"""

import ctypes
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.kafka.ownership import owned_partitions
from epochfence.engine.kafka.transactions import TransactionAbortedError, Transactions
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.recovery_at_start import Recovery, TableRewrite
from epochfence.engine.snapshots import BackgroundRestores, SnapshotWriter
from epochfence.engine.table_writing import Change, table_row
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, UsageError
from epochfence.log.interface import CommittedRecord, LogRecord, Sink, TopicFacts
from epochfence.log.kafka.errors import PASSING, RecordTooLargeError
from epochfence.log.kafka.extra_partitions import extra_partitions
from epochfence.log.kafka.group_requests import committed_offsets
from epochfence.log.kafka.reader import KafkaHistory, Stopped, high_watermarks, last_records
from epochfence.logger import Log
from epochfence.protocol.admission import Parameters
from epochfence.protocol.seal import Head, seq_named_in
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    OutputDecoder,
    SchemaLookup,
    encode_checkpoint,
    event_decoders,
)
from epochfence.wire.errors import DecodeError

log = Log()

_PROGRESS_EVERY_S = 2.0
_COMMITTED_TIMEOUT_S = 10.0
_SERVE_EVERY_S = 0.01
_METADATA_SPREADS_S = 2.0
_FINISH_S = 5.0
"""How long a restore after an abort ignores a stop request, so that it can bring the table up to date."""
REWRITE_MAX_RECORDS = 40_000
REWRITE_MAX_BYTES = 64 << 20
"""Both limits exceed a table's lag after a crash (TABLE_MAX_LAG), so that catching up takes one transaction."""
_THROTTLED_REWRITE_S = 30.0
"""A throttled table write may use this many seconds' worth of the quota per transaction."""


class GroupPlace(NamedTuple):
    """The group's committed offsets in one partition."""

    offsets: tuple[int, ...]
    """In INPUT_TOPICS order."""
    named_seq: int | None
    """The seq of the preceding checkpoint, from the offset metadata. Legacy releases did not record it."""


class Assignment(NamedTuple):
    """A worker's partitions after a rebalance."""

    tasks: dict[int, PartitionTask]
    kept: set[int]
    gained: list[int]
    """The partitions without a task, for `restore_gained`."""


class _Loading(NamedTuple):
    """A gained partition being restored, with its output topics' high watermarks at the start."""

    number: int
    ends: dict[tuple[str, int], int]


def ends_with_last_commit(
    task: PartitionTask,
    last: CommittedRecord | LogRecord | None,
    row: CommittedRecord | LogRecord | None,
    outputs: OutputDecoder,
) -> bool:
    """Whether the newest committed records of `decisions` and `epoch-table` are those of the task's last commit."""
    table_seq = task.seq - task.table_lacks.decisions
    if last is None:
        return task.seq == table_seq == 0
    try:
        checkpoint = outputs.glance(last.value).checkpoint
        if checkpoint is None or Head(checkpoint.seq, checkpoint.chain.decisions) != task.committed_head:
            return False
        if row is None or row.key != CHECKPOINT_KEY:
            return row is None and table_seq == 0
        return row.value is not None and outputs.checkpoint(row.value).seq == table_seq
    except DecodeError:
        # The full restore will report the error.
        return False


def group_offsets(facts: TopicFacts, task: PartitionTask) -> list[TopicPartition]:
    """Build the input offsets to commit, with the last committed checkpoint as their metadata."""
    last = str(task.committed_head)
    pairs = zip(facts.input_topics, task.next_offsets, strict=True)
    return [TopicPartition(topic, task.number, offset, last) for topic, offset in pairs]


def group_place(facts: TopicFacts, number: int, committed: Iterable[TopicPartition]) -> GroupPlace:
    of_topic = {place.topic: place for place in committed if place.partition == number}
    places = [of_topic[topic] for topic in facts.input_topics if topic in of_topic]
    offsets = {place.topic: max(place.offset, 0) for place in places}
    named = [seq for place in places if (seq := seq_named_in(place.metadata)) is not None]
    return GroupPlace(tuple(offsets.get(topic, 0) for topic in facts.input_topics), max(named, default=None))


class Restorer:
    """Creates the tasks of assigned partitions. `open_store` returns a partition's disk store, or None."""

    def __init__(
        self,
        facts: TopicFacts,
        parameters: Parameters,
        lookup: SchemaLookup,
        consumer: Consumer,
        transactions: Transactions,
        sink: Sink,
        admin: AdminClient,
        reader_config: dict[str, Any],
        stopping: Callable[[], bool],
        metrics: Metrics,
        stored_table: Callable[[int], StoredTable | None] = lambda number: None,
        restores: BackgroundRestores | None = None,
    ) -> None:
        self._facts = facts
        self._output_topics = (facts.decisions_topic, facts.table_topic)
        self._parameters = parameters
        self._decoders = event_decoders(lookup)
        self._outputs = OutputDecoder(lookup)
        self._consumer = consumer
        self._transactions = transactions
        self._sink = sink
        self._admin = admin
        self._reader_config = reader_config
        self._asked_to_stop = stopping
        self._goes_on_until_s = 0.0
        self._metrics = metrics
        self._stored_table = stored_table
        self._restores = restores
        self._reported_at = 0.0
        self._loading: _Loading | None = None

    def restore(self, assigned: list[TopicPartition], earlier: dict[int, PartitionTask]) -> Assignment:
        """Reuse what it can of `previous_tasks`, which is emptied. If nothing is reusable, restore all partitions now.

        The group's offsets must be read before the log. That read blocks on a dead worker's open transaction, which
        could otherwise commit unnoticed.

        Raises LogError, ClusterError, FencedError, UsageError or Stopped.
        """
        self._refuse_other_members(assigned)
        numbers = owned_partitions(self._facts, assigned)
        self._metrics.assigned(numbers)
        tasks = self._unchanged({number: earlier[number] for number in numbers if number in earlier})
        earlier.clear()
        if self._restores is not None:
            self._restores.stop(but=tasks)
        if not tasks or not self._can_go_on_loading(numbers):
            self._loading = None
        if tasks:
            _return_freed_memory()
            return Assignment(tasks, set(tasks), [number for number in numbers if number not in tasks])
        group = self._wait_for_group_offsets(numbers)
        for number in numbers:
            tasks[number] = self._restore_at_start(number, group[number], self._stops)
        _return_freed_memory()
        return Assignment(tasks, set(), [])

    def _unchanged(self, tasks: dict[int, PartitionTask]) -> dict[int, PartitionTask]:
        """Return the tasks whose partitions no other worker has written to."""
        if not tasks:
            return {}
        places = self._wait_for_group_offsets(list(tasks))
        lasts, rows = self._last_outputs(list(tasks), self._stops)
        kept = {}
        for number, task in tasks.items():
            if (places[number].named_seq or 0) > task.seq:
                continue  # another worker has committed, even if `decisions` has lost that
            if ends_with_last_commit(task, lasts.get(number), rows.get(number), self._outputs):
                kept[number] = task
                self._metrics.restored(number)
                log.info("kept", partition=number, seq=task.seq, calls=task.calls)
        return kept

    def _last_outputs(self, numbers: list[int], stop: Callable[[], bool]) -> list[dict[int, CommittedRecord]]:
        return [last_records(self._admin, self._reader_config, topic, numbers, stop) for topic in self._output_topics]

    def _can_go_on_loading(self, numbers: list[int]) -> bool:
        """Whether the partition whose restore this rebalance interrupted is still assigned and unchanged."""
        if self._loading is None or not self._loading.ends or self._loading.number not in numbers:
            return False
        number, ends = self._loading
        self._wait_for_group_offsets([number])
        return high_watermarks(self._admin, self._output_topics, [number]) == ends

    def parking_offsets(self, gained: list[int]) -> list[TopicPartition]:
        """Return the end offsets of the gained partitions' inputs, where the consumer idles until they are restored.

        OFFSET_END would not do, because librdkafka resolves it in the background, which races with the later seek.
        """
        ends = high_watermarks(self._admin, self._facts.input_topics, gained)
        return [TopicPartition(topic, number, offset) for (topic, number), offset in ends.items()]

    def restore_gained(self, number: int, offsets_config: dict[str, Any], serve: Callable[[], bool]) -> PartitionTask:
        """Restore a partition, calling `serve` between reads. `serve` must leave no transaction open.

        Raises the errors of `restore`, including Stopped if `serve` returns False or a rebalance invalidates the
        restore.
        """

        def stop() -> bool:
            return not serve() or self._loading is None

        self._loading = _Loading(number, {})
        try:
            place = self._wait_aside_for_group_offsets(number, offsets_config, stop)
            self._loading = _Loading(number, high_watermarks(self._admin, self._output_topics, [number]))
            return self._restore_at_start(number, place, stop)
        finally:
            self._loading = None
            _return_freed_memory()

    def _wait_aside_for_group_offsets(
        self, number: int, config: dict[str, Any], stop: Callable[[], bool]
    ) -> GroupPlace:
        """Wait in a thread with another consumer, because a dead worker's offsets stay pending for many seconds."""
        asked = [TopicPartition(topic, number) for topic in self._facts.input_topics]
        while True:
            thread = futures.ThreadPoolExecutor(1, "group offsets")
            answer = thread.submit(committed_offsets, config, asked)
            thread.shutdown(wait=False)
            is_answered = False
            while not is_answered:
                is_answered = bool(futures.wait([answer], _SERVE_EVERY_S).done)
                if stop():
                    raise Stopped
            try:
                return group_place(self._facts, number, answer.result())
            except ClusterError as error:
                log.warning("waiting for the group's pending offsets", why=str(error))

    def _restore_at_start(self, number: int, group: GroupPlace, stop: Callable[[], bool]) -> PartitionTask:
        knew_quota = self._transactions.pace.rate is not None
        try:
            return self._restore(number, group, stop)
        except TransactionAbortedError as error:
            if knew_quota or self._transactions.pace.rate is None:
                raise ClusterError(f"could not complete the table of partition {number}: {error}") from None
        # Retry now that the pacer knows the quota. A restarted process would hit it in the same way.
        return self._restore_at_start(number, self._wait_for_group_offsets([number])[number], stop)

    def after_abort(self, task: PartitionTask) -> PartitionTask:
        """Check a rolled-back task against the log, and return the task to continue with.

        That is usually the same task. If part of the aborted transaction is visible, the partition is restored, which
        can raise TransactionAbortedError again.
        """
        lasts, rows = self._last_outputs([task.number], lambda: False)
        if ends_with_last_commit(task, lasts.get(task.number), rows.get(task.number), self._outputs):
            return task
        self._goes_on_until_s = time.monotonic() + _FINISH_S
        log.warning("the log has a part of the transaction that was aborted", partition=task.number)
        return self._restore(task.number, self._wait_for_group_offsets([task.number])[task.number], self._stops)

    def _refuse_other_members(self, assigned: Iterable[TopicPartition]) -> None:
        """Raise UsageError if a partition's inputs are split between members, unless partitions were added."""
        topics_of: dict[int, set[str]] = {}
        for partition in assigned:
            topics_of.setdefault(partition.partition, set()).add(partition.topic)
        for number, topics in topics_of.items():
            if len(topics) != len(self._facts.input_topics) and not self._has_extra_partitions():
                raise UsageError(
                    f"partition {number} was assigned for {len(topics)} of the {len(self._facts.input_topics)} inputs "
                    "only: another member of the group subscribes to other topics or assigns in another way"
                )

    def _has_extra_partitions(self) -> bool:
        """Check twice, because the group leader may have seen new partitions before the broker queried here."""
        if extra_partitions(self._admin, self._facts):
            return True
        time.sleep(_METADATA_SPREADS_S)
        return bool(extra_partitions(self._admin, self._facts))

    def _wait_for_group_offsets(self, numbers: list[int]) -> dict[int, GroupPlace]:
        asked = [TopicPartition(topic, number) for number in numbers for topic in self._facts.input_topics]
        while asked:
            try:
                answered = self._consumer.committed(asked, _COMMITTED_TIMEOUT_S)
                break
            except KafkaException as error:
                reason = error.args[0]
                if reason.code() not in PASSING and not reason.retriable():
                    raise ClusterError(f"could not ask for the group's offsets: {reason.str()}") from None
                log.warning("waiting for the group's pending offsets", why=reason.str())
            if self._stops():
                raise Stopped
        else:
            return {}
        return {number: group_place(self._facts, number, answered) for number in numbers}

    def _restore(self, number: int, group: GroupPlace, stop: Callable[[], bool]) -> PartitionTask:
        began = time.monotonic()
        recovered = Recovery(
            number,
            KafkaHistory(number, self._admin, self._reader_config, stop),
            self._facts,
            self._parameters,
            self._decoders,
            self._outputs,
            group.offsets,
            lambda topic, done, total: self._report(number, topic, done, total),
            stored=self._stored_table(number),
            named_seq=group.named_seq,
        ).run()
        snapshots = None if self._restores is None else SnapshotWriter(partial(self._restores.start, number))
        task = PartitionTask(
            number, self._facts, self._parameters, self._decoders, recovered.state, snapshots=snapshots
        )
        if recovered.rewrite is not None:
            self._complete_table(task, recovered.rewrite)
        self._metrics.restored(number)
        log.info(
            "restored",
            partition=number,
            seq=task.seq,
            calls=task.calls,
            rolled_forward=recovered.rewrite is not None,
            seconds=round(time.monotonic() - began, 3),
        )
        return task

    def _stops(self) -> bool:
        return self._asked_to_stop() and time.monotonic() > self._goes_on_until_s

    def _report(self, number: int, topic: str, done: int, total: int) -> None:
        if self._stops():
            raise Stopped
        self._metrics.restoring(number, done / max(1, total))
        now = time.monotonic()
        if now - self._reported_at > _PROGRESS_EVERY_S:
            self._reported_at = now
            log.info("restoring", partition=number, topic=topic, offsets_read=done, of=total)

    def _complete_table(self, task: PartitionTask, rewrite: TableRewrite) -> None:
        """Write the replayed state to `epoch-table`. Raises TransactionAbortedError if the cluster rejects it."""
        number = task.number
        log.info("completing the table", partition=number, records=len(rewrite.records), seq=task.seq)
        try:
            for transaction in table_transactions(rewrite, self._rewrite_max_bytes):
                for key, value in transaction:
                    self._sink.table(number, key, value)
                # Include the group's offsets, so that a worker that has lost the partition is fenced.
                self._transactions.commit(group_offsets(self._facts, task), self._consumer.consumer_group_metadata())
        except RecordTooLargeError as error:
            raise UsageError(str(error)) from None

    def _rewrite_max_bytes(self) -> int:
        rate = self._transactions.pace.rate
        return REWRITE_MAX_BYTES if rate is None else min(REWRITE_MAX_BYTES, int(rate * _THROTTLED_REWRITE_S))


def _return_freed_memory() -> None:
    """Return librdkafka's freed prefetch buffers to the OS. After a large table, glibc would hold on to 100 MB."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    if trim is not None:
        trim(0)


def table_transactions(
    rewrite: TableRewrite, max_bytes: Callable[[], int] = lambda: REWRITE_MAX_BYTES
) -> Iterator[list[Change]]:
    """Split a table rewrite into batches of rows, one per transaction.

    The first row deletes the checkpoint and the last writes the new one, so a crash in between forces a rebuild.
    """
    checkpoint = None if rewrite.checkpoint is None else encode_checkpoint(rewrite.checkpoint)
    batch: list[Change] = [(CHECKPOINT_KEY, None)]
    size = count = 0
    for call_id, record in rewrite.records.items():
        pair = table_row(call_id, record)
        if count >= REWRITE_MAX_RECORDS or size >= max_bytes():
            yield batch
            batch, size, count = [], 0, 0
        batch.append(pair)
        size += len(pair[0]) + len(pair[1] or b"")
        count += 1
    yield [*batch, (CHECKPOINT_KEY, checkpoint)]
