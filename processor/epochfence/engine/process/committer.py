"""Commits the decisions of all of a worker's tasks (one per partition) in one Kafka transaction.

1. The worker decides events and calls `on_decided`, until the commit `is_due`.
2. To cut latency, it may call `send_offsets_early`, and let the events that arrive during that round trip join.
3. `commit` *seals* each task: it ends the task's decisions with a checkpoint of its input offsets.

A restart resumes from that checkpoint, so two other things may lag behind it. One is the consumer group's offsets,
after step 2. The other is the task's *table*, the changelog of its state, which most commits do not *flush* (write).
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from confluent_kafka import TopicPartition

from epochfence.engine.kafka.commit_interval import compute_commit_interval
from epochfence.engine.kafka.transactions import ProducerSink, Transactions
from epochfence.engine.process.assignment import build_group_offsets
from epochfence.engine.process.halted_partitions import HaltedPartitions
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.owned_partitions import OwnedPartitions
from epochfence.engine.process.task_observers import TaskObservers
from epochfence.engine.table_writing import TableFlushScheduler
from epochfence.engine.task import PartitionTask
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.errors import RecordTooLargeError
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms


class Committer:
    """Decides when to commit, and what. Raises TransactionAbortedError for the worker to roll back."""

    def __init__(
        self,
        settings: Settings,
        topics: TopicLayout,
        transactions: Transactions,
        partitions: OwnedPartitions,
        halted: HaltedPartitions,
        observers: TaskObservers,
        metrics: Metrics,
    ) -> None:
        self._topics = topics
        self._transactions = transactions
        self._sink = ProducerSink(transactions, topics)
        self._partitions = partitions
        self._halted = halted
        self._observers = observers
        self._metrics = metrics
        self._interval = compute_commit_interval(settings.commit_interval_ms, settings.transaction_timeout_ms)
        # A store on disk must never be ahead of the table, so with one, `task.seal` always flushes.
        self._defers_table_writes = settings.store_directory is None
        self._first_decision_at_s: float | None = None
        self._early_offsets_duration_s = 0.0
        self.table_scheduler = TableFlushScheduler()
        self.consecutive_aborts = 0
        self.group_metadata: Any = None
        """Set by the worker on each assignment. Kafka uses it to reject the commits of a former owner."""

    @property
    def has_uncommitted(self) -> bool:
        return self._first_decision_at_s is not None

    @property
    def can_send_offsets_early(self) -> bool:
        return self._defers_table_writes and self._transactions.can_send_offsets_early

    def on_decided(self) -> None:
        self._first_decision_at_s = self._first_decision_at_s or time.monotonic()

    def on_abort(self) -> None:
        self.consecutive_aborts += 1
        self._first_decision_at_s = None
        self._early_offsets_duration_s = 0.0

    def on_unassigned(self) -> None:
        self.table_scheduler = TableFlushScheduler()
        self._first_decision_at_s = None

    def is_due(self, has_backlog: Callable[[], bool], *, force: bool) -> bool:
        """Due if forced or full, or after the commit interval, which is longer under a backlog."""
        if self._first_decision_at_s is None:
            return False
        open_s = time.monotonic() - self._first_decision_at_s
        if force or self._transactions.is_full or open_s >= self._interval.under_backlog_s:
            return True
        return open_s >= self._interval.normal_s and not has_backlog()

    def build_offsets(self, tasks: Iterable[PartitionTask]) -> list[TopicPartition]:
        return [offset for task in tasks for offset in build_group_offsets(self._topics, task)]

    def get_offsets_and_group(self) -> tuple[list[TopicPartition], Any]:
        return self.build_offsets(self._partitions.tasks.values()), self.group_metadata

    def send_offsets_early(self, busy: list[PartitionTask], idle: list[PartitionTask]) -> None:
        """Send all offsets of the `busy` tasks, which have decisions, and one offset of each `idle` task.

        An idle task may yet add decisions. If its partition then moves, the new owner must wait for this transaction,
        or it would decide the same events again. Kafka makes it wait only if the transaction holds one of its offsets.
        """
        offsets = self.build_offsets(busy) + [build_group_offsets(self._topics, task)[0] for task in idle]
        started_at = time.monotonic()
        try:
            self._transactions.begin_with_offsets(offsets, self.group_metadata)
        except RecordTooLargeError as error:
            self._halted.halt(error.partition, str(error))  # raises
        self._early_offsets_duration_s = time.monotonic() - started_at

    def commit(self, *, flush_all: bool = False) -> None:
        """Commit all decisions, and the tables that are due. `flush_all` flushes all, even without new decisions."""
        tasks = self._select_writable_tasks()
        partitions_to_flush = set(tasks) if flush_all else self._select_due_flushes(tasks)
        participants = [
            task
            for partition, task in tasks.items()
            if task.has_uncommitted or (partition in partitions_to_flush and task.is_table_behind)
        ]
        if participants:
            self._commit_tasks(participants, partitions_to_flush)
        self.schedule_table_flushes(tasks.values())
        self._first_decision_at_s = None

    def _select_due_flushes(self, tasks: dict[int, PartitionTask]) -> set[int]:
        backlogs = {partition: task.table_backlog for partition, task in tasks.items()}
        return self.table_scheduler.select_due(backlogs, self._transactions.record_count, time.monotonic())

    def _select_writable_tasks(self) -> dict[int, PartitionTask]:
        """Exclude tasks that are `unflushable`, or `unverified` after an abort, which may have left them outdated.

        Other halted tasks must still flush, or retention could delete the inputs that a replay needs.
        """
        excluded = self._halted.unflushable | self._partitions.unverified
        return {partition: task for partition, task in self._partitions.tasks.items() if partition not in excluded}

    def schedule_table_flushes(self, tasks: Iterable[PartitionTask]) -> None:
        behind = {task.partition_id for task in tasks if task.is_table_behind}
        self.table_scheduler.on_commit(behind, time.monotonic())

    def _commit_tasks(self, tasks: list[PartitionTask], partitions_to_flush: set[int]) -> None:
        now_ms = wall_clock_ms()
        for task in tasks:
            with_table = task.partition_id in partitions_to_flush
            self._halted.run_or_halt(task, partial(task.seal, now_ms, self._sink, with_table=with_table))
        offsets = self.build_offsets(tasks)
        started_at = time.monotonic()
        try:
            # A commit that flushes a table also brings the group's offsets up to date.
            self._transactions.commit(offsets, self.group_metadata, offsets_may_lag=not partitions_to_flush)
        except RecordTooLargeError as error:
            self._halted.halt(error.partition, str(error))  # raises
        self._metrics.observe_commit_duration(self._early_offsets_duration_s + time.monotonic() - started_at)
        self._early_offsets_duration_s = 0.0
        for task in tasks:
            self._observers.on_commit(task.partition_id, task.on_commit())
        self.consecutive_aborts = 0
