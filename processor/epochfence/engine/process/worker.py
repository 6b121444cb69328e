"""The consume-decide-produce loop of one *slot*, a fixed member name in the processors' consumer group.

A worker has a consumer, a transactional producer, and one task (engine/task.py) per partition. Each iteration:
1. *Fetch* records and end-of-partition events into each task's merge, which orders the four input topics.
2. *Decide* the next records. The first write opens a transaction. A quota may delay it (kafka/transaction_size.py).
3. *Commit* when the inputs are drained, the transaction is full, or the commit interval has passed. Each task seals its
   decisions with a checkpoint. Most commits defer the `epoch-table` writes (engine/table_writing.py). A small
   transaction also includes events that arrive while its offsets are being sent, so the group's offsets may lag behind
   the decisions, but never behind the table.

After an abort, all tasks roll back and rewind to their last commit, even those without decisions, whose fetched records
may have been dropped. Part of the aborted transaction may be visible (docs/protocol.md, "The seal"), so the partitions
that it wrote to are *unverified* until they are checked against the log.

librdkafka runs the rebalance callbacks during a fetch. On revoke the worker commits, and on loss it aborts; both
suspend the tasks. On assignment it reuses or restores them (assignment.py). Exceptions cannot propagate through
librdkafka, so they are stored and raised after the fetch.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from confluent_kafka import Consumer, KafkaException, Producer, ThrottleEvent, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.hot_path import get_hot_path_mode
from epochfence.engine.kafka.commit_interval import BACKLOG_RECORDS, compute_commit_interval
from epochfence.engine.kafka.consumer_errors import ConsumerFencedError, PartitionFaultError, describe_bug
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.kafka.hang_guard import HangGuard
from epochfence.engine.kafka.leader_ends import LeaderEndPoller
from epochfence.engine.kafka.membership import Membership
from epochfence.engine.kafka.transactions import ProducerSink, TransactionAbortedError, Transactions
from epochfence.engine.process.assignment import Restorer, build_group_offsets
from epochfence.engine.process.extra_partition_watch import ExtraPartitionWatch
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.open_transaction_watch import OpenTransactionWatch
from epochfence.engine.process.supervisor import WorkerStatus
from epochfence.engine.process.watchdog_sender import open_watchdog_sender
from epochfence.engine.rejection_log import RejectionLog
from epochfence.engine.snapshots import BackgroundRestores
from epochfence.engine.table_writing import TABLE_IDLE_FLUSH_S, TableFlushScheduler
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, UsageError
from epochfence.log.kafka.errors import RecordTooLargeError
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.options import (
    admin_config,
    group_offsets_config,
    open_client,
    processor_consumer_config,
    processor_producer_config,
    reader_config,
)
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.kafka.reconnect import StallDetector
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import fetch_min_message_limit, fetch_topic_metadata
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.backoff import backoff_delay
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, SchemaLookup

if TYPE_CHECKING:  # needs an extra that most users do not install
    from epochfence.engine.process.rocksdb_store import DiskStore

log = Logger()


class HaltedPartitions:
    """Isolates failures: a corrupt batch or a bug halts one partition, while the others continue."""

    def __init__(self, transactions: Transactions, health: WorkerHealth) -> None:
        self._transactions, self._health = transactions, health
        self.reasons: dict[int, str] = {}
        self.unflushable: set[int] = set()
        """Halted partitions that failed again while writing their table."""

    def run_or_halt(self, task: PartitionTask, action: Callable[[], int]) -> int:
        """Run a task's action, and halt its partition on a partition fault or an unexpected exception."""
        try:
            return action()
        except PartitionFaultError as fault:
            self.halt(task.partition_id, str(fault))
        except RecordTooLargeError as error:
            self.halt(error.partition, str(error))
        except (EpochfenceError, TransactionAbortedError, KafkaException):
            raise
        except Exception as error:  # noqa: BLE001 - a broken invariant, or any other bug triggered by this input
            self.halt(task.partition_id, describe_bug(error))

    def halt(self, partition: int, reason: str) -> NoReturn:
        """Halt a partition: abort the transaction and decide nothing more. Raises TransactionAbortedError."""
        log.critical("partition halted", partition=partition, why=reason)
        if partition in self.reasons:
            self.unflushable.add(partition)
        self.reasons[partition] = reason
        self._health.on_halted(partition, reason)
        self._transactions.abort()
        raise TransactionAbortedError(f"partition {partition} is halted")

    def clear(self) -> None:
        self.reasons, self.unflushable = {}, set()


class SlotStore:
    """The slot's disk store for closed calls, if `store_directory` is set.

    Raises UsageError if `epochfence[store]` is needed but not installed.
    """

    def __init__(self, settings: Settings, slot: str, schema_lookup: SchemaLookup) -> None:
        self._decoder = OutputDecoder(schema_lookup)
        self._store: DiskStore | None = None
        self._directory: Path | None = None
        if settings.store_directory is not None:
            self._directory = settings.store_directory / f"{settings.topic_prefix}@{slot}"  # "@" is in no slot name
            _import_disk_store()

    def open_table(self, partition: int) -> StoredTable | None:
        """Return a partition's table. The store opens only now, when the slot's previous process is fenced."""
        if self._directory is None:
            return None
        if self._store is None:
            self._store = _import_disk_store()(self._directory)
        return StoredTable(partition, self._store, self._decoder)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()


def _import_disk_store() -> "type[DiskStore]":
    try:
        from epochfence.engine.process.rocksdb_store import DiskStore
    except ModuleNotFoundError as error:
        raise UsageError(f"store_directory: {error.msg}") from None
    return DiskStore


_DECIDE_BATCH_SIZE = 4_000
_MAX_IDLE_PARTITIONS = 8
"""How many idle partitions may join a transaction late. Each costs a record in `__consumer_offsets`."""
_IDLE_POLL_S = 0.2
_WAITING_POLL_S = 0.005
_BLOCKED_RETRY_S = 1.0
_TIME_SLICE_S = 0.1
"""Restoring a gained partition and serving the others alternate in slices of this length."""
_LEAVE_TIMEOUT_S = 10.0
_MAX_ABORT_BACKOFF_S = 2.0
_TOPIC_WAIT_S = 30.0


def _on_consumer_throttle(metrics: Metrics, event: ThrottleEvent) -> None:
    StallDetector.on_throttle(event)
    metrics.on_throttle("consumer", event.throttle_time)


class Worker:
    """Runs one slot until `should_stop` returns True.

    `announce` receives the `ready …` lines that scripts wait for. `report_status` is passed if the supervisor runs
    several workers. The constructor raises Stopped if it is stopped while waiting for topic metadata.
    """

    _callback_error: BaseException | None = None
    _consecutive_aborts = 0
    _rotation = 0
    _schema_retry_at_s = 0.0
    _restore_slice_end_s = 0.0
    _early_offsets_duration_s = 0.0
    _just_assigned = False
    """Whether the current poll delivered an assignment. Its partitions stay paused until the poll returns."""
    _is_closing = False
    _uncommitted_since: float | None = None
    """When the first uncommitted decision was made, in monotonic seconds."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        slot: str,
        announce: Callable[[str], None],
        should_stop: Callable[[], bool],
        metrics: Metrics,
        report_status: Callable[[WorkerStatus], None] | None = None,
    ) -> None:
        self._slot, self._announce, self._metrics = slot, announce, metrics
        self._report_status, self._status = report_status, WorkerStatus.ACTIVE
        self._should_stop = metrics.health.with_heartbeat(should_stop)
        self._commit_interval = compute_commit_interval(settings.commit_interval_ms, settings.transaction_timeout_ms)
        self._release_timeout_s = settings.transaction_timeout_ms / 1000
        """The time allowed for a final commit or abort. After it, the broker aborts the transaction anyway."""
        admin = open_admin(settings, bootstrap)
        read_config = reader_config(settings, bootstrap)
        # The parent process has seen the topics. A broker that has just started may not know them yet.
        self._topic_metadata = fetch_topic_metadata(
            admin, read_config, settings.topic_prefix, _TOPIC_WAIT_S, self._should_stop
        )
        self._tasks: dict[int, PartitionTask] = {}
        self._suspended_tasks: dict[int, PartitionTask] = {}
        """The tasks of the last assignment, in their committed state, while the group rebalances."""
        self._gained: list[int] = []
        """Assigned partitions that have no task yet."""
        self._offsets_config = group_offsets_config(settings, bootstrap, stable=True)
        self._unverified: set[int] = set()
        self._group_metadata: Any = None
        """Includes the group generation, which fences the commits of a worker that has lost its partitions."""
        self._failed_rewinds: set[int] = set()
        self._table_scheduler = TableFlushScheduler()
        self._defers_table_writes = settings.store_directory is None
        consumer_config = processor_consumer_config(settings, bootstrap, slot)
        consumer_config["throttle_cb"] = partial(_on_consumer_throttle, metrics)
        self._consumer = open_client(Consumer, consumer_config)
        self._membership = Membership(settings, bootstrap, slot, self._consumer.memberid)
        self._fetcher = Fetcher(
            self._consumer, self._topic_metadata.input_topics, read_config, consumer_config["group.id"]
        )
        self._leader_ends = LeaderEndPoller(admin_config(settings, bootstrap), self._topic_metadata.input_topics)
        max_message_bytes = fetch_min_message_limit(
            admin, [self._topic_metadata.decisions_topic, self._topic_metadata.table_topic]
        )
        producer_config = processor_producer_config(settings, bootstrap, slot, max_message_bytes)
        timeout_ms = settings.transaction_timeout_ms
        self._hang_guard, open_producer = (
            HangGuard(metrics.health.find_liveness_problem),
            partial(open_client, Producer),
        )
        self._transactions = Transactions(
            open_producer, producer_config, timeout_ms, self._topic_metadata.decisions_topic, self._hang_guard
        )
        self._transactions.get_offsets_and_group, self._transactions.should_stop = (
            self._get_offsets_and_group,
            self._should_stop,
        )
        self._transactions.throttle_listeners.append(partial(metrics.on_throttle, "producer"))
        self._halted = HaltedPartitions(self._transactions, metrics.health)
        self._watchdog_sender = open_watchdog_sender(settings, bootstrap, self._topic_metadata.input_topics, slot)
        self._sink = ProducerSink(self._transactions, self._topic_metadata)
        self._schema_lookup = TopicSchemaLookup(settings, bootstrap, admin)
        self._store = SlotStore(settings, slot, self._schema_lookup)
        self._snapshot_restores = BackgroundRestores(
            lambda partition, stop: KafkaHistory(partition, admin, read_config, stop),
            self._topic_metadata.decisions_topic,
            lambda: OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin)),
        )
        self._rejections = RejectionLog(self._topic_metadata.partition_count)
        self._extra_partition_watch = ExtraPartitionWatch(admin, self._topic_metadata, metrics)
        self._transaction_watch = OpenTransactionWatch(settings, bootstrap, metrics)
        self._max_timeout_wait_s = settings.max_timeout_wait_ms / 1000
        self._restorer = self._create_restorer(settings, admin, read_config)

    def _create_restorer(self, settings: Settings, admin: AdminClient, read_config: dict[str, Any]) -> Restorer:
        return Restorer(
            self._topic_metadata,
            Parameters(settings.retention_ms, settings.max_body_bytes, settings.rules_version),
            self._schema_lookup,
            self._consumer,
            self._transactions,
            self._sink,
            admin,
            read_config,
            self._should_stop,
            self._metrics,
            self._store.open_table,
            self._snapshot_restores,
        )

    def run(self) -> None:
        """Run until stopped, then commit and leave the group. Raises EpochfenceError if the process must exit."""
        try:
            self._run_and_close()
        except FencedError:
            log.warning("fenced: checking whether the slot's new member is alive", slot=self._slot)
            if self._membership.is_replacement_alive(self._should_stop):
                raise
            if self._should_stop():
                raise ClusterError("fenced, and stopped during the check. Another process may have this slot") from None
            raise ClusterError(
                "fenced, and no running process with this slot was found. A new start continues from the last commit"
            ) from None

    def _run_and_close(self) -> None:
        try:
            self._hang_guard.start()
            self._leader_ends.start()
            self._extra_partition_watch.start()
            self._transaction_watch.start()
            self._transactions.start()
            log.info(
                "joining",
                slot=self._slot,
                partitions=self._topic_metadata.partition_count,
                hot_path=get_hot_path_mode(),
            )
            self._consumer.subscribe(
                list(self._topic_metadata.input_topics),
                on_assign=self._on_assign,
                on_revoke=self._on_revoke,
                on_lost=self._on_lost,
            )
            self._run_loop()
            self._leave_group()
        except (KafkaException, FencedError) as error:
            self._hang_guard.failure = self._diagnose_fatal_error(error)
            raise self._hang_guard.failure from None
        except EpochfenceError as error:
            self._hang_guard.failure = error
            raise
        finally:
            self._close()

    def _diagnose_fatal_error(self, error: KafkaException | FencedError) -> EpochfenceError:
        """Return FencedError if another process took the slot, and otherwise a ClusterError, which allows a restart."""
        if isinstance(error, KafkaException) and not error.args[0].fatal():
            return ClusterError(f"the consumer cannot continue: {error.args[0].str()}")
        message = str(error) if isinstance(error, FencedError) else f"fenced ({error.args[0].str()})"
        if self._membership.is_replaced(is_fenced=isinstance(error, ConsumerFencedError)):
            return FencedError(
                f"{message}: another process has this slot. One slot is for one process: start others with another --slot"
            )
        return ClusterError(
            f"{message}, and no other process with this slot was found. The usual cause is a pause longer than "
            "transaction_timeout_ms. A new start continues from the last commit"
        )

    def _run_loop(self) -> None:
        try:
            while not self._should_stop():
                if self._gained:
                    self._restore_gained(self._gained[0])
                else:
                    self._run_once()
                self._check_all_halted()
        except Stopped:
            # Stopped during a restore.
            return

    def _close(self) -> None:
        """Abort any open transaction, which would block readers until its timeout, and close everything.

        The tasks are dropped first, because closing the consumer triggers a revoke, which commits. That is unsafe after
        a failure, when the outcome of the last commit may be unknown.
        """
        self._tasks, self._unverified, self._is_closing = {}, set(), True
        self._leader_ends.stop()
        self._extra_partition_watch.stop()
        self._transaction_watch.stop()
        self._snapshot_restores.stop()
        self._transactions.set_deadline(self._release_timeout_s)
        self._transactions.close()
        with self._hang_guard.limit("leave the group", self._release_timeout_s + _LEAVE_TIMEOUT_S):
            close_member(self._consumer, keep_partitions=True)
        self._store.close()
        self._hang_guard.stop()

    # ---- the main loop -----------------------------------------------------------------------------------------------

    def _run_once(self, *, must_commit: bool = False) -> None:
        try:
            self._membership.raise_if_evicted()
            fetched = self._fetch()
            self._verify_after_abort()
            if self._get_quota_delay_s() <= 0:
                self._decide_and_commit(fetched, must_commit)
            self._fetcher.apply_backpressure(self._tasks)
            if self._watchdog_sender is not None:
                self._metrics.add_watchdog_timeouts(self._watchdog_sender.send_due_timeouts(self._tasks))
            if self._metrics.is_sample_due():
                self._rejections.flush_due()
                self._transaction_watch.hidden_inputs = self._fetcher.find_hidden_inputs(self._tasks)
                self._metrics.sample_gauges(self._tasks, self._fetcher.get_decided_offsets(self._tasks))
        except TransactionAbortedError as error:
            self._roll_back(str(error))

    def _decide_and_commit(self, fetched: int, must_commit: bool) -> None:
        decided = self._decide(self._rotate_tasks())
        is_drained = fetched == 0 and decided == 0
        if self._should_commit(is_drained or must_commit):
            if is_drained and self._defers_table_writes and self._transactions.can_send_offsets_early:
                self._send_offsets_and_decide_more()
            self._commit()
        elif self._uncommitted_since is None and self._table_scheduler.is_idle_flush_due(time.monotonic()):
            self._commit(with_tables=True)

    def _send_offsets_and_decide_more(self) -> None:
        """Send the offsets early, then decide the events that arrived meanwhile.

        A partition may join the transaction only if it has a pending offset, because that makes its next owner wait.
        """
        running = self._rotate_tasks()
        busy = [task for task in running if task.has_uncommitted]
        idle = [task for task in running if not task.has_uncommitted][:_MAX_IDLE_PARTITIONS]
        offsets = [offset for task in busy for offset in self._get_offsets(task)]
        offsets += [self._get_offsets(task)[0] for task in idle]
        started_at = time.monotonic()
        try:
            self._transactions.begin_with_offsets(offsets, self._group_metadata)
        except RecordTooLargeError as error:
            self._halted.halt(error.partition, str(error))
        self._early_offsets_duration_s = time.monotonic() - started_at
        fetched = self._fetch(may_block=False)
        if fetched and self._uncommitted_since is not None:  # otherwise a rebalance has ended the transaction
            self._decide([task for task in busy + idle if task.blocked_by is None])

    def _get_quota_delay_s(self) -> float:
        return self._transactions.pacer.next_start_s - time.monotonic()

    def _get_poll_timeout_s(self) -> float:
        if self._uncommitted_since is not None or self._gained:
            return 0.0
        if (delay_s := self._get_quota_delay_s()) > 0:
            return min(delay_s, _IDLE_POLL_S)
        # The end-of-partition event comes a moment after an input's last record. Poll sooner, because the other inputs
        # wait for it.
        if any(task.merge.has_available_records() for task in self._tasks.values()):
            return _WAITING_POLL_S
        return TABLE_IDLE_FLUSH_S if self._table_scheduler.is_behind else _IDLE_POLL_S

    def _fetch(self, *, may_block: bool = True) -> int:
        try:
            fetched = self._fetcher.fetch(self._tasks, self._get_poll_timeout_s(), self._check_rebalance, may_block)
        except PartitionFaultError as fault:
            self._halted.halt(fault.partition, str(fault))  # the whole batch is dropped and fetched again
        if fetched:
            self._schema_lookup.records_arrived()
        return fetched

    def _decide(self, tasks: list[PartitionTask]) -> int:
        now_ms = wall_clock_ms()
        decided = 0
        blocked = time.monotonic() < self._schema_retry_at_s
        for task in tasks:
            if blocked and task.blocked_by is not None:
                continue
            if self._uncommitted_since is not None and not task.merge.has_records():
                # Do not delay the commit. This task's inputs were checked before the transaction's first decision.
                continue
            decided += self._halted.run_or_halt(task, partial(self._decide_task, task, now_ms))
            if self._transactions.is_full:
                break
        if decided:
            self._uncommitted_since = self._uncommitted_since or time.monotonic()
        return decided

    def _rotate_tasks(self) -> list[PartitionTask]:
        """Return the running tasks in round-robin order, so that full transactions do not starve the last ones."""
        tasks = [task for task in self._tasks.values() if task.partition_id not in self._halted.reasons]
        self._rotation = (self._rotation + 1) % max(1, len(tasks))
        return tasks[self._rotation :] + tasks[: self._rotation]

    def _decide_task(self, task: PartitionTask, now_ms: int) -> int:
        ends = self._leader_ends.confirm(task.partition_id, self._fetcher.check_ends(task))
        if expired := task.timeout_gate.update(ends, time.monotonic(), self._max_timeout_wait_s):
            self._metrics.expired_timeout_waits += expired
            log.error(
                "timeouts stop waiting for an open transaction or a leader",
                partition=task.partition_id,
                timeouts=expired,
            )
        decided = task.decide(_DECIDE_BATCH_SIZE, now_ms, self._sink, self._transactions.available_bytes)
        if task.blocked_by is not None:
            log.warning("waiting for a schema", partition=task.partition_id, why=str(task.blocked_by))
            self._schema_retry_at_s = time.monotonic() + _BLOCKED_RETRY_S
        return decided

    def _should_commit(self, force: bool) -> bool:
        if self._uncommitted_since is None:
            return False
        open_s = time.monotonic() - self._uncommitted_since
        if force or self._transactions.is_full or open_s >= self._commit_interval.under_backlog_s:
            return True
        return open_s >= self._commit_interval.normal_s and not self._has_backlog()

    def _has_backlog(self) -> bool:
        running = [task for task in self._tasks.values() if task.partition_id not in self._halted.reasons]
        return (
            sum(self._fetcher.estimate_backlog(task) for task in running if task.blocked_by is None) >= BACKLOG_RECORDS
        )

    def _commit(self, *, with_tables: bool = False) -> None:
        """Commit all decisions, and the tables that are due. On TransactionAbortedError the caller must roll back.

        `with_tables` flushes all tables, even without new decisions.
        """
        # A halted partition still flushes its table, because the inputs needed for a replay may be deleted later.
        excluded = self._halted.unflushable | self._unverified
        tasks = {partition: task for partition, task in self._tasks.items() if partition not in excluded}
        backlogs = {partition: task.table_backlog for partition, task in tasks.items()}
        decided = self._transactions.record_count
        tables_to_flush = (
            set(tasks) if with_tables else self._table_scheduler.select_due(backlogs, decided, time.monotonic())
        )
        participants = [
            task
            for partition, task in tasks.items()
            if task.has_uncommitted or (partition in tables_to_flush and task.is_table_behind)
        ]
        if participants:
            self._commit_tasks(participants, tables_to_flush)
        behind = {partition for partition, task in tasks.items() if task.is_table_behind}
        self._table_scheduler.on_commit(behind, time.monotonic())
        self._uncommitted_since = None

    def _commit_tasks(self, tasks: list[PartitionTask], tables_to_flush: set[int]) -> None:
        now_ms = wall_clock_ms()
        offsets: list[TopicPartition] = []
        for task in tasks:
            self._halted.run_or_halt(
                task, partial(task.seal, now_ms, self._sink, with_table=task.partition_id in tables_to_flush)
            )
            offsets += self._get_offsets(task)
        started_at = time.monotonic()
        try:
            self._transactions.commit(offsets, self._group_metadata, offsets_may_lag=not tables_to_flush)
        except RecordTooLargeError as error:
            self._halted.halt(error.partition, str(error))
        self._metrics.observe_commit_duration(self._early_offsets_duration_s + time.monotonic() - started_at)
        self._early_offsets_duration_s = 0.0
        for task in tasks:
            result = task.on_commit()
            self._metrics.on_commit(task.partition_id, result)
            self._rejections.add(result.rejection_counts)
            if self._watchdog_sender is not None:
                self._watchdog_sender.on_commit(task.partition_id, result.table_changes)
        self._consecutive_aborts = 0

    def _get_offsets_and_group(self) -> tuple[list[TopicPartition], Any]:
        return [offset for task in self._tasks.values() for offset in self._get_offsets(task)], self._group_metadata

    def _get_offsets(self, task: PartitionTask) -> list[TopicPartition]:
        return build_group_offsets(self._topic_metadata, task)

    def _roll_back(self, reason: str) -> None:
        self._consecutive_aborts += 1
        self._metrics.on_abort(reason)
        log.warning("aborted: deciding again from the last commit", why=reason, in_a_row=self._consecutive_aborts)
        for task in self._tasks.values():
            task.abort()
        self._uncommitted_since = None
        self._early_offsets_duration_s = 0.0
        self._unverified |= self._transactions.last_written_partitions & self._tasks.keys()
        self._metrics.health.on_unverified(self._unverified)
        if self._consecutive_aborts > 1:
            time.sleep(backoff_delay(self._consecutive_aborts, 0.05, _MAX_ABORT_BACKOFF_S))
        self._rewind(self._tasks.values())

    def _verify_after_abort(self) -> None:
        """Compare the partitions that an aborted transaction has written to with the log."""
        for partition in sorted(self._unverified):
            task = self._restorer.verify_after_abort(self._tasks[partition])
            if task is not self._tasks[partition]:
                self._install_task(task)
            self._unverified.discard(partition)
            self._metrics.health.on_restored(partition)

    def _install_task(self, restored: PartitionTask) -> None:
        self._tasks[restored.partition_id] = restored
        self._metrics.replace_task(restored)
        if self._watchdog_sender is not None:
            self._watchdog_sender.replace_task(restored)
        self._rewind([restored])

    def _rewind(self, tasks: Iterable[PartitionTask]) -> None:
        """Seek the consumer to each task's next offsets."""
        for task in tasks:
            for position in self._get_offsets(task):
                try:
                    self._consumer.seek(position)
                except KafkaException as error:
                    # The worker is losing its partitions. The next poll says whether they are lost or the worker is
                    # fenced.
                    log.warning("could not rewind", partition=task.partition_id, why=error.args[0].str())
                    self._failed_rewinds.add(task.partition_id)
                    break
            self._fetcher.on_rewind(task.partition_id)
        for partition in self._halted.reasons:
            self._fetcher.stop_partition(partition)

    def _check_all_halted(self) -> None:
        """Report the status to the supervisor or, as the sole worker, raise LogError if all partitions are halted.

        One of several workers keeps running, because its partitions would only move to another worker and halt there.
        """
        halted = self._halted.reasons
        all_halted = bool(halted) and not self._unverified and not self._gained and len(halted) == len(self._tasks)
        if self._report_status is not None:
            is_idle = not self._tasks and self._membership.has_assignment
            self._set_status(
                WorkerStatus.HALTED if all_halted else WorkerStatus.IDLE if is_idle else WorkerStatus.ACTIVE
            )
            return
        if not all_halted:
            return
        partition, reason = next(reversed(halted.items()))
        self._commit_or_suspend()
        raise LogError(f"every partition of this slot is halted. Partition {partition}: {reason}")

    def _set_status(self, status: WorkerStatus) -> None:
        if self._report_status is not None and status is not self._status:
            self._status = status
            self._report_status(status)

    # ---- rebalances -----------------------------------------------------------------------------------------------

    def _check_rebalance(self) -> bool:
        """Raise any error from a rebalance callback. Return True after an assignment: the fetched records are stale."""
        self._raise_callback_error()
        if self._failed_rewinds:
            # The partition was not lost after all, but it could not be rewound, so it must not be decided further.
            raise ClusterError(
                f"partition {min(self._failed_rewinds)} could not be read again from its last commit. A new start does that"
            )
        if not self._just_assigned:
            return False
        self._just_assigned = False
        self._consumer.resume(self._consumer.assignment())
        self._announce_if_ready()
        return True

    def _raise_callback_error(self) -> None:
        if self._callback_error is not None:
            failure, self._callback_error = self._callback_error, None
            raise failure

    def _announce_if_ready(self) -> None:
        if self._gained:
            return
        partitions = ",".join(map(str, sorted(self._tasks)))
        calls = sum(task.call_count for task in self._tasks.values())
        self._metrics.health.on_ready()
        log.info("ready", slot=self._slot, partitions=sorted(self._tasks), calls=calls)
        self._announce(f"ready slot={self._slot} partitions={partitions}")

    def _restore_gained(self, partition: int) -> None:
        try:
            task = self._restorer.restore_gained(partition, self._offsets_config, self._serve_during_restore)
        except Stopped:
            self._raise_callback_error()
            return
        self._gained.remove(partition)
        self._install_task(task)
        self._announce_if_ready()

    def _serve_during_restore(self) -> bool:
        """Give the running partitions a time slice, ending with no open transaction or rebalance.

        Returns False if the restore must stop.
        """
        if time.monotonic() < self._restore_slice_end_s:
            return True
        until_s = time.monotonic() + _TIME_SLICE_S
        try:
            while not self._should_stop():
                self._run_once(must_commit=time.monotonic() > until_s)
                if self._uncommitted_since is None and self._membership.has_assignment:
                    self._restore_slice_end_s = time.monotonic() + _TIME_SLICE_S
                    return True
        except Exception as error:  # noqa: BLE001 - not an error of the restore, so `_restore_gained` raises it
            self._callback_error = error
        return False

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        try:
            if self._is_closing:
                consumer.assign([])
                return
            if partitions:
                self._set_status(WorkerStatus.ACTIVE)  # now, because a restore may take minutes
            self._tasks, reused, self._gained = self._restorer.restore(partitions, self._suspended_tasks)
            assigned = [offset for task in self._tasks.values() for offset in self._get_offsets(task)]
            assigned += self._restorer.fetch_parking_offsets(self._gained)
            consumer.assign(assigned)
            if assigned:
                # The current batch may contain records from before and after this assignment.
                consumer.pause(assigned)
            self._group_metadata = consumer.consumer_group_metadata()
            self._membership.on_assigned()
            self._fetcher.on_assignment(self._tasks)
            self._leader_ends.set_partitions([*self._tasks, *self._gained], time.monotonic())
            self._metrics.set_tasks(self._tasks.values(), reused)
            if self._watchdog_sender is not None:
                self._watchdog_sender.set_tasks(self._tasks.values(), reused)
            behind = {partition for partition in reused if self._tasks[partition].is_table_behind}
            self._table_scheduler.on_commit(behind, time.monotonic())
            self._just_assigned = True
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._callback_error = error

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._transactions.set_deadline(self._release_timeout_s)  # the whole group waits for us
        try:
            self._commit_or_suspend()
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._callback_error = error
        self._transactions.set_deadline(None)
        self._release_partitions("revoked")

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._transactions.set_deadline(self._release_timeout_s)
        try:
            self._transactions.abort()
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._callback_error = error
        self._transactions.set_deadline(None)
        self._release_partitions("lost")

    def _commit_or_suspend(self, *, verify_first: bool = False) -> None:
        """Commit all decisions and tables before releasing the partitions. If that aborts, suspend the tasks.

        Otherwise the revoke triggered by `unsubscribe` or `close` would commit the checkpoint and offsets of the
        aborted decisions without the decisions themselves.
        """
        try:
            if verify_first:
                with suppress(Stopped):  # a long restore is left to the next owner
                    self._verify_after_abort()
            self._commit(with_tables=True)
        except TransactionAbortedError as error:
            log.info("aborted while giving up partitions: their next owner decides again", why=str(error))
            self._suspend_tasks()

    def _suspend_tasks(self) -> None:
        for partition, task in self._tasks.items():
            if partition not in self._halted.reasons and self._callback_error is None:
                task.abort()
                self._suspended_tasks[partition] = task
        # Clear in place: the fetch that triggered this callback holds the same dict and must stop feeding these tasks.
        self._tasks.clear()
        self._unverified, self._gained = set(), []

    def _release_partitions(self, cause: str) -> None:
        log.info("the partitions were given up", how=cause, partitions=sorted(self._tasks))
        self._metrics.on_unassigned()
        self._membership.on_unassigned()
        self._suspend_tasks()
        self._halted.clear()
        self._failed_rewinds = set()
        self._table_scheduler = TableFlushScheduler()
        self._fetcher.on_assignment()
        self._leader_ends.set_partitions([], time.monotonic())
        self._uncommitted_since = None

    def _leave_group(self) -> None:
        """Commit all decisions and leave the group.

        A static member that only closes keeps its partitions until the session timeout. So unsubscribe first, and wait
        until they are revoked.
        """
        log.info("leaving", slot=self._slot)
        self._transactions.set_deadline(self._release_timeout_s)
        self._commit_or_suspend(verify_first=True)
        self._consumer.unsubscribe()
        deadline = time.monotonic() + _LEAVE_TIMEOUT_S
        while self._consumer.assignment() and time.monotonic() < deadline:
            self._consumer.poll(0.05)
        if self._callback_error is not None and not isinstance(self._callback_error, Stopped):
            raise self._callback_error
