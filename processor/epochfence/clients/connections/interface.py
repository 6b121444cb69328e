"""The interface between a client and the log.

A client appends events to the input topics. The processor writes one decision per event to the `decisions` topic, and
numbers the decisions of each partition with `seq`. The client can watch those of one call or stream all of them. A
call's incarnation is the offset of the ToolCall that opened it.

`KafkaConnection`, `FileConnection` and an in-memory class in `epochfence.testing` implement `Connection`, and users may
add their own. The optional history queries are in `log_reader.py`.
"""

import asyncio
import os
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from epochfence.clients.encryption.plain_writers import build_keyless_error
from epochfence.clients.reading.call_watches import CallWatch, WatchRegistry
from epochfence.conventions.encrypted import ERASED, describe_unreadable
from epochfence.errors import EpochfenceError, MisplacedError, MissingKeyError, TenantErasedError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TopicLayout
from epochfence.log.recent_records import RecentRecords, get_bodies
from epochfence.logger import THROTTLE_INTERVAL_S, Logger
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.routing import key_of, partition_for_key

log = Logger()


class OutageTracker:
    """Tracks a connection's failures. An outage lasts while any activity, such as "reading", is failing."""

    def __init__(self) -> None:
        self._reason_by_activity: dict[object, str] = {}
        self._started_at_s = 0.0
        self._reported_at_s = 0.0

    @property
    def reason(self) -> str | None:
        """Why the log is unavailable, or None. Thread-safe."""
        return next(iter(self._reason_by_activity.copy().values()), None)

    def record_failure(self, activity: object, reason: str) -> None:
        now_s = time.monotonic()
        if not self._reason_by_activity:
            self._started_at_s = self._reported_at_s = now_s
            log.warning("the log is unavailable", why=reason)
        elif now_s - self._reported_at_s >= THROTTLE_INTERVAL_S:
            self._reported_at_s = now_s
            log.error("the log is still unavailable", seconds=round(now_s - self._started_at_s), why=reason)
        self._reason_by_activity[activity] = reason

    def record_success(self, activity: object) -> None:
        if self._reason_by_activity.pop(activity, None) is not None and not self._reason_by_activity:
            log.warning("the log is available again", seconds=round(time.monotonic() - self._started_at_s))

    def discard(self, activity: object) -> None:
        """Stop tracking an activity that is no longer running, without logging a recovery."""
        self._reason_by_activity.pop(activity, None)


def get_outage_tracker(connection: object) -> OutageTracker:
    outage = getattr(connection, "outage", None)  # a user-defined connection may have none
    return outage if isinstance(outage, OutageTracker) else OutageTracker()


_ASSUMED_MAX_BODY_BYTES = 200_000


class Batch(NamedTuple):
    """A batch of committed decisions, ordered by `seq` within each partition.

    `next_offsets` has the offset at which to resume each partition in the batch. `caught_up` becomes True, and stays
    so, once every decision committed before the read started has been returned.
    """

    decisions: list[CommittedDecision]
    next_offsets: Mapping[int, int]
    caught_up: bool

    @property
    def read_to(self) -> Mapping[int, int]:
        """For each partition in the batch, the offset below which all valid decisions have been returned."""
        return self.next_offsets


class BatchWithVoidTail(Batch):
    """A batch whose scan ended in *void* decisions, which got no checkpoint and are left out of `decisions`.

    If offsets 10 and 11 are void, a resumed read must start at 10 (`next_offsets`), but `read_to` is 12.
    """

    scanned_to: Mapping[int, int]  # not a field of the tuple: assign it after construction

    @property
    def read_to(self) -> Mapping[int, int]:
        return {**self.next_offsets, **self.scanned_to}


class LogReader:
    """Optional queries on a log's history, each with a default for logs that do not support it.

    The built-in connections subclass this. A user-defined one need not: `as_log_reader` supplies the defaults.

    Queries raise ClusterError if the cluster does not respond, and LogError if records are missing or unreadable.
    """

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the call's decisions before `found`, oldest first. Stop after the first that satisfies `enough`."""
        return []

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Prefetch the call's decisions among roughly `back` records before `found`, oldest first. May omit any."""
        return []

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to near the end of the log. Continue with `read` from the batch's `next_offsets`.

        The batch has only the decisions about calls that are open or need an operator. The default skips nothing.
        """
        return Batch([], {}, caught_up=False)

    async def open_work(self, start: Mapping[int, int], tool_prefix: str) -> Batch:
        """Like `skip_finished`, for a reader that needs only the tools whose names start with `tool_prefix`."""
        return await self.skip_finished(start)

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch the offsets that a reader must reach to have seen every decision committed so far.

        With the empty default, a reader waits only for its initial catch-up.
        """
        return {}

    async def is_last_decision(self, call_id: str, partition: int, seq: int) -> bool:
        """Whether no decision about the id has been committed after `seq`, or is awaited on this connection.

        It writes nothing and searches nothing, so False may also mean "unknown".
        """
        return False

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch start offsets for `read` that cover all decisions since `timestamp_ms`. Defaults to the beginning."""
        return {}

    async def archived_to(self) -> Mapping[int, int]:
        """Fetch the offsets below which decisions are archived, or an empty mapping if there is no archive.

        Archived decisions have no pending tool run or undo.
        """
        return {}

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Fetch the latest state of the calls that match `wanted`. It may lag the decisions by a second."""
        raise UsageError("this connection cannot list calls")

    async def max_body_bytes(self) -> int:
        """Fetch the processor's size limit for arguments and payloads."""
        return _ASSUMED_MAX_BODY_BYTES

    async def retention_ms(self) -> int | None:
        """Fetch how long the processor retains closed calls, or None if that is not known yet."""
        return None

    async def rules_version(self) -> int:
        """Fetch the version of the rules under which the log was last decided. The processor may be newer by now."""
        return RULES_VERSION


_QUERY_METHODS = [name for name in vars(LogReader) if not name.startswith("_")]


def as_log_reader(connection: object) -> LogReader:
    """Adapt a connection to `LogReader`, using the defaults for the methods that it does not implement."""
    if isinstance(connection, LogReader):
        return connection
    reader = LogReader()
    for name in _QUERY_METHODS:
        if hasattr(connection, name):
            setattr(reader, name, getattr(connection, name))
    return reader


if TYPE_CHECKING:
    from epochfence.log.topics import Role

Value = TypeVar("Value")


class ConnectionClosedError(EpochfenceError):
    """The connection was closed while in use. Unlike a ClusterError, this is not retriable."""

    def __init__(self) -> None:
        super().__init__("the connection is closed")
        self.add_note("Use a client, and await its tasks, inside the `with` block that opened its connection")


class Acknowledged(NamedTuple):
    """Like `Appended`, for `epochfence send`. `request_id` is the id that the caller gave the event."""

    request_id: int
    topic: str
    partition: int
    offset: int


class Appended(NamedTuple):
    """The position of an event in the log. If a ToolCall opens a call, its offset is the call's incarnation."""

    topic: str
    partition: int
    offset: int


class Watch(AbstractContextManager["Watch"], Protocol):
    """A subscription to the committed decisions of one call. Use it as a context manager."""

    async def next(self) -> CommittedDecision:
        """Wait for the next decision about the call. Raises ClusterError or LogError if no more can come."""


class GroupReader(Protocol):
    """Reads decisions from the partitions that a consumer group has assigned to this process."""

    async def next(self) -> Batch:
        """Poll for up to 100 ms. Raises ClusterError or LogError."""

    async def seek_to_stored_offsets(self) -> None:
        """Reload the stored offsets and resume from them."""

    async def close(self) -> None:
        """Leave the group."""


class OwnerLoop:
    """The process and the event loop in which a connection was opened. The default is the running loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop or asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_current_process(self) -> bool:
        """False in a forked child, where waiting for the connection's threads would hang."""
        return os.getpid() == self._pid

    def require_same_process(self) -> None:
        if not self.is_current_process:
            raise MisplacedError(
                f"this connection belongs to process {self._pid}, and a forked process cannot use it: open a "
                "connection in each process, after the fork"
            )

    def require_same_loop(self) -> None:
        if asyncio.get_running_loop() is not self.loop:
            raise MisplacedError("a gateway or compensator must run in the event loop that opened its connection")

    async def run(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Run a coroutine on this loop, from any in the process. Raises ConnectionClosedError if it has stopped."""
        if asyncio.get_running_loop() is self.loop:
            return await coroutine
        if not self.loop.is_running():
            coroutine.close()
            raise ConnectionClosedError
        task = asyncio.current_task()
        try:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.loop))
        except asyncio.CancelledError:
            if task is None or task.cancelling():
                raise
            # This task was not cancelled, so the cancellation came from the owner loop shutting down.
            raise ConnectionClosedError from None


def get_owner_loop(connection: object) -> OwnerLoop | None:
    """Return the connection's owner loop. A user-defined connection may have none."""
    owner_loop = getattr(connection, "home", None)  # avoids a 50 µs Protocol `isinstance`
    return owner_loop if isinstance(owner_loop, OwnerLoop) else None


class Connection(Protocol):
    """A client's connection to the set of topics that share a name prefix.

    It is bound to one event loop, although a planner that uses it may be called from other loops.
    """

    @property
    def prefix(self) -> str:
        """The prefix of all topic names."""

    @property
    def partition_count(self) -> int:
        """The number of partitions of `decisions` and of each input topic."""

    @property
    def decisions_topic_id(self) -> str:
        """The id of the `decisions` topic. Recreating the topic changes it and invalidates saved offsets."""

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """(input topic, partition) -> offset of the last acknowledged event that was written over this connection."""

    def now_ms(self) -> int:
        """Return the Unix time in ms. Use it only for event timestamps."""

    async def append(self, event: Event) -> Appended:
        """Write an event, and wait until all required replicas have acknowledged it.

        Raises UsageError if the event is invalid, and ClusterError if no acknowledgement arrives, in which case the
        event may still have been written. Every method raises ConnectionClosedError once the connection is closed.
        """

    def watch(self, call_id: str) -> Watch:
        """Subscribe to a call's future decisions. Call this before `append`, so that none is missed."""

    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream committed decisions indefinitely from the offsets in `start`.

        Partitions missing from `start` are read from the beginning. A batch may be empty, and the next is fetched only
        after it is consumed. Raises ClusterError if the cluster rejects the read, and LogError if records are missing
        or unreadable.
        """

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """Fetch one decision by `seq`, without scanning earlier ones.

        Raises ClusterError if the cluster does not respond, and LogError if there is no such decision.
        """

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Fetch the ToolCall at `offset`. Pass a call's incarnation to get the event that opened it.

        Raises ClusterError if the cluster does not respond, and LogError if there is no such ToolCall.
        """


def find_partition(connection: Connection, call_id: str) -> int:
    return partition_for_key(call_id.encode(), connection.partition_count)


def get_stored_log(connection: Connection) -> Connection:
    """Return the connection beneath any encryption."""
    return getattr(connection, "stored_log", connection)


def require_keyring_if_encrypted(connection: Connection, *, is_encrypted: bool = False) -> None:
    """Raise UsageError if the connection has no keyring, and it or the caller has seen that the log needs one."""
    if (is_encrypted or getattr(connection, "lacks_keyring", False)) and get_stored_log(connection) is connection:
        raise build_keyless_error()


def require_decrypted(connection: Connection, body: bytes | None) -> None:
    """Raise TenantErasedError, MissingKeyError or UsageError, rather than give ciphertext to the application."""
    unreadable = describe_unreadable(body)
    if unreadable == ERASED:
        raise TenantErasedError("the call's tenant is erased, and so are its values")
    if unreadable is not None:
        require_keyring_if_encrypted(connection, is_encrypted=True)
        raise MissingKeyError("the keyring lacks this call's key. Check the setting `keyring`, or restore it")


async def check_acls(connection: Connection, role: "Role") -> None:
    """Report missing ACLs at client startup, because some are not exercised until a call fails."""
    check = getattr(connection, "check_rights", None)  # avoids a 50 µs Protocol `isinstance`
    if check is not None:
        await check(role)


async def require_write_access(connection: Connection, event_type: type[Event]) -> None:
    """Raise AccessError unless this event type may be written. Call it before the work that produces the event."""
    require = getattr(connection, "require_right_to_write", None)  # avoids a 50 µs Protocol `isinstance`
    if require is not None:
        await require(event_type)


class LogConnection(LogReader, ABC):
    """Base class of KafkaConnection and FileConnection.

    Queries check an in-memory cache of recent records first. On a miss they call one of the subclass's `_fetch_*`
    methods and cache the result.
    """

    home: OwnerLoop
    error_messages = True
    """Whether the log stores the messages of tool and undo errors, or only their exception classes."""
    digest_keys: tuple[str, ...] = ()
    """The setting of that name."""
    log_options = ""
    """The CLI options that select this log, for commands suggested to the user."""
    is_kafka = False
    lacks_keyring = False
    """Whether the log was seen to be encrypted, but the settings name no keyring. Plain values are then refused."""
    default_log_path: Path | None = None
    """The file in the user's data directory, if it was chosen because nothing names a log."""
    _topic_metadata: TopicLayout
    _recent: RecentRecords
    _max_body_bytes: int
    _rules_version: int
    """The client's own settings, used until a checkpoint in the log provides the processor's."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.outage = OutageTracker()
        self._watches = WatchRegistry()
        self._written: dict[tuple[str, int], int] = {}

    @property
    def partition_count(self) -> int:
        """The number of partitions of `decisions` and of each input topic."""
        return self._topic_metadata.partition_count

    @property
    def decisions_topic_id(self) -> str:
        """The id of the topic `decisions`. It changes if the topic is created again."""
        return self._topic_metadata.decisions_topic_id

    @property
    def written(self) -> Mapping[tuple[str, int], int]:
        """(input topic, partition) -> offset of the last acknowledged event that was written over this connection."""
        return self._written

    def now_ms(self) -> int:
        """Return the Unix time in ms."""
        return wall_clock_ms()

    def watch(self, call_id: str) -> CallWatch:
        """Watch the decisions about a call that are committed from now on."""
        return self._watches.watch(call_id)

    def require_progress(self) -> None:
        """Raise ClusterError if recent appends show that the processor has stalled. Does no I/O."""

    @abstractmethod
    def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream committed decisions indefinitely from the offsets in `start`."""

    def read_about(self, start: Mapping[int, int], tool_prefix: str) -> AsyncIterator[Batch]:
        """Like `read`, but may omit decisions about tools whose names do not start with `tool_prefix`.

        A batch always includes each partition's last decision, whose checkpoint shows which events were processed.
        """
        return self.read(start)

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """Fetch one decision by `seq`. Raises LogError if there is none."""
        cache_key = "decision", partition, seq
        committed: CommittedDecision | None = self._recent.get_cached(cache_key)
        if committed is None:  # not fetched before, but it may be among the records recently read from the log
            committed = await self._search_cache(partition, lambda: self._recent.get_decision(partition, seq))
        if committed is None:
            committed = await self._fetch_decision(partition, seq)
            self._recent.cache_result(cache_key, committed, *get_bodies(committed))
        return committed

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """Fetch the ToolCall at `offset`. Raises LogError if there is none."""
        cache_key = "call", partition, offset
        call: ToolCall | None = self._recent.get_cached(cache_key)
        if call is None:
            call = await self._fetch_tool_call(partition, offset)
            self._recent.cache_result(cache_key, call, call.arguments)
        return call

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """Return the call's decisions before `found`, oldest first. Stop after the first that satisfies `enough`."""
        earlier = await self._search_cache(found.partition, lambda: self._recent.get_earlier_decisions(found, enough))
        if earlier is None:
            earlier = await self._fetch_decisions_before(found, enough)
            self._recent.cache_earlier_decisions(found, list(earlier))
        return earlier

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """Prefetch the call's decisions among roughly `back` records before `found`, unless they are cached."""
        if self._recent.covers(found.partition, found.offset):
            return []  # `decision` will be served from the cache
        return await self._fetch_decisions_near(found, back)

    async def is_last_decision(self, call_id: str, partition: int, seq: int) -> bool:
        """Whether no decision about the id has been committed after `seq`, or is awaited. False also if unknown."""
        key = key_of(call_id)
        newest = self._recent.get_newest(partition, key)
        if newest is None or newest.decision.seq != seq or self._watches.is_watched(key):
            return False
        if not await self._cache_until_end(partition, start=newest.offset):
            return False
        still_newest = self._recent.get_newest(partition, key)
        return still_newest is not None and still_newest.offset == newest.offset

    async def max_body_bytes(self) -> int:
        """Fetch the processor's size limit for arguments and payloads, or the local setting if the log is empty."""
        checkpoint = await self._fetch_checkpoint()
        return self._max_body_bytes if checkpoint is None else checkpoint.max_body_bytes

    async def retention_ms(self) -> int | None:
        """Fetch how long the processor retains closed calls, or None if there are no decisions yet."""
        checkpoint = await self._fetch_checkpoint()
        return None if checkpoint is None else checkpoint.retention_ms

    async def rules_version(self) -> int:
        """Fetch the rules version of one partition's last decision, or the local setting if the log is empty."""
        checkpoint = await self._fetch_checkpoint()
        return self._rules_version if checkpoint is None else checkpoint.rules_version

    async def _search_cache(self, partition: int, search: Callable[[], Value | None]) -> Value | None:
        """Run `search` against the cache. On a miss, a subclass may load more of `partition` and retry."""
        return search()

    @abstractmethod
    async def shows_encryption(self) -> bool:
        """Whether the log has signs of a keyring. It writes nothing, so on Kafka it sees only recent ones."""

    @abstractmethod
    async def _cache_until_end(self, partition: int, start: int) -> bool:
        """Return True once the cache has received every decision from offset `start` on that is committed by now."""

    @abstractmethod
    async def _fetch_decision(self, partition: int, seq: int) -> CommittedDecision: ...

    @abstractmethod
    async def _fetch_tool_call(self, partition: int, offset: int) -> ToolCall: ...

    @abstractmethod
    async def _fetch_decisions_before(
        self, anchor: CommittedDecision, should_stop: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]: ...

    @abstractmethod
    async def _fetch_decisions_near(self, anchor: CommittedDecision, lookback: int) -> list[CommittedDecision]: ...

    @abstractmethod
    async def _fetch_checkpoint(self) -> Checkpoint | None:
        """Read a checkpoint with the processor's current settings, or None if there are no decisions yet."""
