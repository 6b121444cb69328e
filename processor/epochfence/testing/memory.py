"""An in-memory cluster with a processor, for testing clients without a Kafka broker.

Clients append events (calls, timeouts, results, compensations) through a `MemoryConnection`, and the processor writes
one decision per event. The serialization, the partition task and the watchdog, which times out overdue calls, are
production code. Only Kafka is faked, so there are no lost records, crashes or aborted transactions.
"""

import asyncio
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from epochfence.audit.archive import default_extents
from epochfence.audit.verify import prove
from epochfence.audit.verify_findings import Proof
from epochfence.clients.connections.interface import Appended, Batch, ConnectionClosedError, OwnerLoop
from epochfence.clients.connections.log_reader import LogReader
from epochfence.clients.reading.call_watches import CallWatch, WatchRegistry
from epochfence.engine.snapshots import SNAPSHOT_INTERVAL
from epochfence.errors import ClusterError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, PartitionHistory, TooLargeError
from epochfence.log.memory import build_memory_metadata
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Event, ToolCall
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.records import CallRecord
from epochfence.system.abandoned_tasks import raise_if_abandoned
from epochfence.testing.endless_undos import EndlessUndos
from epochfence.testing.memory_partition import MemoryPartition
from epochfence.wire.codec import EventDecoder, NoLookup, SchemaLookup, encode_event
from epochfence.wire.routing import partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

_BEGIN_MS = 1_700_000_000_000
_LOOK_AFTER_S = 0.25


class MemoryCluster:
    """In-memory topics and a processor, bound to one event loop. Use it with `epochfence.testing.run`.

    `watchdog_grace_ms` and `parameters` configure the processor; `watchdog_grace_ms=None` disables the watchdog.
    `snapshot_interval` is the number of decisions between two snapshots of the open calls.

    Example:

        import asyncio
        from epochfence.clients import Committed, Planner
        from epochfence.testing import MemoryCluster, run

        async def reserve(tool_run):
            await asyncio.sleep(60)  # in virtual time

        async def scenario(cluster):
            async with cluster.connect() as connection, Planner(connection, "agent") as planner:
                return await planner.run(reserve, timeout_ms=1_000)

        cluster = MemoryCluster()
        assert not isinstance(run(scenario(cluster)), Committed)
        assert cluster.prove().holds
    """

    def __init__(
        self,
        partitions: int = 4,
        *,
        prefix: str = "test.",
        parameters: Parameters | None = None,
        watchdog_grace_ms: int | None = 30_000,
        snapshot_interval: int = SNAPSHOT_INTERVAL,
    ) -> None:
        self.prefix = prefix
        self.facts = build_memory_metadata(prefix, partitions)
        self.partitions = default_extents(self.facts)
        self.lookup: SchemaLookup = NoLookup()
        self.parameters = parameters = parameters or Parameters()
        self._partitions = [
            MemoryPartition(n, self.facts, parameters, watchdog_grace_ms, snapshot_interval) for n in range(partitions)
        ]
        # Used as an ordered set, so that connections are notified in a deterministic order.
        self._connections: dict[MemoryConnection, None] = {}
        self._reachable = True
        self._deciding = True
        self._endless_undos = EndlessUndos()
        self._watching: asyncio.TimerHandle | None = None

    # ---- Used by tests -----------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def connect(self) -> "AsyncIterator[MemoryConnection]":
        """Open a client connection for the duration of the block."""
        connection = MemoryConnection(self)
        self._connections[connection] = None
        self._look_soon()
        try:
            yield connection
        finally:
            self._connections.pop(connection, None)
            connection.close()
            if not self._connections:
                self._look_at(None)

    def stop_processor(self) -> None:
        """Simulate a processor outage: events are still accepted, but not decided."""
        self._deciding = False

    def start_processor(self) -> None:
        """Resume the processor and decide the backlog."""
        self._deciding = True
        for partition in self._partitions:
            self._decide(partition)

    def disconnect(self) -> None:
        """Simulate a broker outage: appending an event raises ClusterError until `reconnect`."""
        self._reachable = False

    def reconnect(self) -> None:
        """End the simulated broker outage."""
        self._reachable = True
        self._look_soon()

    def decisions(self, call_id: str | None = None, *, ledgers: bool = False) -> list[CommittedDecision]:
        """Return the decisions for one call or all calls, ordered by partition and `seq`.

        Set `ledgers` to include decisions about ledgers, the named lists that fences store in the log.
        """
        return [
            found
            for partition in self._partitions
            for found in partition.decisions
            if call_id in (None, found.decision.call_id) and (ledgers or not is_ledger_decision(found.decision))
        ]

    def records(self) -> list[CallRecord]:
        """Return the current record of every call that has not expired."""
        return [record for partition in self._partitions for record in partition.records]

    def prove(self) -> Proof:
        """Verify the log like `epochfence audit verify`. This does not check your backend."""
        return prove(self)

    def partition(self, number: int) -> PartitionHistory:
        """Return a partition's raw records, for the audit."""
        return self._partitions[number].log

    def decisions_from(self, number: int, offset: int) -> list[CommittedDecision]:
        """Return the decisions of partition `number`, starting at `offset`."""
        decisions = self._partitions[number].decisions
        return decisions[bisect_left(decisions, offset, key=lambda found: found.offset) :]

    # ---- Used by MemoryConnection ------------------------------------------------------------------------------------

    def committed_ends(self) -> dict[int, int]:
        """Return the end offset of each partition that has decisions."""
        return {each.number: each.decisions[-1].offset + 1 for each in self._partitions if each.decisions}

    def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Return the decisions of unfinished calls in the latest snapshots, and the offsets to resume reading at."""
        decisions = []
        next_offsets = {}
        for partition in self._partitions:
            work = partition.open_work(start.get(partition.number, 0), tool_prefix)
            if work is not None:
                decisions += work.decisions
                next_offsets[partition.number] = work.read_from
        return Batch(decisions, next_offsets, caught_up=False)

    def now_ms(self) -> int:
        """Return the simulated broker time, which follows the event loop's clock."""
        return _BEGIN_MS + int(asyncio.get_running_loop().time() * 1000)

    def append(self, event: Event) -> Appended:
        """Append an event and schedule its decision for the next loop iteration.

        Raises ClusterError while disconnected, and TooLargeError if a real broker would reject the event's size.
        """
        if not self._reachable:
            raise ClusterError("the cluster in memory is disconnected")
        topic = self.prefix + TOPIC_OF_EVENT[type(event)]
        size = len(event.call_id.encode()) + len(encode_event(event))
        if size > INPUT_MESSAGE_MAX_BYTES:
            raise TooLargeError(f"the event has {size:,} bytes, more than {topic} takes ({INPUT_MESSAGE_MAX_BYTES:,})")
        partition = self._partitions[partition_of(event.call_id.encode(), self.facts.partition_count)]
        offset = partition.append(topic, event, self.now_ms())
        if isinstance(event, Compensation):
            self._endless_undos.count(event)
        asyncio.get_running_loop().call_soon(self._decide, partition)
        return Appended(topic, partition.number, offset)

    def _decide(self, partition: MemoryPartition) -> None:
        if self._deciding:
            now_s = asyncio.get_running_loop().time()
            for found in partition.decide(self.now_ms(), now_s):
                for connection in self._connections:
                    connection.take(found)
            self._look_soon()

    # ---- the watchdog ---------------------------------------------------------------------------------------------
    # The timer is set only while a call can time out. A periodic timer would hide deadlocks from the virtual loop.

    def _look_soon(self) -> None:
        """Bring the next watchdog run forward, because a decision or a reconnect may have made a timeout due."""
        if self._connections:
            soon_s = asyncio.get_running_loop().time() + _LOOK_AFTER_S
            if self._watching is None or self._watching.when() > soon_s:
                self._look_at(soon_s)

    def _look_at(self, when_s: float | None) -> None:
        """Reschedule the watchdog for `when_s`, or cancel it for None."""
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None
        if when_s is not None and self._next_due_s() is not None:
            self._watching = asyncio.get_running_loop().call_at(when_s, self._ask_to_end_epochs)

    def _next_due_s(self) -> float | None:
        if not self._deciding or not self._reachable:
            return None
        return min((due_s for each in self._partitions if (due_s := each.next_due_s) is not None), default=None)

    def _ask_to_end_epochs(self) -> None:
        if self._deciding and self._reachable:
            now_s = asyncio.get_running_loop().time()
            for partition in self._partitions:
                for timeout in partition.watchdog_timeouts(now_s, self.now_ms()):
                    self.append(timeout)
        due_s = self._next_due_s()
        self._look_at(None if due_s is None else due_s + _LOOK_AFTER_S)


class MemoryConnection(LogReader):
    """A Connection to a MemoryCluster."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.home = OwnerLoop()
        self._cluster = cluster
        self._watches = WatchRegistry()
        self._decided = asyncio.Event()
        self._written: dict[tuple[str, int], int] = {}
        self._closed = False

    @property
    def prefix(self) -> str:
        """The prefix of all topic names."""
        return self._cluster.prefix

    @property
    def partition_count(self) -> int:
        """The number of partitions of each topic."""
        return self._cluster.facts.partition_count

    @property
    def decisions_topic_id(self) -> str:
        """The id of the topic `decisions`."""
        return self._cluster.facts.decisions_topic_id

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """(input topic, partition) -> offset of the last event that was written over this connection."""
        return self._written

    def now_ms(self) -> int:
        """Return the cluster's Unix time in milliseconds."""
        return self._cluster.now_ms()

    async def append(self, event: Event) -> Appended:
        """Append an event and return its position."""
        if self._closed:
            raise ConnectionClosedError()
        raise_if_abandoned()
        await asyncio.sleep(0)  # other tasks run meanwhile, as on a network
        place = self._cluster.append(event)
        self._written[place.topic, place.partition] = place.offset
        return place

    def watch(self, call_id: str) -> CallWatch:
        """Watch the decisions about a call that are committed from now on."""
        return self._watches.watch(call_id)

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Yield batches of decisions from the offsets in `start`, until the connection is closed."""
        positions = {number: start.get(number, 0) for number in range(self.partition_count)}
        while True:
            self._decided.clear()
            decisions = []
            moved = {}
            for number, position in positions.items():
                found = self._cluster.decisions_from(number, position)
                if found:
                    decisions += found
                    moved[number] = found[-1].offset + 1
            positions |= moved
            yield Batch(decisions, moved, caught_up=True)
            await self._decided.wait()
            if self._closed:
                raise ConnectionClosedError()

    async def committed_ends(self) -> Mapping[int, int]:
        """Return the end offset of each partition that has decisions."""
        return self._cluster.committed_ends()

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Return the decisions of unfinished calls in the latest snapshots, and the offsets to resume reading at."""
        return self._cluster.open_work(start, tool_prefix)

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """Return the decision with this `seq`, or raise LogError."""
        # `seq` counts from 1, so the decision's offset is at least seq - 1.
        for found in self._cluster.decisions_from(partition, seq - 1):
            if found.decision.seq == seq:
                return found
        raise LogError(f"{self._cluster.facts.decisions_topic}[{partition}] has no decision with seq {seq}")

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the same call's decisions before `found`, oldest first. Stop after one satisfies `enough`."""
        before: list[CommittedDecision] = []
        for other in self._cluster.decisions_from(found.partition, 0):
            if other.offset >= found.offset or (before and enough(before[-1])):
                break
            if _call_of(other) == _call_of(found):
                before.append(other)
        return before

    async def max_body_bytes(self) -> int:
        """Return the size limit for arguments and payloads."""
        return self._cluster.parameters.max_body_bytes

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Return the retained call records that satisfy the predicate `wanted`."""
        return list(filter(wanted, self._cluster.records()))

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Return the ToolCall at this offset, or raise LogError."""
        topic = self._cluster.facts.input_topics[INPUT_TOPICS.index("tool-calls")]
        for record in self._cluster.partition(partition).read(topic, offset, offset + 1):
            event = EventDecoder("tool-calls", self._cluster.lookup)(record.key, record.value)
            if isinstance(event, ToolCall):
                return event
        raise LogError(f"{topic}[{partition}]@{offset} is no ToolCall")

    def take(self, found: CommittedDecision) -> None:
        """Deliver a newly committed decision to its watches, and wake the readers."""
        key = found.decision.call_id.encode()
        if self._watches.is_watched(key):
            self._watches.deliver(key, found)
        self._decided.set()

    def close(self) -> None:
        """Fail all watches and readers with ConnectionClosedError."""
        self._closed = True
        self._watches.fail(ConnectionClosedError())
        self._decided.set()


def _call_of(found: CommittedDecision) -> tuple[str, int | None]:
    """Return the call id and incarnation. The incarnation distinguishes calls that reuse an id."""
    return found.decision.call_id, found.decision.incarnation
