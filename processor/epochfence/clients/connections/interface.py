"""The interface between a client and the log: append an event, watch the decisions of a call, and read all decisions.

`KafkaConnection` and `FileConnection` implement it. `epochfence.testing` has one in memory. Clients work the same on
all of them, and a test checks this. The searches that a connection may offer besides are in `log_reader.py`.
"""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from epochfence.clients.connections.log_reader import Batch as Batch
from epochfence.clients.connections.log_reader import LogReader
from epochfence.clients.connections.outage import Outage
from epochfence.clients.reading.call_watches import CallWatch, Watches
from epochfence.errors import EpochfenceError, MisplacedError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TopicFacts
from epochfence.log.recent_records import RecentRecords, bodies_of
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.system.clock import wall_clock_ms

if TYPE_CHECKING:
    from epochfence.log.topics import Role

Value = TypeVar("Value")


class ConnectionClosedError(EpochfenceError):
    """The connection was closed while it was in use. Trying again does not help, so this is not a ClusterError."""

    def __init__(self) -> None:
        super().__init__("the connection is closed")


class Acknowledged(NamedTuple):
    """An event that is in the log. `number` is the one that was given to a sender's `send`.

    If a ToolCall opens a call, its offset is the call's incarnation.
    """

    number: int
    topic: str
    partition: int
    offset: int


class Appended(NamedTuple):
    """The place of an event in the log. If a ToolCall opens a call, its offset is the call's incarnation."""

    topic: str
    partition: int
    offset: int


class Watch(AbstractContextManager["Watch"], Protocol):
    """The committed decisions of one call since the watch began. Use it as a context manager."""

    async def next(self) -> CommittedDecision:
        """Wait for the next decision about the call.

        Raises ClusterError or LogError if no more decisions can come.
        """


class Home:
    """The process and the event loop in which a connection was opened. The default is the running loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop or asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_this_process(self) -> bool:
        """False in a forked process.

        The connection's threads do not exist there, so waiting for them would never end.
        """
        return os.getpid() == self._pid

    def require_this_process(self) -> None:
        """Raise MisplacedError in a forked child."""
        if not self.is_this_process:
            raise MisplacedError(
                f"this connection belongs to process {self._pid}, and a forked process cannot use it: open a "
                "connection in each process, after the fork"
            )

    def require_this_loop(self) -> None:
        """Raise MisplacedError in another event loop."""
        if asyncio.get_running_loop() is not self.loop:
            raise MisplacedError("a gateway or compensator must run in the event loop that opened its connection")

    async def do(self, work: Coroutine[Any, Any, Value]) -> Value:
        """Await `work` in the connection's event loop. The caller may be in any event loop of the process.

        Raises ConnectionClosedError if the connection's loop has stopped.
        """
        if asyncio.get_running_loop() is self.loop:
            return await work
        if not self.loop.is_running():
            work.close()
            raise ConnectionClosedError
        task = asyncio.current_task()
        try:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))
        except asyncio.CancelledError:
            if task is None or task.cancelling():
                raise
            raise ConnectionClosedError from None  # its loop has ended


def home_of(connection: object) -> Home | None:
    """The home of a connection, or None for a connection of the user's own class without one."""
    home = getattr(connection, "home", None)  # `isinstance` with a Protocol takes 50 µs
    return home if isinstance(home, Home) else None


class Connection(Protocol):
    """A client's connection to the topics with one prefix.

    It belongs to one event loop. A planner may be used in others.
    """

    @property
    def prefix(self) -> str:
        """The first part of the name of every topic."""

    @property
    def partition_count(self) -> int:
        """The number of partitions of `decisions` and of each input topic."""

    @property
    def decisions_topic_id(self) -> str:
        """The id of the topic `decisions`.

        It changes if the topic is created again, and older positions are then invalid.
        """

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """(input topic, partition) -> offset of the last acknowledged event that was written over this connection."""

    def now_ms(self) -> int:
        """The wall clock, in ms since 1970. Use it only for the times in events."""

    async def append(self, event: Event) -> Appended:
        """Write an event. Returns when all required replicas have acknowledged it.

        Raises UsageError if the event cannot be written. Raises ClusterError if the cluster does not acknowledge it:
        then it may be in the log or not. Every method raises ConnectionClosedError if the connection is closed.
        """

    def watch(self, call_id: str) -> Watch:
        """Watch a call.

        The watch sees all decisions that are committed after this returns, so append the event after it.
        """

    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Read all committed decisions from these offsets on, without end.

        The default for a partition is its beginning.

        New decisions are fetched only when the last ones were taken. A batch may be empty. Raises ClusterError if the
        cluster refuses, and LogError if records are missing or cannot be read.
        """

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """The decision with this `seq`. Earlier decisions are not read.

        Raises ClusterError if the cluster does not answer, and LogError if there is no such decision.
        """

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """The ToolCall at this offset. It has opened the call with this incarnation.

        Raises ClusterError if the cluster does not answer, and LogError if there is no such ToolCall.
        """


async def check_rights(connection: Connection, role: "Role") -> None:
    """Name missing ACLs at the start of a client. Some of them are first needed when a call goes wrong."""
    check = getattr(connection, "check_rights", None)  # `isinstance` with a Protocol takes 50 µs
    if check is not None:
        await check(role)


async def require_right_to_write(connection: Connection, kind: type[Event]) -> None:
    """Raise AccessError if the connection may not write such events.

    Call this before work whose answer is such an event.
    """
    require = getattr(connection, "require_right_to_write", None)  # `isinstance` with a Protocol takes 50 µs
    if require is not None:
        await require(kind)


class LogConnection(LogReader, ABC):
    """The common part of KafkaConnection and FileConnection.

    Each search looks among the recent records in memory first. Only then it asks the log, with a `_find` method of the
    subclass, and keeps the result.
    """

    home: Home
    error_messages = True
    """The setting of this name."""
    log_options = ""
    """The options by which a command finds this log, for a message to a user."""
    _facts: TopicFacts
    _recent: RecentRecords
    _max_body_bytes: int
    """The setting of this name. It counts until the log has a checkpoint, which has the processor's own."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.outage = Outage()
        self._watches = Watches()
        self._written: dict[tuple[str, int], int] = {}

    @property
    def partition_count(self) -> int:
        """The number of partitions of `decisions` and of each input topic."""
        return self._facts.partition_count

    @property
    def decisions_topic_id(self) -> str:
        """The id of the topic `decisions`. It changes if the topic is created again."""
        return self._facts.decisions_topic_id

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """(input topic, partition) -> offset of the last acknowledged event that was written over this connection."""
        return self._written

    def now_ms(self) -> int:
        """The wall clock, in ms since 1970."""
        return wall_clock_ms()

    def watch(self, call_id: str) -> CallWatch:
        """Watch the decisions about a call that are committed from now on."""
        return self._watches.watch(call_id)

    def require_progress(self) -> None:
        """Raise ClusterError if the newest events show that the processor does not decide. This does no I/O."""

    @abstractmethod
    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Read all committed decisions from these offsets on, without end."""

    def read_about(self, start: Mapping[int, int], tool_prefix: str) -> AsyncIterator[Batch]:
        """As `read`, but it may leave out decisions that are not about a tool with this prefix.

        The last decision of each partition in a batch stays, because its checkpoint says which events are decided.
        """
        return self.read(start)

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """The decision with this `seq`. Raises LogError if there is none."""
        cache_key = "decision", partition, seq
        committed: CommittedDecision | None = self._recent.kept(cache_key)
        if committed is None:
            committed = await self._recall(partition, lambda: self._recent.decision(partition, seq))
        if committed is None:
            committed = await self._find_decision(partition, seq)
            self._recent.keep(cache_key, committed, *bodies_of(committed))
        return committed

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """The ToolCall at this offset. Raises LogError if there is none."""
        cache_key = "call", partition, offset
        call: ToolCall | None = self._recent.kept(cache_key)
        if call is None:
            call = await self._find_tool_call(partition, offset)
            self._recent.keep(cache_key, call, call.arguments)
        return call

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """The decisions about the same call before `found`: from the opening, up to the first that is `enough`."""
        before = await self._recall(found.partition, lambda: self._recent.before(found, enough))
        if before is None:
            before = await self._find_decisions_before(found, enough)
            self._recent.keep_first_decisions(found, list(before))
        return before

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """The decisions with the same call_id among about `back` decisions before `found`, unless memory has them."""
        if self._recent.has(found.partition, found.offset):
            return []  # `decision` finds the entries in memory, up to the first one that is older
        return await self._find_decisions_near(found, back)

    async def max_body_bytes(self) -> int:
        """The processor's limit for arguments and payloads. It is this program's setting if nothing is decided yet."""
        checkpoint = await self._find_checkpoint()
        return self._max_body_bytes if checkpoint is None else checkpoint.max_body_bytes

    async def retention_ms(self) -> int | None:
        """The time for which the processor remembers a closed call, or None if nothing is decided yet."""
        checkpoint = await self._find_checkpoint()
        return None if checkpoint is None else checkpoint.retention_ms

    async def _recall(self, partition: int, search_memory: Callable[[], Value | None]) -> Value | None:
        """Search the recent records of a partition. A subclass may fetch more of them if they lack the answer."""
        return search_memory()

    @abstractmethod
    async def _find_decision(self, partition: int, seq: int) -> CommittedDecision:
        """Read the decision with this `seq` from the log. Raises LogError if there is none."""

    @abstractmethod
    async def _find_tool_call(self, partition: int, offset: int) -> ToolCall:
        """Read the ToolCall at this offset from the log. Raises LogError if there is none."""

    @abstractmethod
    async def _find_decisions_before(
        self, later: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Read from the log the decisions about the call of `later`, from its first up to one that is `enough`."""

    @abstractmethod
    async def _find_decisions_near(self, later: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Read from the log the decisions with the call_id of `later`, among about `back` decisions before it."""

    @abstractmethod
    async def _find_checkpoint(self) -> Checkpoint | None:
        """A checkpoint with the processor's present settings, or None if nothing is decided yet."""


# ---- programs written for earlier releases may use these ------------------------------------------------------------

KnowsArchive = KnowsRetention = ListsCalls = LooksBack = ReadsNearby = SkipsFinishedCalls = LogReader
