"""The same runs on a log in a file: its processor on a real SQLite file, which dies, leaves, and finds the disk full.

What is not here is the socket between the clients and the processor (tests/processor/system/test_file_kills.py has it).
What a client does when it has lost the processor is: an event that is in the file by then is acknowledged, another one
is sent again.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from epochfence.audit.live_sources import FileSource
from epochfence.audit.verification.findings import Proof
from epochfence.audit.verification.verifier import prove
from epochfence.clients.connections.interface import Appended
from epochfence.engine.file import decider, partition
from epochfence.engine.file.decider import Decider
from epochfence.errors import ClusterError, LogError
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.file.database import DEFAULT_PARTITIONS, TOPICS, LogFile
from epochfence.log.file.history import FileHistory
from epochfence.log.file.messages import DecisionRecord, EventToAppend
from epochfence.log.interface import CommittedRecord, PartitionHistory
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.independent.log import Log, Record
from tests.support.seeded.auditor import Auditor
from tests.support.seeded.chance import Chance
from tests.support.seeded.cluster import SeededCluster, SeededConnection
from tests.support.seeded.processor import GRACE_MS

_TOGETHER_S = 0.003
"""What comes within such a time is mostly decided in one transaction."""
_RESTART_S = 0.5
_LOOK_EVERY_S = 2.5
_MEMORY = Path("/dev/shm")
"""Where a sync costs nothing."""

Waiting = tuple[Event, "asyncio.Future[Appended]"]


class SeededFileCluster(SeededCluster):
    """See SeededCluster."""

    def __init__(self, chance: Chance, auditor: Auditor, partitions: int) -> None:
        super().__init__(chance, auditor, DEFAULT_PARTITIONS)
        self.logs = []
        self._folder = tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None)
        self._path = Path(self._folder.name) / "agent.epochfence"
        self._waiting: list[Waiting] = []
        self._found: list[list[CommittedDecision]] = [[] for _ in range(DEFAULT_PARTITIONS)]
        self._decoder = OutputDecoder(NoLookup())
        self._decider: Decider | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._clocks = mock.patch.multiple(decider, wall_clock_ms=self.now_ms, since_boot_ms=self.now_ms)
        self._monotonic = mock.patch.object(partition, "time", SimpleNamespace(monotonic=self._now_s))

    @staticmethod
    def _now_s() -> float:
        return asyncio.get_running_loop().time()

    @property
    def clocks_agree(self) -> bool:
        """There is one."""
        return True

    # ---- the processor ----------------------------------------------------------------------------------------------

    def start_slot(self) -> None:
        """There is one processor, or none."""
        if self._decider is not None:
            return
        try:
            with self._clocks, self._monotonic:
                self._decider = Decider(self._path, self.prefix, Parameters(), GRACE_MS)
        except LogError as error:
            self.chance.problem(f"a start refuses: {error}")
            return
        self.facts = self._decider.topic_metadata
        for each in self._decider._partitions:
            self.auditor.restored(each.partition_id, each._task.seq)
        self.chance.note("the processor decides")
        self._look_again()
        self._decide_soon()

    def retire_slot(self) -> None:
        """It leaves in order, and a client starts another."""
        self._end("leaves")

    def move_a_leader(self) -> None:
        """It is killed."""
        self._end("is killed")

    def _end(self, how: str) -> None:
        if self._decider is not None:
            self.chance.note(f"the processor {how}")
            self._decider.close()
            self._decider = None
            asyncio.get_running_loop().call_later(self.chance.delay_s(_RESTART_S), self.start_slot)

    def _look_again(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(_LOOK_EVERY_S, self._look)

    def _look(self) -> None:
        if self._decider is not None:
            with self._clocks, self._monotonic:
                overdue = self._decider.poll_timeouts()
                if overdue:
                    self._deliver(self._decider.decide(overdue).decisions)
            self._look_again()

    # ---- events -----------------------------------------------------------------------------------------------------

    def take(self, event: Event, place: "asyncio.Future[Appended]") -> None:
        """An event has reached the processor, or waits for the next one."""
        self._waiting.append((event, place))
        self._decide_soon()

    def _decide_soon(self) -> None:
        asyncio.get_running_loop().call_later(self.chance.delay_s(_TOGETHER_S), self._decide)

    def _decide(self) -> None:
        if self._decider is None or not self._waiting:
            return
        if self.chance.strikes("killed before the commit", 0.01):
            self._end("is killed with events in its hands")
            return
        waiting, self._waiting = self._waiting, []
        said = [
            EventToAppend(
                i, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), event.call_id.encode(), encode_event(event)
            )
            for i, (event, _) in enumerate(waiting)
        ]
        database = self._decider._log._db
        if self.chance.strikes("the disk is full", 0.02):
            database.execute(f"PRAGMA max_page_count = {database.execute('PRAGMA page_count').fetchone()[0]}")
        try:
            with self._clocks, self._monotonic:
                outcome = self._decider.decide(said)
        except ClusterError as error:
            for _, place in waiting:
                if not place.done():
                    place.set_exception(ClusterError(str(error)))
            return
        finally:
            database.execute(f"PRAGMA max_page_count = {1 << 30}")
        if self.chance.strikes("killed before the answer", 0.02):
            self._end("is killed before it has answered")
        for (event, place), taken in zip(waiting, outcome.acks, strict=True):
            topic = self.prefix + TOPIC_BY_EVENT_CLASS[type(event)]
            if not place.done():
                place.set_result(Appended(topic, taken.partition, taken.offset))
        self._deliver(outcome.decisions)

    def _deliver(self, decided: list[DecisionRecord]) -> None:
        found = [decode_committed(self.facts.decisions_topic, CommittedRecord(*one), self._decoder) for one in decided]
        for number in dict.fromkeys(one.partition for one in found):
            own = [one for one in found if one.partition == number]
            self._found[number] += own
            self.auditor.saw(own)
        for connection in self._connected:
            connection.take_later(found)

    # ---- reading ----------------------------------------------------------------------------------------------------

    def decisions(self, call_id: str | None = None) -> list[CommittedDecision]:
        """See MemoryCluster."""
        return [one for found in self._found for one in found if call_id in (None, one.decision.call_id)]

    def decisions_from(self, number: int, offset: int) -> list[CommittedDecision]:
        """See MemoryCluster."""
        return self._found[number][offset:]

    def partition(self, number: int) -> PartitionHistory:
        """See MemoryCluster."""
        return FileHistory(number, LogFile(self._path))

    def prove(self) -> Proof:
        """See MemoryCluster."""
        return prove(FileSource(self._path))

    def as_checked(self) -> Log:
        """See SeededCluster."""
        with LogFile(self._path) as log:
            topics = {topic: [self._records(log, topic, n) for n in range(DEFAULT_PARTITIONS)] for topic in TOPICS}
            topics["schemas"] = [[Record(*row) for row in log.read_rows("schemas", 0, 0, 1 << 62)]]
            ids = dict(zip(INPUT_TOPICS, log.topic_metadata.input_topic_ids, strict=True))
            return Log(self.prefix, topics, ids | {"decisions": log.topic_metadata.decisions_topic_id})

    @staticmethod
    def _records(log: LogFile, topic: str, number: int) -> list[Record]:
        rows = log.read_table(number) if topic == "epoch-table" else log.read_rows(topic, number, 0, 1 << 62)
        return [Record(*row) for row in rows]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[SeededConnection]:
        """See MemoryCluster."""
        connection = SeededFileConnection(self)
        self._connected[connection] = None
        try:
            yield connection
        finally:
            del self._connected[connection]
            connection.close()


class SeededFileConnection(SeededConnection):
    """A client's process may die while its event is on its way: it arrives all the same."""

    async def append(self, event: Event) -> Appended:
        """See Connection."""
        assert isinstance(self._room, SeededFileCluster)
        if not self._room.reachable:
            raise ClusterError("no processor can be started")
        place: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()
        self._room.take(event, place)
        return await place
