"""Gives a worker's tasks (one per partition) turns at deciding their fetched records.

All tasks write to one Kafka transaction, through `sink`. A round ends early when that transaction is full.
"""

import time
from dataclasses import dataclass
from functools import partial

from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.kafka.leader_ends import LeaderEndPoller
from epochfence.engine.kafka.transactions import Transactions
from epochfence.engine.process.halted_partitions import HaltedPartitions
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.task import PartitionTask
from epochfence.log.interface import Sink
from epochfence.logger import Logger
from epochfence.system.clock import wall_clock_ms

log = Logger()

_DECIDE_BATCH_SIZE = 4_000
_SCHEMA_RETRY_S = 1.0


@dataclass
class TaskScheduler:
    fetcher: Fetcher
    leader_ends: LeaderEndPoller
    transactions: Transactions
    sink: Sink
    halted: HaltedPartitions
    metrics: Metrics
    max_timeout_wait_s: float
    _rotation = 0
    _schema_retry_at_s = 0.0

    def rotate(self, tasks: list[PartitionTask]) -> list[PartitionTask]:
        """Return the tasks in round-robin order, so that full transactions do not starve the last ones."""
        self._rotation = (self._rotation + 1) % max(1, len(tasks))
        return tasks[self._rotation :] + tasks[: self._rotation]

    def run_round(self, tasks: list[PartitionTask], *, has_uncommitted: bool) -> int:
        """Let each task decide one batch. Return the number of decisions."""
        now_ms = wall_clock_ms()
        decided = 0
        may_retry_schemas = time.monotonic() >= self._schema_retry_at_s
        for task in tasks:
            if task.blocked_by is not None and not may_retry_schemas:  # its next record's schema is unavailable
                continue
            if has_uncommitted and not task.merge.has_records():
                continue  # do not delay the commit: its inputs were checked before the transaction's first decision
            decided += self.halted.run_or_halt(task, partial(self._decide_batch, task, now_ms))
            if self.transactions.is_full:
                break
        return decided

    def _decide_batch(self, task: PartitionTask, now_ms: int) -> int:
        partition = task.partition_id
        # First hold back the Timeouts that could overtake a result that is not fetched yet.
        ends = self.leader_ends.confirm(partition, self.fetcher.ends.update_marks(task))  # the inputs' end offsets
        if expired := task.timeout_gate.update(ends, time.monotonic(), self.max_timeout_wait_s):
            self.metrics.expired_timeout_waits += expired
            message = "timeouts stop waiting for an open transaction or a leader"
            log.error(message, partition=partition, timeouts=expired)
        decided = task.decide(_DECIDE_BATCH_SIZE, now_ms, self.sink, self.transactions.available_bytes)
        if task.blocked_by is not None:
            log.warning("waiting for a schema", partition=partition, why=str(task.blocked_by))
            self._schema_retry_at_s = time.monotonic() + _SCHEMA_RETRY_S
        return decided
