"""A cluster in memory whose log is in a file, so that it outlives a process that is killed."""

import os
import pickle
from pathlib import Path

from epochfence.clients.connections.interface import Appended
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Status
from epochfence.testing import MemoryCluster
from epochfence.testing.memory_partition import MemoryPartition
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

_LATER_MS = 1_000


class KeptCluster(MemoryCluster):
    """Reads what the processes before it have left, and decides it again in the same transactions.

    So every record has the offset that it had before. It has no watchdog.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(watchdog_grace_ms=None)
        self._begin_ms = super_begin = 1_700_000_000_000
        if path.exists():
            with path.open("rb") as file:
                while file.peek(1):
                    what, at_ms = pickle.load(file)
                    self._replay(what, at_ms)
                    self._begin_ms = max(self._begin_ms, at_ms + _LATER_MS)
        assert self._begin_ms >= super_begin
        self._log = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self.start_processor()  # a kill may have come between an event and its decision

    def now_ms(self) -> int:
        """The brokers' clock: it goes on where it was."""
        return self._begin_ms + super().now_ms() - 1_700_000_000_000

    def append(self, event: Event) -> Appended:
        """As on any cluster; the file has it before its sender is told."""
        appended = super().append(event)
        self._keep(event)
        return appended

    def _decide(self, partition: MemoryPartition) -> None:
        self._keep(partition.index)
        super()._decide(partition)

    def _keep(self, what: Event | int) -> None:
        os.write(self._log, pickle.dumps((what, self.now_ms())))  # at once, or not at all

    def _replay(self, what: Event | int, at_ms: int) -> None:
        if isinstance(what, int):
            self._partitions[what].decide(at_ms, at_ms / 1000)
        else:
            number = partition_for_key(what.call_id.encode(), self.facts.partition_count)
            self._partitions[number].append(self.prefix + TOPIC_BY_EVENT_CLASS[type(what)], what, at_ms)

    def at_rest(self) -> bool:
        """Whether every call has come to its end."""
        last = {found.decision.call_id: found.decision for found in self.decisions() if found.decision.status}
        return all(decision.status is Status.COMMITTED and not decision.unsettled for decision in last.values())
