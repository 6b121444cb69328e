"""What one of several workers tells its parent. No broker."""

from typing import Any

import pytest
from confluent_kafka import TopicPartition

from epochfence.engine.process.supervisor import Duty
from epochfence.engine.process.worker import Worker
from epochfence.log.kafka.reader import Stopped


@pytest.mark.parametrize("before", [Duty.HALTED, Duty.NOTHING])
def test_a_worker_that_gets_partitions_has_something_to_decide_while_it_restores_them(before: Duty) -> None:
    """Otherwise the parent ends all workers when the last other one has only halted partitions."""
    told: list[Duty] = []

    class Restorer:
        def restore(self, *_: Any) -> Any:
            assert told == [Duty.SOMETHING]
            raise Stopped

    worker: Any = Worker.__new__(Worker)
    worker._tell, worker._duty, worker._restorer = told.append, before, Restorer()
    worker._set_aside = {}
    worker._on_assign(None, [TopicPartition("results", 0)])
    assert isinstance(worker._failure, Stopped)
