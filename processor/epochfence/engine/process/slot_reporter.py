"""Reports the state of a slot (a worker's fixed name in the consumer group) to the supervisor and to scripts."""

from collections.abc import Callable
from dataclasses import dataclass

from epochfence.engine.process.supervisor import WorkerStatus
from epochfence.engine.task import PartitionTask
from epochfence.logger import Logger

log = Logger()


@dataclass
class SlotReporter:
    slot: str
    announce: Callable[[str], None]
    """Receives the `ready …` lines that scripts wait for."""
    report_status: Callable[[WorkerStatus], None] | None
    """None unless the supervisor runs several workers."""
    status: WorkerStatus = WorkerStatus.ACTIVE

    @property
    def is_sole_worker(self) -> bool:
        return self.report_status is None

    def set_status(self, status: WorkerStatus) -> None:
        if self.report_status is not None and status is not self.status:
            self.status = status
            self.report_status(status)

    def announce_ready(self, tasks: dict[int, PartitionTask]) -> None:
        partitions = sorted(tasks)
        log.info("ready", slot=self.slot, partitions=partitions, calls=sum(task.call_count for task in tasks.values()))
        self.announce(f"ready slot={self.slot} partitions={','.join(map(str, partitions))}")
