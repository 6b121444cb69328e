"""The cluster of a run: brokers with clocks of their own, logs, the lives of the processor, and what clients hold."""

import asyncio
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import count, product

from epochfence.clients.connections.interface import Appended, Batch
from epochfence.engine.process.assignment import ends_with_last_commit
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, FencedError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import PartitionHistory
from epochfence.protocol.events import Event
from epochfence.testing import MemoryCluster, MemoryConnection
from epochfence.wire.codec import OutputDecoder, encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.independent.log import Log
from tests.support.logs.memory_log import MemoryLog
from tests.support.logs.memory_store import MemoryStore
from tests.support.seeded.auditor import Auditor
from tests.support.seeded.chance import Chance
from tests.support.seeded.coordinators import Group, Transactions
from tests.support.seeded.log import SeededLog
from tests.support.seeded.processor import CrashedError, Life

_HOUR_MS = 3_600_000
_NETWORK_S = 0.005
_RESTART_MEAN_S = 1.0
_SLOWEST_RESTART_S = 20.0
_LAST_START_S = 300.0


class SeededCluster(MemoryCluster):
    """As MemoryCluster to its connections; whatever can go wrong behind it does."""

    def __init__(self, chance: Chance, auditor: Auditor, partitions: int) -> None:
        super().__init__(partitions, prefix="m.", watchdog_grace_ms=None)
        self.chance, self.auditor = chance, auditor
        self.reachable = True
        self.is_at_rest = False
        self.restored_numbers: set[int] = set()
        """Partitions whose log somebody has believed."""
        apart = (-_HOUR_MS, 0, _HOUR_MS) if chance.dice.random() < 0.5 else (0,)
        self._clocks_ms = [chance.dice.choice(apart) for _ in range(3)]
        names = (*self.facts.input_topics, self.facts.decisions_topic, self.facts.table_topic)
        self.logs = [
            SeededLog(number, self.facts, {name: chance.dice.randrange(3) for name in names})
            for number in range(partitions)
        ]
        self.group = Group(chance, partitions)
        self.transactions = Transactions(chance, self.group, self.logs, self)
        self._lives: dict[str, list[Life]] = {}
        self._retired: set[str] = set()
        self._running: dict[asyncio.Task[None], None] = {}
        self._connected: dict[SeededConnection, None] = {}

    @property
    def clocks_agree(self) -> bool:
        """Whether the brokers' clocks show the same time."""
        return len(set(self._clocks_ms)) == 1

    @property
    def void_decisions(self) -> int:
        """How many are in the log and do not count."""
        return sum(log.void for log in self.logs)

    # ---- the processor ----------------------------------------------------------------------------------------------

    def start_slot(self) -> None:
        """One more worker slot joins."""
        self._start_life(f"slot-{len(self._lives)}")

    def start_twin(self, slot: str) -> None:
        """See Room. The life before it is a zombie from when this one has the transactional id."""
        self._start_life(slot)

    def retire_slot(self) -> None:
        """One of several slots is told to leave the group, for good."""
        slots = [slot for slot in self._lives if slot not in self._retired]
        if len(slots) > 1:
            slot = self.chance.dice.choice(slots)
            self._retired.add(slot)
            self.chance.note(f"{slot} is told to leave")
            for life in self._lives[slot]:
                life.is_leaving = True
                life.wake.set()

    async def restart_all(self) -> None:
        """Every life ends at once; then one slot starts and reads all there is. Returns when it has, or has refused."""
        for task in [*self._running]:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        for life in [life for lives in self._lives.values() for life in lives]:
            self.group.leave(life.member)
        self.restored_numbers.clear()
        self.start_slot()
        (last,) = self._running
        until_s = asyncio.get_running_loop().time() + _LAST_START_S
        while not last.done() and len(self.restored_numbers) < self.facts.partition_count:
            await asyncio.sleep(1)
            if asyncio.get_running_loop().time() > until_s:
                self.chance.problem("the last start came to no end")
                return

    def _start_life(self, slot: str) -> None:
        lives = self._lives.setdefault(slot, [])
        store = None
        if self.chance.has_disks:
            # As the life before has left it. Should that one live on as a zombie, it has a disk of its own.
            before = lives[-1].store if lives else None
            store = MemoryStore(None if before is None else before.values)
        life = Life(self, slot, f"{slot}.{len(lives)}", store)
        lives.append(life)
        task = asyncio.get_running_loop().create_task(self._live(life))
        self._running[task] = None
        task.add_done_callback(lambda done: self._running.pop(done, None))

    async def _live(self, life: Life) -> None:
        try:
            await life.run()
            return
        except FencedError as error:
            self.chance.counts["zombie refused"] += 1
            self.chance.note(f"{life.name}: leaves, {error}")
        except ClusterError as error:
            self.chance.note(f"{life.name}: leaves, {error}")
        except CrashedError:
            pass
        except Exception as error:  # noqa: BLE001 - a refusal, a broken invariant, or any other bug
            self.chance.problem(f"{life.name} stopped: {type(error).__name__}: {error}")
            return
        self.group.falls_silent(life.member)
        if self._is_newest(life):
            await asyncio.sleep(min(self.chance.delay_s(_RESTART_MEAN_S), _SLOWEST_RESTART_S))
            if self._is_newest(life):
                self._start_life(life.slot)

    def _is_newest(self, life: Life) -> bool:
        return life is self._lives[life.slot][-1] and life.slot not in self._retired

    def restored(self, task: PartitionTask) -> None:
        """See Room."""
        self.restored_numbers.add(task.partition_id)
        self.auditor.restored(task.partition_id, task.seq)

    def stands(self, task: PartitionTask) -> bool:
        """See Room."""
        log = self.logs[task.partition_id]
        last, row = (log.last_record(topic) for topic in (self.facts.decisions_topic, self.facts.table_topic))
        return ends_with_last_commit(task, last, row, OutputDecoder(self.lookup))

    def write(self, number: int, topic: str, producer: str, key: bytes, value: bytes | None) -> None:
        """See Brokers."""
        log = self.logs[number]
        log.write(topic, producer, key, value, self._stamp_ms(log, topic))

    def mark(self, number: int, topic: str, producer: str, commit: bool) -> None:
        """See Brokers. What it commits is visible there, whatever other partitions show."""
        try:
            found = self.logs[number].mark(topic, producer, commit)
        except LogError as error:
            self.chance.problem(f"a reader refuses the log: {error}")
            return
        if not found:
            return
        self.auditor.saw(found)
        for one in found:
            self.chance.note(f"decided {_line(one)}")
        for connection in self._connected:
            connection.take_later(found)

    # ---- events -----------------------------------------------------------------------------------------------------

    def say(self, event: Event) -> None:
        """See Room."""
        self.append(event)

    def append(self, event: Event) -> Appended:
        """It is in the log from now on."""
        topic = self.prefix + TOPIC_BY_EVENT_CLASS[type(event)]
        key = event.call_id.encode()
        log = self.logs[partition_for_key(key, self.facts.partition_count)]
        offset = log.append(topic, key, encode_event(event), self._stamp_ms(log, topic))
        self.chance.note(f"appended {topic}[{log.number}]@{offset} {event.call_id}")
        self._wake_owners(log)
        return Appended(topic, log.number, offset)

    async def keep_transactions_open(self, dice: random.Random) -> None:
        """A sender that begins each transaction before it aborts the last one, also after the other faults."""
        topics = [self.prefix + name for name in dice.sample(("results", "compensations"), dice.randint(1, 2))]
        for number in count():
            for log, topic in product(self.logs, topics):
                if not self.is_at_rest:
                    log.write(topic, f"sender-{number}", b"aborted", None, self._stamp_ms(log, topic))
                log.mark(topic, f"sender-{number - 1}", commit=False)
                self._wake_owners(log)
            if self.is_at_rest:
                return
            await asyncio.sleep(dice.uniform(0.1, 8.0))

    def _wake_owners(self, log: SeededLog) -> None:
        for lives in self._lives.values():
            for life in lives[-2:]:
                if log.number in life.tasks:
                    life.wake.set()

    def _stamp_ms(self, log: SeededLog, topic: str) -> int:
        return self.now_ms() + self._clocks_ms[log.broker_of[topic]]

    def move_a_leader(self) -> None:
        """Another broker, with another clock, leads one partition of one topic."""
        dice = self.chance.dice
        log = dice.choice(self.logs)
        topic = dice.choice(sorted(log.broker_of))
        log.broker_of[topic] = dice.randrange(3)
        self.chance.note(f"broker {log.broker_of[topic]} now leads {topic}[{log.number}]")

    # ---- reading ----------------------------------------------------------------------------------------------------

    def decisions(self, call_id: str | None = None) -> list[CommittedDecision]:
        """See MemoryCluster."""
        found = [one for log in self.logs for one in log.decisions]
        return [one for one in found if call_id in (None, one.decision.call_id)]

    def decisions_from(self, number: int, offset: int) -> list[CommittedDecision]:
        """See MemoryCluster."""
        return [found for found in self.logs[number].decisions if found.offset >= offset]

    def partition(self, number: int) -> PartitionHistory:
        """See MemoryCluster."""
        return self.logs[number]

    def as_checked(self) -> Log:
        """For the independent checker."""
        log = MemoryLog().as_checked()
        parts = [part.as_checked() for part in self.logs]
        for name in log.topics:
            if name != "schemas":
                log.topics[name] = [part[self.prefix + name] for part in parts]
        ids = dict(zip(INPUT_TOPICS, self.facts.input_topic_ids, strict=True))
        return Log(self.prefix, log.topics, ids | {"decisions": self.facts.decisions_topic_id})

    @asynccontextmanager
    async def connect(self) -> AsyncIterator["SeededConnection"]:
        """See MemoryCluster."""
        connection = SeededConnection(self)
        self._connected[connection] = None
        try:
            yield connection
        finally:
            del self._connected[connection]
            connection.close()


class SeededConnection(MemoryConnection):
    """What is sent takes its time, may come twice, or come and not be acknowledged; what is read comes late."""

    def __init__(self, cluster: SeededCluster) -> None:
        super().__init__(cluster)
        self._room = cluster
        self._shown_until_s = 0.0

    async def append(self, event: Event) -> Appended:
        """See Connection. What is on its way arrives though its sender be dead by then."""
        chance, loop = self._room.chance, asyncio.get_running_loop()
        landed: asyncio.Future[Appended] = loop.create_future()

        def land() -> None:
            if self._room.reachable:
                appended = self._room.append(event)
                if not landed.done():
                    landed.set_result(appended)
            elif not landed.done():
                landed.set_exception(ClusterError("the cluster is away"))

        loop.call_later(chance.delay_s(_NETWORK_S), land)
        if chance.strikes("delivered twice", 0.05, event.call_id):
            loop.call_later(chance.delay_s(0.2), lambda: self._room.reachable and self._room.append(event))
        appended = await landed
        if chance.strikes("acknowledgement lost", 0.03, event.call_id):
            raise ClusterError("no acknowledgement came")
        return appended

    def take_later(self, found: list[CommittedDecision]) -> None:
        """A transaction is committed; in the order of commits it is seen here."""
        loop = asyncio.get_running_loop()
        # Timers of one moment have no order.
        self._shown_until_s = max(self._shown_until_s + 1e-6, loop.time() + self._room.chance.delay_s(_NETWORK_S))
        loop.call_at(self._shown_until_s, self._take_all, found)

    def _take_all(self, found: list[CommittedDecision]) -> None:
        for one in found:
            self.take(one)

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """See Connection."""
        async for batch in super().read(start):
            if self._room.chance.strikes("reading fails", 0.005):
                raise ClusterError("the broker that led the partition is gone")
            yield batch


def _line(found: CommittedDecision) -> str:
    decision = found.decision
    return (
        f"{decision.call_id} seq {found.partition}:{decision.seq} {decision.event} {decision.outcome or ''} epoch "
        f"{decision.epoch}: {decision.verdict} {decision.reason}, live {decision.live_epoch} {decision.status}"
        f"{', unsettled' if decision.unsettled else ''}"
    )
