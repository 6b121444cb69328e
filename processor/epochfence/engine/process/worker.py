"""The processor's exactly-once loop on Kafka: consume events, decide each one, and produce the decisions.

A worker has one consumer and one transactional producer. Its *slot* is its static member name in the consumer group. As
in Kafka Streams, each partition has a *task*, which holds the state of its calls and backs it up to a changelog topic,
the *table*. The worker must keep that state in step with what Kafka has committed. If a task accepts a tool's result
and the transaction then aborts, the task must forget the result and read it again.

`run` joins the group and repeats `_run_once`:

1. `_fetch` polls records into the tasks.
2. `_decide_and_commit` lets the tasks decide them, and commits when that is due.
3. If the transaction aborts, `_roll_back` returns to the last commit. The next pass runs `_verify_after_abort` before
   it decides anything.

A rebalance happens inside the poll of step 1:

1. `_on_revoke` commits, or `_on_lost` aborts. Both set the tasks aside with `_suspend_tasks`.
2. `_on_assign` reuses those that are still up to date, and promotes a standby's copies. If there are neither, it
   restores all partitions from the log.
3. `_finish_rebalance` runs when the poll has returned.
4. If tasks were reused, the other partitions are still without one. `_run_loop` restores these *gained* partitions with
   `_restore_gained`, which keeps the reused tasks running meanwhile.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from confluent_kafka import Consumer, KafkaException, Producer, ThrottleEvent, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.engine.hot_path import get_hot_path_mode
from epochfence.engine.kafka.commit_interval import BACKLOG_RECORDS
from epochfence.engine.kafka.consumer_errors import ConsumerFencedError, PartitionFaultError
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.kafka.hang_guard import HangGuard
from epochfence.engine.kafka.leader_ends import LeaderEndPoller
from epochfence.engine.kafka.membership import Membership, would_displace_others
from epochfence.engine.kafka.transactions import ProducerSink, TransactionAbortedError, Transactions
from epochfence.engine.process.assignment import Restorer, build_group_offsets
from epochfence.engine.process.committer import Committer
from epochfence.engine.process.halted_partitions import HaltedPartitions
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.owned_partitions import OwnedPartitions
from epochfence.engine.process.slot_reporter import SlotReporter
from epochfence.engine.process.slot_store import SlotStore
from epochfence.engine.process.standby.service import Standby
from epochfence.engine.process.supervisor import WorkerStatus
from epochfence.engine.process.table_watch import TableWatch
from epochfence.engine.process.task_observers import TaskObservers
from epochfence.engine.process.task_scheduler import TaskScheduler
from epochfence.engine.snapshots import BackgroundRestores
from epochfence.engine.table_writing import TABLE_IDLE_FLUSH_S
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, StoreError
from epochfence.log.kafka import options
from epochfence.log.kafka.errors import RecordTooLargeError
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.kafka.reconnect import StallDetector
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import fetch_min_message_limit, fetch_topic_metadata
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.system.backoff import backoff_delay
from epochfence.wire.codec import OutputDecoder

log = Logger()

_MAX_IDLE_PARTITIONS = 8
"""How many idle partitions may join a transaction late. Each costs a record in `__consumer_offsets`."""
_IDLE_POLL_S = 0.2
_WAITING_POLL_S = 0.005
_WAKE_INTERVAL_S = options.STANDBY_HEARTBEAT_MS / 2_000
_TIME_SLICE_S = 0.1
"""Restoring a gained partition and serving the others alternate in slices of this length."""
_LEAVE_TIMEOUT_S = 10.0
_INITIAL_ABORT_BACKOFF_S = 0.05
_MAX_ABORT_BACKOFF_S = 2.0
_TOPIC_WAIT_S = 30.0


def _on_consumer_throttle(metrics: Metrics, event: ThrottleEvent) -> None:
    StallDetector.on_throttle(event)
    metrics.on_throttle("consumer", event.throttle_time)


class Worker:
    """Runs one slot until `should_stop` returns True.

    The constructor waits for the topics, tries the store and warms a standby up. It raises Stopped if it is stopped
    meanwhile, and StoreError if the store fails.
    """

    _callback_error: BaseException | None = None
    """An error saved for later, because it must not propagate through librdkafka or a restore."""
    _restore_slice_end_s = 0.0
    _just_assigned = False
    """Whether the current poll delivered an assignment. Its partitions stay paused until the poll returns."""
    _is_closing = False
    _standby: Standby | None = None
    _wake_at_s = 0.0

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
        self._reporter = SlotReporter(slot, announce, report_status)
        self._metrics = metrics
        self._should_stop = metrics.health.with_heartbeat(should_stop)
        self._release_timeout_s = settings.transaction_timeout_ms / 1000
        """The time allowed for a final commit or abort. After it, the broker aborts the transaction anyway."""
        admin = open_admin(settings, bootstrap)
        read_config = options.reader_config(settings, bootstrap)
        # The parent process has seen the topics. A broker that has just started may not know them yet.
        topics = fetch_topic_metadata(admin, read_config, settings.topic_prefix, _TOPIC_WAIT_S, self._should_stop)
        self._topics = topics
        self._offsets_config = options.group_offsets_config(settings, bootstrap, stable=True)
        self._make_decoder = lambda: OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin))
        self._store = SlotStore(settings, slot, self._make_decoder)
        try:
            # First, because a warm-up can take minutes, and the clients below do not survive long idle times.
            self._prepare_store(settings, bootstrap, admin)
            self._open_clients(settings, bootstrap, admin)
        except BaseException:
            self._close_standby_and_store()
            raise

    def _prepare_store(self, settings: Settings, bootstrap: str, admin: AdminClient) -> None:
        """Warm up, and take no partition from another worker unless the store has shown that it can hold them.

        A store that has failed is empty, so then even a worker without standbys loads its share before it joins.
        """
        slot, store, metrics = self._reporter.slot, self._store, self._metrics
        store.try_open()
        is_unproven = store.is_open_and_empty()
        if not settings.standby:
            if not is_unproven:
                return
            if not metrics.health.store_failure and not would_displace_others(settings, bootstrap, slot):
                return
        standby = self._standby = Standby(
            settings, bootstrap, slot, admin, self._topics, store, metrics, own_share_only=not settings.standby
        )
        standby.start(self._should_stop)
        if not settings.standby:
            standby.stop()
            self._standby = None
        store.raise_if_failed()
        if is_unproven and standby.has_peers:
            store.require_room()

    def _open_clients(self, settings: Settings, bootstrap: str, admin: AdminClient) -> None:
        slot, topics, metrics = self._reporter.slot, self._topics, self._metrics
        read_config = options.reader_config(settings, bootstrap)

        # Consuming.
        consumer_config = options.processor_consumer_config(settings, bootstrap, slot)
        consumer_config["throttle_cb"] = partial(_on_consumer_throttle, metrics)
        self._consumer = options.open_client(Consumer, consumer_config)
        self._membership = Membership(settings, bootstrap, slot, self._consumer.memberid)
        self._fetcher = Fetcher(self._consumer, topics.input_topics, read_config, consumer_config["group.id"])
        self._leader_ends = LeaderEndPoller(options.admin_config(settings, bootstrap), topics.input_topics)

        # Deciding and committing.
        self._hang_guard = HangGuard(metrics.health.find_liveness_problem)
        self._transactions = transactions = self._open_transactions(settings, bootstrap, admin)
        self._partitions = OwnedPartitions()
        self._halted = halted = HaltedPartitions(transactions, metrics.health)
        self._observers = TaskObservers(settings, bootstrap, slot, admin, topics, metrics)
        self._committer = Committer(settings, topics, transactions, self._partitions, halted, self._observers, metrics)
        transactions.get_offsets_and_group = self._committer.get_offsets_and_group
        sink = ProducerSink(transactions, topics)
        self._scheduler = TaskScheduler(
            self._fetcher, self._leader_ends, transactions, sink, halted, metrics, settings.max_timeout_wait_ms / 1000
        )

        # Restoring tasks.
        self._table_watch = TableWatch(admin, topics, metrics)
        self._schema_lookup = TopicSchemaLookup(settings, bootstrap, admin)
        self._snapshot_restores = BackgroundRestores(
            open_history=lambda partition, stop: KafkaHistory(partition, admin, read_config, stop),
            topic=topics.decisions_topic,
            make_decoder=self._make_decoder,
        )
        self._restorer = Restorer(
            topic_metadata=topics,
            settings=settings,
            schema_lookup=self._schema_lookup,
            consumer=self._consumer,
            transactions=transactions,
            sink=sink,
            admin=admin,
            reader_config=read_config,
            should_stop=self._should_stop,
            metrics=metrics,
            open_store=self._store.open_table,
            snapshot_restores=self._snapshot_restores,
            standby=self._standby,
        )

    def _open_transactions(self, settings: Settings, bootstrap: str, admin: AdminClient) -> Transactions:
        topic = self._topics.decisions_topic
        max_message_bytes = fetch_min_message_limit(admin, [topic, self._topics.table_topic])
        config = options.processor_producer_config(settings, bootstrap, self._reporter.slot, max_message_bytes)
        open_producer = partial(options.open_client, Producer)
        transactions = Transactions(open_producer, config, settings.transaction_timeout_ms, topic, self._hang_guard)
        transactions.should_stop = self._should_stop
        transactions.throttle_listeners.append(partial(self._metrics.on_throttle, "producer"))
        return transactions

    def run(self) -> None:
        """Run until stopped, then commit and leave the group. Raises EpochfenceError if the process must exit.

        That is FencedError only if another live process has the slot (see kafka/membership.py). A worker that was
        fenced after a long pause raises ClusterError, which allows a restart.
        """
        try:
            self._run_and_close()
        except FencedError:
            log.warning("fenced: checking whether the slot's new member is alive", slot=self._reporter.slot)
            if self._membership.is_replacement_alive(self._should_stop):
                raise
            if self._should_stop():
                raise ClusterError("fenced, and stopped during the check. Another process may have this slot") from None
            raise ClusterError(
                "fenced, and no running process with this slot was found. The worker restarts to continue from the "
                "last commit"
            ) from None

    def _run_and_close(self) -> None:
        try:
            self._hang_guard.start()
            self._leader_ends.start()
            self._observers.start()
            self._table_watch.start()
            self._transactions.start()
            self._join_group()
            self._run_loop()
            self._leave_group()
        except (KafkaException, FencedError) as error:
            # If `_close` hangs, the guard ends the process and reports this error.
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
            return FencedError(f"{message}: another process has this slot. Give each processor its own --slot")
        return ClusterError(
            f"{message}, and no other process with this slot was found. The usual cause is a pause longer than "
            "transaction_timeout_ms. The worker restarts to continue from the last commit"
        )

    def _run_loop(self) -> None:
        with suppress(Stopped):  # raised by a restore
            while not self._should_stop():
                self._store.raise_if_failed()
                if gained := self._partitions.gained:
                    self._restore_gained(gained[0])
                else:
                    self._run_once()
                self._report_status_or_exit()

    def _close(self) -> None:
        """Abort any open transaction, which would block readers until its timeout, and close everything.

        The tasks are dropped first, because closing the consumer triggers a revoke, which commits. That is unsafe after
        a failure, when the outcome of the last commit may be unknown.

        After most failures the worker stays a member, because it is back in a moment. A store must first be rebuilt.
        """
        has_store_failed = self._store.has_failed or isinstance(self._hang_guard.failure, StoreError)
        self._is_closing = True
        self._partitions.assign(tasks={}, gained=[])
        self._leader_ends.stop()
        self._observers.stop()
        self._table_watch.stop()
        self._snapshot_restores.stop()
        self._transactions.set_deadline(self._release_timeout_s)
        self._transactions.close()
        with self._hang_guard.limit("leave the group", self._release_timeout_s + _LEAVE_TIMEOUT_S):
            close_member(self._consumer, keep_partitions=not has_store_failed)
        self._metrics.on_unassigned()
        self._close_standby_and_store()
        self._hang_guard.stop()

    def _close_standby_and_store(self) -> None:
        if self._standby is not None:
            self._standby.stop()
        self._store.close()

    # ---- the main loop -----------------------------------------------------------------------------------------------

    def _run_once(self, *, must_commit: bool = False) -> None:
        try:
            self._membership.raise_if_evicted()
            fetched = self._fetch()
            self._verify_after_abort()
            self._write_damaged_tables_back()
            if self._get_quota_delay_s() <= 0:
                self._decide_and_commit(fetched, must_commit)
            self._fetcher.apply_backpressure(self._partitions.tasks)
            self._observers.poll(self._partitions.tasks, self._fetcher)
        except TransactionAbortedError as error:
            self._roll_back(str(error))

    def _write_damaged_tables_back(self) -> None:
        tasks = self._partitions.tasks
        while (partition := self._table_watch.take_damaged(tasks)) is not None:
            is_written = False
            try:
                if partition not in self._halted.unflushable:
                    self._committer.commit(flush_all=True)
                    is_written = self._restorer.write_table_back(tasks[partition])
            except RecordTooLargeError as error:
                self._halted.halt(error.partition, str(error))  # raises
            finally:
                if not is_written:
                    self._table_watch.retry_later(partition)

    def _decide_and_commit(self, fetched: int, must_commit: bool) -> None:
        committer = self._committer
        decided = self._decide(self._scheduler.rotate(self._get_healthy_tasks()))
        is_drained = fetched == 0 and decided == 0
        if committer.is_due(self._has_backlog, force=is_drained or must_commit):
            if is_drained and committer.can_send_offsets_early:
                self._send_offsets_and_decide_more()
            committer.commit()
        elif not committer.has_uncommitted and committer.table_scheduler.is_idle_flush_due(time.monotonic()):
            # Most commits put off writing the tables. Catch up while there is nothing to decide.
            committer.commit(flush_all=True)

    def _send_offsets_and_decide_more(self) -> None:
        """Send the commit's offsets first, and let the events that arrive during that request join the transaction."""
        tasks = self._scheduler.rotate(self._get_healthy_tasks())
        busy = [task for task in tasks if task.has_uncommitted]
        idle = [task for task in tasks if not task.has_uncommitted][:_MAX_IDLE_PARTITIONS]
        self._committer.send_offsets_early(busy, idle)
        fetched = self._fetch(may_block=False)
        if fetched and self._committer.has_uncommitted:  # otherwise a rebalance has ended the transaction
            self._decide([task for task in busy + idle if task.blocked_by is None])  # not awaiting a schema lookup

    def _get_quota_delay_s(self) -> float:
        return self._transactions.pacer.next_start_s - time.monotonic()

    def _get_poll_timeout_s(self) -> float:
        if self._committer.has_uncommitted or self._partitions.gained:
            return 0.0
        if (delay_s := self._get_quota_delay_s()) > 0:
            return min(delay_s, _IDLE_POLL_S)
        # A task merges four input topics, and holds records back while an empty one may still have an earlier record.
        # The end-of-partition event that rules this out comes a moment after the last record, so poll again soon.
        if any(task.merge.has_available_records() for task in self._partitions.tasks.values()):
            return _WAITING_POLL_S
        return TABLE_IDLE_FLUSH_S if self._committer.table_scheduler.is_behind else _IDLE_POLL_S

    def _fetch(self, *, may_block: bool = True) -> int:
        timeout_s = self._get_poll_timeout_s()
        if self._standby is not None:
            timeout_s = min(timeout_s, _WAKE_INTERVAL_S)
            self._wake_heartbeat()
        try:
            fetched = self._fetcher.fetch(self._partitions.tasks, timeout_s, self._finish_rebalance, may_block)
        except PartitionFaultError as fault:
            self._halted.halt(fault.partition, str(fault))  # raises TransactionAbortedError: the batch is refetched
        if fetched:
            self._schema_lookup.records_arrived()  # clears its cached misses
        return fetched

    def _wake_heartbeat(self) -> None:
        """librdkafka sends a due heartbeat only when its main thread wakes, which asking for the member id causes."""
        if time.monotonic() >= self._wake_at_s:
            self._wake_at_s = time.monotonic() + _WAKE_INTERVAL_S / 2
            self._consumer.memberid()

    def _decide(self, tasks: list[PartitionTask]) -> int:
        decided = self._scheduler.run_round(tasks, has_uncommitted=self._committer.has_uncommitted)
        if decided:
            self._committer.on_decided()
        return decided

    def _get_healthy_tasks(self) -> list[PartitionTask]:
        """Omit the halted partitions: those that had a fault, and decide nothing until the next rebalance."""
        return [task for partition, task in self._partitions.tasks.items() if partition not in self._halted.reasons]

    def _has_backlog(self) -> bool:
        unblocked = [task for task in self._get_healthy_tasks() if task.blocked_by is None]
        return sum(map(self._fetcher.estimate_backlog, unblocked)) >= BACKLOG_RECORDS

    # ---- aborts and halts --------------------------------------------------------------------------------------------

    def _roll_back(self, reason: str) -> None:
        """Return all tasks to their last commit. Even one that decided nothing may have lost fetched records."""
        self._committer.on_abort()
        self._metrics.on_abort(reason)
        aborts = self._committer.consecutive_aborts
        log.warning("aborted: deciding again from the last commit", why=reason, in_a_row=aborts)
        for task in self._partitions.tasks.values():
            task.abort()
        self._partitions.mark_unverified(self._transactions.last_written_partitions)
        self._metrics.health.on_unverified(self._partitions.unverified)
        if aborts > 1:
            time.sleep(backoff_delay(aborts, _INITIAL_ABORT_BACKOFF_S, _MAX_ABORT_BACKOFF_S))
        self._rewind(self._partitions.tasks.values())

    def _verify_after_abort(self) -> None:
        """Replace the task of each partition in which part of the aborted transaction became visible."""
        for partition in sorted(self._partitions.unverified):
            task = self._restorer.verify_after_abort(self._partitions.tasks[partition])
            if task is self._partitions.tasks[partition]:
                self._partitions.mark_running(task)
            else:
                self._install_task(task)
            self._metrics.health.on_restored(partition)

    def _install_task(self, restored: PartitionTask) -> None:
        self._partitions.mark_running(restored)
        self._observers.replace_task(restored)
        self._rewind([restored])

    def _rewind(self, tasks: Iterable[PartitionTask]) -> None:
        for task in tasks:
            for position in build_group_offsets(self._topics, task):
                try:
                    self._consumer.seek(position)
                except KafkaException as error:
                    # The worker is losing its partitions. The next poll reports the loss, or that it is fenced.
                    log.warning("could not rewind", partition=task.partition_id, why=error.args[0].str())
                    self._partitions.mark_failed_rewind(task.partition_id)
                    break
            self._fetcher.on_rewind(task.partition_id)
        for partition in self._halted.reasons:
            self._fetcher.stop_partition(partition)

    def _report_status_or_exit(self) -> None:
        """Report the status to the supervisor or, as the sole worker, raise LogError if all partitions are halted.

        One of several workers keeps running, because its partitions would only move to another worker and halt there.
        """
        halted, owned = self._halted.reasons, self._partitions
        all_halted = bool(halted) and len(halted) == len(owned.tasks) and not owned.unverified and not owned.gained
        if all_halted and self._reporter.is_sole_worker:
            partition, reason = next(reversed(halted.items()))
            self._commit_or_suspend()
            raise LogError(f"every partition of this slot is halted. Partition {partition}: {reason}")
        if all_halted:
            self._reporter.set_status(WorkerStatus.HALTED)
        else:
            is_idle = not owned.tasks and self._membership.has_assignment
            self._reporter.set_status(WorkerStatus.IDLE if is_idle else WorkerStatus.ACTIVE)

    # ---- rebalances --------------------------------------------------------------------------------------------------

    def _finish_rebalance(self) -> bool:
        """Raise any error from a rebalance callback, and resume the partitions that `_on_assign` paused.

        The fetcher calls this after polling. Return True if there was an assignment, which makes its records stale.
        """
        self._raise_callback_error()
        if failed := self._partitions.failed_rewinds:
            # The partition was not lost after all, but it could not be rewound, so it must not be decided further.
            raise ClusterError(
                f"partition {min(failed)} could not be read again from its last commit. The worker restarts"
            )
        if not self._just_assigned:
            return False
        self._just_assigned = False
        self._consumer.resume(self._consumer.assignment())
        # A resume does not wake librdkafka's broker threads, which sleep for up to a second. A seek does.
        for position in self._committer.build_offsets(self._partitions.tasks.values()):
            with suppress(KafkaException):  # the consumer is at this position already
                self._consumer.seek(position)
        self._announce_if_ready()
        return True

    def _raise_callback_error(self) -> None:
        if self._callback_error is not None:
            failure, self._callback_error = self._callback_error, None
            raise failure

    def _announce_if_ready(self) -> None:
        if not self._partitions.gained:
            self._metrics.health.on_ready()
            self._reporter.announce_ready(self._partitions.tasks)

    def _restore_gained(self, partition: int) -> None:
        try:
            task = self._restorer.restore_gained(partition, self._offsets_config, self._serve_during_restore)
        except Stopped:
            self._raise_callback_error()
            return
        self._install_task(task)
        self._announce_if_ready()

    def _serve_during_restore(self) -> bool:
        """Run the main loop for one time slice. Return False if the restore must stop.

        A restore can take minutes, so the restorer calls this between its reads. It uses the same producer, and needs
        to know that it still owns its partition. So a slice ends only when no transaction or rebalance is under way.
        """
        if time.monotonic() < self._restore_slice_end_s:
            return True
        until_s = time.monotonic() + _TIME_SLICE_S
        try:
            while not self._should_stop():
                self._run_once(must_commit=time.monotonic() > until_s)
                if not self._committer.has_uncommitted and self._membership.has_assignment:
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
            self._notify_standby()
            if partitions:
                self._reporter.set_status(WorkerStatus.ACTIVE)  # now, because a restore may take minutes
            tasks, reused, gained = self._restorer.restore(partitions, self._partitions.pop_suspended())
            self._partitions.assign(tasks, gained)
            # Gained partitions idle at their end offsets until they are restored.
            assigned = self._committer.build_offsets(tasks.values()) + self._restorer.fetch_parking_offsets(gained)
            consumer.assign(assigned)
            if assigned:
                # The current batch may contain records from before and after this assignment.
                consumer.pause(assigned)
            self._committer.group_metadata = consumer.consumer_group_metadata()
            self._membership.on_assigned()
            self._fetcher.on_assignment(tasks)
            self._leader_ends.set_partitions([*tasks, *gained], time.monotonic())
            self._observers.set_tasks(tasks, reused)
            self._committer.schedule_table_flushes(tasks[partition] for partition in reused)
            self._just_assigned = True
        except Exception as error:  # noqa: BLE001 - re-raised by `_finish_rebalance`
            self._callback_error = error

    def _notify_standby(self) -> None:
        if self._standby is not None:
            self._standby.on_rebalance()

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._release_partitions("revoked", end_transaction=self._commit_or_suspend)

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._release_partitions("lost", end_transaction=self._transactions.abort)

    def _release_partitions(self, cause: str, end_transaction: Callable[[], None]) -> None:
        self._transactions.set_deadline(self._release_timeout_s)  # the whole group waits for this worker
        self._notify_standby()
        try:
            end_transaction()
        except Exception as error:  # noqa: BLE001 - re-raised by `_finish_rebalance`
            self._callback_error = error
        self._transactions.set_deadline(None)
        log.info("the partitions were given up", how=cause, partitions=sorted(self._partitions.tasks))
        self._metrics.on_unassigned()
        self._membership.on_unassigned()
        self._suspend_tasks()
        self._halted.clear()
        self._committer.on_unassigned()
        self._fetcher.on_assignment()
        self._leader_ends.set_partitions([], time.monotonic())

    def _commit_or_suspend(self, *, verify_first: bool = False) -> None:
        """Commit all decisions and tables before releasing the partitions. If that aborts, suspend the tasks.

        Otherwise the next revoke would commit the aborted decisions' checkpoint and offsets, but not the decisions.
        """
        try:
            if verify_first:
                with suppress(Stopped):  # a long restore is left to the next owner
                    self._verify_after_abort()
            self._committer.commit(flush_all=True)
        except TransactionAbortedError as error:
            log.info("aborted while giving up partitions: their next owner decides again", why=str(error))
            self._suspend_tasks()

    def _suspend_tasks(self) -> None:
        """Roll back the healthy tasks and keep them for the next assignment. After a callback error, keep none."""
        self._partitions.suspend(reusable=self._get_healthy_tasks() if self._callback_error is None else [])

    def _join_group(self) -> None:
        partition_count, inputs = self._topics.partition_count, list(self._topics.input_topics)
        log.info("joining", slot=self._reporter.slot, partitions=partition_count, hot_path=get_hot_path_mode())
        self._consumer.subscribe(inputs, on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_lost)

    def _leave_group(self) -> None:
        """Commit all decisions and leave the group.

        A static member that only closes keeps its partitions until the session timeout. So unsubscribe first, and wait
        until they are revoked.
        """
        log.info("leaving", slot=self._reporter.slot)
        self._transactions.set_deadline(self._release_timeout_s)
        self._commit_or_suspend(verify_first=True)
        self._consumer.unsubscribe()
        deadline = time.monotonic() + _LEAVE_TIMEOUT_S
        while self._consumer.assignment() and time.monotonic() < deadline:
            self._consumer.poll(0.05)
        if self._callback_error is not None and not isinstance(self._callback_error, Stopped):
            raise self._callback_error
