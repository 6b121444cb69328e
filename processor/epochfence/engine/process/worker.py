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
from epochfence.engine.hot_path import hot_path
from epochfence.engine.kafka.commit_interval import BACKLOG_RECORDS, commit_interval
from epochfence.engine.kafka.consumer_errors import ConsumerFencedError, PartitionFaultError, place_of_bug
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.kafka.hang_guard import Overseer
from epochfence.engine.kafka.leader_ends import LeaderEnds
from epochfence.engine.kafka.membership import Membership
from epochfence.engine.kafka.transactions import ProducerSink, TransactionAbortedError, Transactions
from epochfence.engine.process.assignment import Restorer, group_offsets
from epochfence.engine.process.extra_partition_watch import StrayWatch
from epochfence.engine.process.health import Health
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.open_transaction_watch import OpenTransactionWatch
from epochfence.engine.process.supervisor import Duty
from epochfence.engine.process.watchdog_sender import open_watchdogs
from epochfence.engine.rejection_log import RejectionLog
from epochfence.engine.snapshots import BackgroundRestores
from epochfence.engine.table_writing import TABLE_QUIET_S, TablePace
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
from epochfence.log.kafka.reconnect import Hearing
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import smallest_message_limit, topic_facts
from epochfence.logger import Log
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.backoff import backoff
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, SchemaLookup

if TYPE_CHECKING:  # needs an extra that most users do not install
    from epochfence.engine.process.rocksdb_store import DiskStore

log = Log()


class Halts:
    """Isolates failures: a corrupt batch or a bug halts one partition, while the others continue."""

    def __init__(self, transactions: Transactions, health: Health) -> None:
        self._transactions, self._health = transactions, health
        self.reasons: dict[int, str] = {}
        self.stuck: set[int] = set()
        """Halted partitions that failed again while writing their table."""

    def guarded(self, task: PartitionTask, act: Callable[[], int]) -> int:
        """Run a task's action, and halt its partition on a partition fault or an unexpected exception."""
        try:
            return act()
        except PartitionFaultError as fault:
            self.halt(task.number, str(fault))
        except RecordTooLargeError as error:
            self.halt(error.partition, str(error))
        except (EpochfenceError, TransactionAbortedError, KafkaException):
            raise
        except Exception as error:  # noqa: BLE001 - a broken invariant, or any other bug triggered by this input
            self.halt(task.number, place_of_bug(error))

    def halt(self, number: int, why: str) -> NoReturn:
        """Halt a partition: abort the transaction and decide nothing more. Raises TransactionAbortedError."""
        log.critical("partition halted", partition=number, why=why)
        if number in self.reasons:
            self.stuck.add(number)
        self.reasons[number] = why
        self._health.halted(number, why)
        self._transactions.abort()
        raise TransactionAbortedError(f"partition {number} is halted")

    def forget(self) -> None:
        self.reasons, self.stuck = {}, set()


class SlotStore:
    """The slot's disk store for closed calls, if `store_directory` is set.

    Raises UsageError if `epochfence[store]` is needed but not installed.
    """

    def __init__(self, settings: Settings, slot: str, lookup: SchemaLookup) -> None:
        self._decoder = OutputDecoder(lookup)
        self._store: DiskStore | None = None
        self._directory: Path | None = None
        if settings.store_directory is not None:
            self._directory = settings.store_directory / f"{settings.topic_prefix}@{slot}"  # "@" is in no slot name
            _disk_store()

    def table(self, number: int) -> StoredTable | None:
        """Return a partition's table. The store opens only now, when the slot's previous process is fenced."""
        if self._directory is None:
            return None
        if self._store is None:
            self._store = _disk_store()(self._directory)
        return StoredTable(number, self._store, self._decoder)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()


def _disk_store() -> "type[DiskStore]":
    try:
        from epochfence.engine.process.rocksdb_store import DiskStore
    except ModuleNotFoundError as error:
        raise UsageError(f"store_directory: {error.msg}") from None
    return DiskStore


_DECIDE_BATCH = 4_000
_MAX_IDLE_PARTITIONS = 8
"""How many idle partitions may join a transaction late. Each costs a record in `__consumer_offsets`."""
_IDLE_POLL_S = 0.2
_WAITING_POLL_S = 0.005
_BLOCKED_RETRY_S = 1.0
_SHARE_S = 0.1
"""Restoring a gained partition and serving the others alternate in slices of this length."""
_LEAVE_S = 10.0
_MAX_ABORT_PAUSE_S = 2.0
_TOPICS_WITHIN_S = 30.0


def _consumer_throttled(metrics: Metrics, event: ThrottleEvent) -> None:
    Hearing.throttled(event)
    metrics.throttled("consumer", event.throttle_time)


class Worker:
    """Runs one slot until `should_stop` returns True.

    `announce` receives the `ready …` lines that scripts wait for. `report_status` is passed if the supervisor runs
    several workers. The constructor raises Stopped if it is stopped while waiting for topic metadata.
    """

    _failure: BaseException | None = None
    _aborts_in_a_row = 0
    _first_task = 0
    _blocked_until = 0.0
    _restores_until_s = 0.0
    _offsets_took_s = 0.0
    _fresh = False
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
        stopping: Callable[[], bool],
        metrics: Metrics,
        tell: Callable[[Duty], None] | None = None,
    ) -> None:
        self._slot, self._announce, self._metrics = slot, announce, metrics
        self._tell, self._duty = tell, Duty.SOMETHING
        self._stopping = metrics.health.turning(stopping)
        self._interval = commit_interval(settings.commit_interval_ms, settings.transaction_timeout_ms)
        self._give_up_s = settings.transaction_timeout_ms / 1000
        """The time allowed for a final commit or abort. After it, the broker aborts the transaction anyway."""
        admin = open_admin(settings, bootstrap)
        reader = reader_config(settings, bootstrap)
        # The parent process has seen the topics. A broker that has just started may not know them yet.
        self._facts = topic_facts(admin, reader, settings.topic_prefix, _TOPICS_WITHIN_S, self._stopping)
        self._tasks: dict[int, PartitionTask] = {}
        self._set_aside: dict[int, PartitionTask] = {}
        """The tasks of the last assignment, in their committed state, while the group rebalances."""
        self._gained: list[int] = []
        """Assigned partitions that have no task yet."""
        self._offsets_config = group_offsets_config(settings, bootstrap, stable=True)
        self._doubtful: set[int] = set()
        self._group: Any = None
        """Includes the group generation, which fences the commits of a worker that has lost its partitions."""
        self._unrewound: set[int] = set()
        self._table_pace = TablePace()
        self._writes_tables_later = settings.store_directory is None
        consumer = processor_consumer_config(settings, bootstrap, slot)
        consumer["throttle_cb"] = partial(_consumer_throttled, metrics)
        self._consumer = open_client(Consumer, consumer)
        self._membership = Membership(settings, bootstrap, slot, self._consumer.memberid)
        self._fetcher = Fetcher(self._consumer, self._facts.input_topics, reader, consumer["group.id"])
        self._leader_ends = LeaderEnds(admin_config(settings, bootstrap), self._facts.input_topics)
        limit = smallest_message_limit(admin, [self._facts.decisions_topic, self._facts.table_topic])
        producer = processor_producer_config(settings, bootstrap, slot, limit)
        timeout_ms = settings.transaction_timeout_ms
        self._overseer, opened = Overseer(metrics.health.amiss), partial(open_client, Producer)
        self._transactions = Transactions(opened, producer, timeout_ms, self._facts.decisions_topic, self._overseer)
        self._transactions.place, self._transactions.stopping = self._place, self._stopping
        self._transactions.throttle_listeners.append(partial(metrics.throttled, "producer"))
        self._halts = Halts(self._transactions, metrics.health)
        self._watchdogs = open_watchdogs(settings, bootstrap, self._facts.input_topics, slot)
        self._sink = ProducerSink(self._transactions, self._facts)
        self._lookup = TopicSchemaLookup(settings, bootstrap, admin)
        self._store = SlotStore(settings, slot, self._lookup)
        self._snapshot_restores = BackgroundRestores(
            lambda number, stop: KafkaHistory(number, admin, reader, stop),
            self._facts.decisions_topic,
            lambda: OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin)),
        )
        self._rejections = RejectionLog(self._facts.partition_count)
        self._stray_watch = StrayWatch(admin, self._facts, metrics)
        self._transaction_watch = OpenTransactionWatch(settings, bootstrap, metrics)
        self._max_timeout_wait_s = settings.max_timeout_wait_ms / 1000
        self._restorer = self._open_restorer(settings, admin, reader)

    def _open_restorer(self, settings: Settings, admin: AdminClient, reader: dict[str, Any]) -> Restorer:
        return Restorer(
            self._facts,
            Parameters(settings.retention_ms, settings.max_body_bytes, settings.rules_version),
            self._lookup,
            self._consumer,
            self._transactions,
            self._sink,
            admin,
            reader,
            self._stopping,
            self._metrics,
            self._store.table,
            self._snapshot_restores,
        )

    def run(self) -> None:
        """Run until stopped, then commit and leave the group. Raises EpochfenceError if the process must exit."""
        try:
            self._run_and_close()
        except FencedError:
            log.warning("fenced: checking whether the slot's new member is alive", slot=self._slot)
            if self._membership.is_replacement_alive(self._stopping):
                raise
            if self._stopping():
                raise ClusterError("fenced, and stopped during the check. Another process may have this slot") from None
            raise ClusterError(
                "fenced, and no running process with this slot was found. A new start continues from the last commit"
            ) from None

    def _run_and_close(self) -> None:
        try:
            self._overseer.start()
            self._leader_ends.start()
            self._stray_watch.start()
            self._transaction_watch.start()
            self._transactions.start()
            log.info("joining", slot=self._slot, partitions=self._facts.partition_count, hot_path=hot_path())
            self._consumer.subscribe(
                list(self._facts.input_topics),
                on_assign=self._on_assign,
                on_revoke=self._on_revoke,
                on_lost=self._on_lost,
            )
            self._work()
            self._leave_group()
        except (KafkaException, FencedError) as error:
            self._overseer.failure = self._why_to_leave(error)
            raise self._overseer.failure from None
        except EpochfenceError as error:
            self._overseer.failure = error
            raise
        finally:
            self._let_go()

    def _why_to_leave(self, error: KafkaException | FencedError) -> EpochfenceError:
        """Return FencedError if another process took the slot, and otherwise a ClusterError, which allows a restart."""
        if isinstance(error, KafkaException) and not error.args[0].fatal():
            return ClusterError(f"the consumer cannot continue: {error.args[0].str()}")
        said = str(error) if isinstance(error, FencedError) else f"fenced ({error.args[0].str()})"
        if self._membership.is_replaced(is_fenced=isinstance(error, ConsumerFencedError)):
            return FencedError(
                f"{said}: another process has this slot. One slot is for one process: start others with another --slot"
            )
        return ClusterError(
            f"{said}, and no other process with this slot was found. The usual cause is a pause longer than "
            "transaction_timeout_ms. A new start continues from the last commit"
        )

    def _work(self) -> None:
        try:
            while not self._stopping():
                if self._gained:
                    self._restore_gained(self._gained[0])
                else:
                    self._round()
                self._look_at_halts()
        except Stopped:
            # Stopped during a restore.
            return

    def _let_go(self) -> None:
        """Abort any open transaction, which would block readers until its timeout, and close everything.

        The tasks are dropped first, because closing the consumer triggers a revoke, which commits. That is unsafe after
        a failure, when the outcome of the last commit may be unknown.
        """
        self._tasks, self._doubtful, self._is_closing = {}, set(), True
        self._leader_ends.stop()
        self._stray_watch.stop()
        self._transaction_watch.stop()
        self._snapshot_restores.stop()
        self._transactions.hurry(self._give_up_s)
        self._transactions.leave()
        with self._overseer.watching("leave the group", self._give_up_s + _LEAVE_S):
            close_member(self._consumer, keep_partitions=True)
        self._store.close()
        self._overseer.stop()

    # ---- the main loop -----------------------------------------------------------------------------------------------

    def _round(self, *, must_commit: bool = False) -> None:
        try:
            self._membership.raise_if_forgotten()
            fetched = self._fetch()
            self._settle_doubts()
            if self._pause_s() <= 0:
                self._decide_and_commit(fetched, must_commit)
            self._fetcher.balance(self._tasks)
            if self._watchdogs is not None:
                self._metrics.watchdog_asked(self._watchdogs.look(self._tasks))
            if self._metrics.is_look_due():
                self._rejections.write_due()
                self._transaction_watch.hidden = self._fetcher.hidden_inputs(self._tasks)
                self._metrics.look(self._tasks, self._fetcher.decided_to(self._tasks))
        except TransactionAbortedError as error:
            self._take_back(str(error))

    def _decide_and_commit(self, fetched: int, must_commit: bool) -> None:
        decided = self._decide(self._round_robin())
        is_dry = fetched == 0 and decided == 0
        if self._is_time_to_commit(is_dry or must_commit):
            if is_dry and self._writes_tables_later and self._transactions.is_short:
                self._send_offsets_and_decide_more()
            self._commit()
        elif self._uncommitted_since is None and self._table_pace.is_due_alone(time.monotonic()):
            self._commit(with_tables=True)

    def _send_offsets_and_decide_more(self) -> None:
        """Send the offsets early, then decide the events that arrived meanwhile.

        A partition may join the transaction only if it has a pending offset, because that makes its next owner wait.
        """
        running = self._round_robin()
        busy = [task for task in running if task.has_uncommitted]
        idle = [task for task in running if not task.has_uncommitted][:_MAX_IDLE_PARTITIONS]
        offsets = [offset for task in busy for offset in self._offsets(task)]
        offsets += [self._offsets(task)[0] for task in idle]
        began = time.monotonic()
        try:
            self._transactions.begin_with(offsets, self._group)
        except RecordTooLargeError as error:
            self._halts.halt(error.partition, str(error))
        self._offsets_took_s = time.monotonic() - began
        fetched = self._fetch(may_block=False)
        if fetched and self._uncommitted_since is not None:  # otherwise a rebalance has ended the transaction
            self._decide([task for task in busy + idle if task.blocked_by is None])

    def _pause_s(self) -> float:
        return self._transactions.pace.free_at_s - time.monotonic()

    def _patience_s(self) -> float:
        if self._uncommitted_since is not None or self._gained:
            return 0.0
        if (pause_s := self._pause_s()) > 0:
            return min(pause_s, _IDLE_POLL_S)
        # The end-of-partition event comes a moment after an input's last record. Poll sooner, because the other inputs
        # wait for it.
        if any(task.merge.has_free_records() for task in self._tasks.values()):
            return _WAITING_POLL_S
        return TABLE_QUIET_S if self._table_pace.is_behind else _IDLE_POLL_S

    def _fetch(self, *, may_block: bool = True) -> int:
        try:
            fetched = self._fetcher.fetch(self._tasks, self._patience_s(), self._after_callbacks, may_block)
        except PartitionFaultError as fault:
            self._halts.halt(fault.partition, str(fault))  # the whole batch is dropped and fetched again
        if fetched:
            self._lookup.records_arrived()
        return fetched

    def _decide(self, tasks: list[PartitionTask]) -> int:
        now_ms = wall_clock_ms()
        decided = 0
        blocked = time.monotonic() < self._blocked_until
        for task in tasks:
            if blocked and task.blocked_by is not None:
                continue
            if self._uncommitted_since is not None and not task.merge.has_records():
                # Do not delay the commit. This task's inputs were checked before the transaction's first decision.
                continue
            decided += self._halts.guarded(task, partial(self._decide_task, task, now_ms))
            if self._transactions.is_full:
                break
        if decided:
            self._uncommitted_since = self._uncommitted_since or time.monotonic()
        return decided

    def _round_robin(self) -> list[PartitionTask]:
        """Return the running tasks in round-robin order, so that full transactions do not starve the last ones."""
        tasks = [task for task in self._tasks.values() if task.number not in self._halts.reasons]
        self._first_task = (self._first_task + 1) % max(1, len(tasks))
        return tasks[self._first_task :] + tasks[: self._first_task]

    def _decide_task(self, task: PartitionTask, now_ms: int) -> int:
        ends = self._leader_ends.confirm(task.number, self._fetcher.look_at_ends(task))
        if expired := task.timeout_gate.update(ends, time.monotonic(), self._max_timeout_wait_s):
            self._metrics.expired_timeout_waits += expired
            log.error(
                "timeouts stop waiting for an open transaction or a leader", partition=task.number, timeouts=expired
            )
        decided = task.decide(_DECIDE_BATCH, now_ms, self._sink, self._transactions.room_bytes)
        if task.blocked_by is not None:
            log.warning("waiting for a schema", partition=task.number, why=str(task.blocked_by))
            self._blocked_until = time.monotonic() + _BLOCKED_RETRY_S
        return decided

    def _is_time_to_commit(self, dry: bool) -> bool:
        if self._uncommitted_since is None:
            return False
        open_s = time.monotonic() - self._uncommitted_since
        if dry or self._transactions.is_full or open_s >= self._interval.under_backlog_s:
            return True
        return open_s >= self._interval.usual_s and not self._has_backlog()

    def _has_backlog(self) -> bool:
        running = [task for task in self._tasks.values() if task.number not in self._halts.reasons]
        return sum(self._fetcher.undecided(task) for task in running if task.blocked_by is None) >= BACKLOG_RECORDS

    def _commit(self, *, with_tables: bool = False) -> None:
        """Commit all decisions, and the tables that are due. On TransactionAbortedError the caller must roll back.

        `with_tables` flushes all tables, even without new decisions.
        """
        # A halted partition still flushes its table, because the inputs needed for a replay may be deleted later.
        left_out = self._halts.stuck | self._doubtful
        tasks = {number: task for number, task in self._tasks.items() if number not in left_out}
        lacks = {number: task.table_lacks for number, task in tasks.items()}
        decided = self._transactions.records
        due = set(tasks) if with_tables else self._table_pace.due(lacks, decided, time.monotonic())
        taking_part = [
            task for number, task in tasks.items() if task.has_uncommitted or (number in due and task.is_table_behind)
        ]
        if taking_part:
            self._commit_of(taking_part, due)
        behind = {number for number, task in tasks.items() if task.is_table_behind}
        self._table_pace.committed(behind, time.monotonic())
        self._uncommitted_since = None

    def _commit_of(self, tasks: list[PartitionTask], with_table: set[int]) -> None:
        now_ms = wall_clock_ms()
        offsets: list[TopicPartition] = []
        for task in tasks:
            self._halts.guarded(task, partial(task.seal, now_ms, self._sink, with_table=task.number in with_table))
            offsets += self._offsets(task)
        began = time.monotonic()
        try:
            self._transactions.commit(offsets, self._group, may_lag=not with_table)
        except RecordTooLargeError as error:
            self._halts.halt(error.partition, str(error))
        self._metrics.commit_took(self._offsets_took_s + time.monotonic() - began)
        self._offsets_took_s = 0.0
        for task in tasks:
            committed = task.committed()
            self._metrics.committed(task.number, committed)
            self._rejections.add(committed.rejected)
            if self._watchdogs is not None:
                self._watchdogs.committed(task.number, committed.ended)
        self._aborts_in_a_row = 0

    def _place(self) -> tuple[list[TopicPartition], Any]:
        return [offset for task in self._tasks.values() for offset in self._offsets(task)], self._group

    def _offsets(self, task: PartitionTask) -> list[TopicPartition]:
        return group_offsets(self._facts, task)

    def _take_back(self, why: str) -> None:
        self._aborts_in_a_row += 1
        self._metrics.aborted(why)
        log.warning("aborted: deciding again from the last commit", why=why, in_a_row=self._aborts_in_a_row)
        for task in self._tasks.values():
            task.undo()
        self._uncommitted_since = None
        self._offsets_took_s = 0.0
        self._doubtful |= self._transactions.left_in & self._tasks.keys()
        self._metrics.health.doubts(self._doubtful)
        if self._aborts_in_a_row > 1:
            time.sleep(backoff(self._aborts_in_a_row, 0.05, _MAX_ABORT_PAUSE_S))
        self._rewind(self._tasks.values())

    def _settle_doubts(self) -> None:
        """Compare the partitions that an aborted transaction has written to with the log."""
        for number in sorted(self._doubtful):
            task = self._restorer.after_abort(self._tasks[number])
            if task is not self._tasks[number]:
                self._continue_with(task)
            self._doubtful.discard(number)
            self._metrics.health.restored(number)

    def _continue_with(self, restored: PartitionTask) -> None:
        self._tasks[restored.number] = restored
        self._metrics.restored_again(restored)
        if self._watchdogs is not None:
            self._watchdogs.restored_again(restored)
        self._rewind([restored])

    def _rewind(self, tasks: Iterable[PartitionTask]) -> None:
        """Seek the consumer to each task's next offsets."""
        for task in tasks:
            for partition in self._offsets(task):
                try:
                    self._consumer.seek(partition)
                except KafkaException as error:
                    # The worker is losing its partitions. The next poll says whether they are lost or the worker is
                    # fenced.
                    log.warning("could not rewind", partition=task.number, why=error.args[0].str())
                    self._unrewound.add(task.number)
                    break
            self._fetcher.rewound(task.number)
        for number in self._halts.reasons:
            self._fetcher.stop(number)

    def _look_at_halts(self) -> None:
        """Report the status to the supervisor or, as the sole worker, raise LogError if all partitions are halted.

        One of several workers keeps running, because its partitions would only move to another worker and halt there.
        """
        halted = self._halts.reasons
        is_over = bool(halted) and not self._doubtful and not self._gained and len(halted) == len(self._tasks)
        if self._tell is not None:
            is_idle = not self._tasks and self._membership.is_settled
            self._tell_duty(Duty.HALTED if is_over else Duty.NOTHING if is_idle else Duty.SOMETHING)
            return
        if not is_over:
            return
        number, why = next(reversed(halted.items()))
        self._commit_or_drop()
        raise LogError(f"every partition of this slot is halted. Partition {number}: {why}")

    def _tell_duty(self, duty: Duty) -> None:
        if self._tell is not None and duty is not self._duty:
            self._duty = duty
            self._tell(duty)

    # ---- rebalances -----------------------------------------------------------------------------------------------

    def _after_callbacks(self) -> bool:
        """Raise any error from a rebalance callback. Return True after an assignment: the fetched records are stale."""
        self._raise_failure()
        if self._unrewound:
            # The partition was not lost after all, but it could not be rewound, so it must not be decided further.
            raise ClusterError(
                f"partition {min(self._unrewound)} could not be read again from its last commit. A new start does that"
            )
        if not self._fresh:
            return False
        self._fresh = False
        self._consumer.resume(self._consumer.assignment())
        self._announce_if_ready()
        return True

    def _raise_failure(self) -> None:
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise failure

    def _announce_if_ready(self) -> None:
        if self._gained:
            return
        numbers = ",".join(map(str, sorted(self._tasks)))
        calls = sum(task.calls for task in self._tasks.values())
        self._metrics.health.decides()
        log.info("ready", slot=self._slot, partitions=sorted(self._tasks), calls=calls)
        self._announce(f"ready slot={self._slot} partitions={numbers}")

    def _restore_gained(self, number: int) -> None:
        try:
            task = self._restorer.restore_gained(number, self._offsets_config, self._serve_during_restore)
        except Stopped:
            self._raise_failure()
            return
        self._gained.remove(number)
        self._continue_with(task)
        self._announce_if_ready()

    def _serve_during_restore(self) -> bool:
        """Give the running partitions a time slice, ending with no open transaction or rebalance.

        Returns False if the restore must stop.
        """
        if time.monotonic() < self._restores_until_s:
            return True
        until_s = time.monotonic() + _SHARE_S
        try:
            while not self._stopping():
                self._round(must_commit=time.monotonic() > until_s)
                if self._uncommitted_since is None and self._membership.is_settled:
                    self._restores_until_s = time.monotonic() + _SHARE_S
                    return True
        except Exception as error:  # noqa: BLE001 - not an error of the restore, so `_restore_gained` raises it
            self._failure = error
        return False

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        try:
            if self._is_closing:
                consumer.assign([])
                return
            if partitions:
                self._tell_duty(Duty.SOMETHING)  # now, because a restore may take minutes
            self._tasks, kept, self._gained = self._restorer.restore(partitions, self._set_aside)
            assigned = [offset for task in self._tasks.values() for offset in self._offsets(task)]
            assigned += self._restorer.parking_offsets(self._gained)
            consumer.assign(assigned)
            if assigned:
                # The current batch may contain records from before and after this assignment.
                consumer.pause(assigned)
            self._group = consumer.consumer_group_metadata()
            self._membership.joined()
            self._fetcher.arrived(self._tasks)
            self._leader_ends.follow([*self._tasks, *self._gained], time.monotonic())
            self._metrics.arrived(self._tasks.values(), kept)
            if self._watchdogs is not None:
                self._watchdogs.arrived(self._tasks.values(), kept)
            behind = {number for number in kept if self._tasks[number].is_table_behind}
            self._table_pace.committed(behind, time.monotonic())
            self._fresh = True
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._failure = error

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._transactions.hurry(self._give_up_s)  # the whole group waits for us
        try:
            self._commit_or_drop()
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._failure = error
        self._transactions.hurry(None)
        self._drop_tasks("revoked")

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._transactions.hurry(self._give_up_s)
        try:
            self._transactions.abort()
        except Exception as error:  # noqa: BLE001 - re-raised by `_check_rebalance`
            self._failure = error
        self._transactions.hurry(None)
        self._drop_tasks("lost")

    def _commit_or_drop(self, *, settle: bool = False) -> None:
        """Commit all decisions and tables before releasing the partitions. If that aborts, suspend the tasks.

        Otherwise the revoke triggered by `unsubscribe` or `close` would commit the checkpoint and offsets of the
        aborted decisions without the decisions themselves.
        """
        try:
            if settle:
                with suppress(Stopped):  # a long restore is left to the next owner
                    self._settle_doubts()
            self._commit(with_tables=True)
        except TransactionAbortedError as error:
            log.info("aborted while giving up partitions: their next owner decides again", why=str(error))
            self._set_tasks_aside()

    def _set_tasks_aside(self) -> None:
        for number, task in self._tasks.items():
            if number not in self._halts.reasons and self._failure is None:
                task.undo()
                self._set_aside[number] = task
        # Clear in place: the fetch that triggered this callback holds the same dict and must stop feeding these tasks.
        self._tasks.clear()
        self._doubtful, self._gained = set(), []

    def _drop_tasks(self, how: str) -> None:
        log.info("the partitions were given up", how=how, partitions=sorted(self._tasks))
        self._metrics.gone()
        self._membership.left()
        self._set_tasks_aside()
        self._halts.forget()
        self._unrewound = set()
        self._table_pace = TablePace()
        self._fetcher.arrived()
        self._leader_ends.follow([], time.monotonic())
        self._uncommitted_since = None

    def _leave_group(self) -> None:
        """Commit all decisions and leave the group.

        A static member that only closes keeps its partitions until the session timeout. So unsubscribe first, and wait
        until they are revoked.
        """
        log.info("leaving", slot=self._slot)
        self._transactions.hurry(self._give_up_s)
        self._commit_or_drop(settle=True)
        self._consumer.unsubscribe()
        deadline = time.monotonic() + _LEAVE_S
        while self._consumer.assignment() and time.monotonic() < deadline:
            self._consumer.poll(0.05)
        if self._failure is not None and not isinstance(self._failure, Stopped):
            raise self._failure
