"""Isolates a worker's failures: a corrupt batch or a bug halts one partition, while the others continue.

A halted partition stays assigned, but nothing more is decided in it until the next rebalance or restart.
"""

from collections.abc import Callable
from typing import NoReturn

from confluent_kafka import KafkaException

from epochfence.engine.kafka.consumer_errors import PartitionFaultError, describe_bug
from epochfence.engine.kafka.transactions import TransactionAbortedError, Transactions
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.task import PartitionTask
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.errors import RecordTooLargeError
from epochfence.logger import Logger

log = Logger()


class HaltedPartitions:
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
