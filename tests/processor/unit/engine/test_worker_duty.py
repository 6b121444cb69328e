"""What one of several workers tells its parent. No broker."""

from typing import Any

import pytest
from confluent_kafka import TopicPartition

from epochfence.engine.process.owned_partitions import OwnedPartitions
from epochfence.engine.process.slot_reporter import SlotReporter
from epochfence.engine.process.supervisor import WorkerStatus
from epochfence.engine.process.worker import Worker
from epochfence.log.kafka.reader import Stopped


@pytest.mark.parametrize("before", [WorkerStatus.HALTED, WorkerStatus.IDLE])
def test_a_worker_that_gets_partitions_has_something_to_decide_while_it_restores_them(before: WorkerStatus) -> None:
    """Otherwise the parent ends all workers when the last other one has only halted partitions."""
    told: list[WorkerStatus] = []

    class Restorer:
        def restore(self, *_: Any) -> Any:
            assert told == [WorkerStatus.ACTIVE]
            raise Stopped

    worker: Any = Worker.__new__(Worker)
    worker._reporter, worker._restorer = SlotReporter("main-0", print, told.append, before), Restorer()
    worker._partitions = OwnedPartitions()
    worker._on_assign(None, [TopicPartition("results", 0)])
    assert isinstance(worker._callback_error, Stopped)
