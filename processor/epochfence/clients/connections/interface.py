"""The interface between a client and the log: append an event, watch the decisions of a call, and read all decisions.

`KafkaConnection` and `FileConnection` implement it. `epochfence.testing` has one in memory. Clients work the same on
all of them, and a test checks this.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar, runtime_checkable

from epochfence.clients.reading.call_watches import CallWatch, Watches
from epochfence.errors import EpochfenceError, MisplacedError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TopicFacts
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.records import CallRecord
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


class Batch(NamedTuple):
    """Some committed decisions. Those of one partition are in the order of `seq`.

    `next_offsets`: for each partition in the batch, the offset after its last record. `caught_up`: all decisions that
    were committed at the begin of the reading have been returned, with this batch. It stays True from then on.
    """

    decisions: list[CommittedDecision]
    next_offsets: Mapping[int, int]
    caught_up: bool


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
        """False in a forked process. The connection's threads do not exist there, so waiting for them would never
        end."""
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
    """A client's connection to the topics with one prefix. It belongs to one event loop. A planner may be used in
    others."""

    @property
    def prefix(self) -> str:
        """The first part of the name of every topic."""

    @property
    def partition_count(self) -> int:
        """The number of partitions of `decisions` and of each input topic."""

    @property
    def decisions_topic_id(self) -> str:
        """The id of the topic `decisions`. It changes if the topic is created again, and older positions are then
        invalid."""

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
        """Watch a call. The watch sees all decisions that are committed after this returns, so append the event after
        it."""

    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Read all committed decisions from these offsets on, without end. The default for a partition is its
        beginning.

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


@runtime_checkable
class KnowsRights(Protocol):
    """A connection that knows which events the cluster lets it write."""

    async def require_right_to_write(self, kind: type[Event]) -> None:
        """Raise AccessError if this connection may not write such events. The answer is remembered, so this is
        quick."""

    async def check_rights(self, role: "Role") -> None:
        """Log the rights on topics that the role lacks. Raises AccessError if an agent may not write its events."""


async def check_rights(connection: Connection, role: "Role") -> None:
    """Name missing rights at the start of a client. Some of them are first needed when a call goes wrong."""
    check = getattr(connection, "check_rights", None)  # see `home_of`
    if check is not None:
        await check(role)


async def require_right_to_write(connection: Connection, kind: type[Event]) -> None:
    """Raise AccessError if the connection may not write such events. Call this before work whose answer is such an
    event."""
    require = getattr(connection, "require_right_to_write", None)  # see `home_of`
    if require is not None:
        await require(kind)


@runtime_checkable
class LooksBack(Protocol):
    """A connection that can read earlier decisions of a call. All connections of this project can."""

    async def max_body_bytes(self) -> int:
        """The largest size of arguments and payloads that the processor accepts. It comes from the log, or from the
        settings if the log has no decision yet. If an answer is larger, its outcome becomes unknown.

        Raises ClusterError if the cluster does not answer.
        """

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """The earlier decisions about the same call: from the one that opened it, up to the first that is `enough`.

        Raises ClusterError if the cluster does not answer, and LogError if decisions are missing or cannot be read.
        """


@runtime_checkable
class SkipsFinishedCalls(Protocol):
    """A connection that can tell which calls are finished without reading their decisions."""

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """A first batch of `read` that ends near the end of the log. It has only the decisions about calls that are
        open or need a person."""


@runtime_checkable
class KnowsRetention(Protocol):
    """A connection that can read the processor's settings without an event."""

    async def retention_ms(self) -> int | None:
        """The value in a newest checkpoint, or None if nothing is decided yet."""


@runtime_checkable
class KnowsArchive(Protocol):
    """A connection to a log that has every open dispatch after its archived decisions."""

    async def archived_to(self) -> Mapping[int, int]:
        """For each partition the first offset of `decisions`. It is empty if the log has no archive."""


@runtime_checkable
class ReadsNearby(Protocol):
    """A connection for which one read of many decisions is cheaper than a lookup of each."""

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """The decisions with the same call_id among about `back` decisions before this one, oldest first.

        Old ones are left out above NEARBY_BYTES. The list may be empty if the decisions are in memory. Raises the
        errors of `decision`.
        """


@runtime_checkable
class ListsCalls(Protocol):
    """A connection that can list calls. All connections of this project can."""

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """The calls of the epoch table that are `wanted`. The table may be a second older than the decisions.

        Raises ClusterError if the cluster does not answer, and LogError if a record cannot be read.
        """


class LogConnection:
    """The common part of KafkaConnection and FileConnection. See Connection."""

    home: Home
    error_messages = True
    """The setting of this name."""
    log_options = ""
    """The options by which a command finds this log, for a message to a person."""
    _facts: TopicFacts

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self._watches = Watches()
        self._written: dict[tuple[str, int], int] = {}

    @property
    def partition_count(self) -> int:
        """See Connection."""
        return self._facts.partition_count

    @property
    def decisions_topic_id(self) -> str:
        """See Connection."""
        return self._facts.decisions_topic_id

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """See Connection."""
        return self._written

    def now_ms(self) -> int:
        """See Connection."""
        return wall_clock_ms()

    def watch(self, call_id: str) -> CallWatch:
        """See Connection."""
        return self._watches.watch(call_id)
