"""Updates everything that follows a worker's tasks (one per partition) without taking part in its transactions.

These are the metrics, the warnings about misbehaving senders, and the watchdog, which sends Timeouts for overdue calls.
"""

from confluent_kafka.admin import AdminClient

from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.process.extra_partition_watch import ExtraPartitionWatch
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.open_transaction_watch import OpenTransactionWatch
from epochfence.engine.process.watchdog_sender import WatchdogSender
from epochfence.engine.rejection_log import RejectionLog
from epochfence.engine.task import CommitResult, PartitionTask
from epochfence.log.interface import TopicLayout
from epochfence.settings import Settings


class TaskObservers:
    def __init__(
        self, settings: Settings, bootstrap: str, slot: str, admin: AdminClient, topics: TopicLayout, metrics: Metrics
    ) -> None:
        self._metrics = metrics
        self._watchdog_sender: WatchdogSender | None = None
        if settings.watchdog:
            self._watchdog_sender = WatchdogSender(settings, bootstrap, topics.input_topics, slot)
        self._rejections = RejectionLog(topics.partition_count)
        self._extra_partition_watch = ExtraPartitionWatch(admin, topics, metrics)
        self._transaction_watch = OpenTransactionWatch(settings, bootstrap, metrics)

    def start(self) -> None:
        self._extra_partition_watch.start()
        self._transaction_watch.start()

    def stop(self) -> None:
        self._extra_partition_watch.stop()
        self._transaction_watch.stop()

    def set_tasks(self, tasks: dict[int, PartitionTask], reused: set[int]) -> None:
        """Switch to a new assignment. The `reused` partitions keep their counts and timers."""
        self._metrics.set_tasks(tasks.values(), reused)
        if self._watchdog_sender is not None:
            self._watchdog_sender.set_tasks(tasks.values(), reused)

    def replace_task(self, task: PartitionTask) -> None:
        self._metrics.replace_task(task)
        if self._watchdog_sender is not None:
            self._watchdog_sender.replace_task(task)

    def on_commit(self, partition: int, result: CommitResult) -> None:
        self._metrics.on_commit(partition, result)
        self._rejections.add(result.rejection_counts)
        if self._watchdog_sender is not None:
            self._watchdog_sender.on_commit(partition, result.table_changes)

    def poll(self, tasks: dict[int, PartitionTask], fetcher: Fetcher) -> None:
        """Do the periodic work that is due. Called in each iteration of the worker's loop."""
        if self._watchdog_sender is not None:
            self._metrics.add_watchdog_timeouts(self._watchdog_sender.send_due_timeouts(tasks))
        if self._metrics.is_sample_due():
            self._rejections.flush_due()
            self._transaction_watch.hidden_inputs = fetcher.ends.find_hidden_inputs(tasks)
            self._metrics.sample_gauges(tasks, fetcher.get_decided_offsets(tasks))
