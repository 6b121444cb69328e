"""A client's connection to a log stored in a SQLite file.

A separate process, the processor, writes the file and is started on demand. The client sends it events over a Unix
socket. The processor acknowledges or rejects each one by request id, and pushes every committed decision. Older records
are read directly from the file.
"""

import asyncio
import json
import os
import socket
import time
import weakref
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from epochfence.clients.cluster_retries import pauses_s
from epochfence.clients.connections import file_reading
from epochfence.clients.connections.file_reading import SentEvent
from epochfence.clients.connections.file_searches import Searches
from epochfence.clients.connections.interface import Appended, Batch, ConnectionClosedError, Home, LogConnection
from epochfence.errors import ClusterError, EpochfenceError, LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision, decision_of
from epochfence.log.file import messages
from epochfence.log.file.database import LogFile, Row, errors_named
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.file.messages import DecisionRecord, EventToAppend, Messages, Refused, Taken
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.starting import connect_to_processor
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, CommittedRecord, TooLargeError
from epochfence.log.recent_records import RecentRecords
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.abandoned_tasks import stop_if_abandoned
from epochfence.system.threads import in_thread
from epochfence.system.time_slices import map_items
from epochfence.wire.codec import EventDecoder, OutputDecoder, encode_event
from epochfence.wire.routing import key_of, partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

Returned = TypeVar("Returned")

_CLOSE_S = 10.0
"""Time to wait for acknowledgements when the connection closes."""
_ANSWER_S = 10.0
_REFUSAL_HOLDS_S = 10.0
"""A write failure expires, because an unready service gets no traffic whose success could clear it."""
_TRIES = 5
_AT_ONCE = 128
"""Flush after this many events, so that the processor can start on them before the loop iteration ends.

Smaller batches cost more CPU and fsyncs. They raise peak throughput for a bare planner, but not for fenced calls.
"""
_LIVE_MOST = 5_000
_LIVE_MOST_BYTES = 8 << 20
"""A reader whose backlog exceeds either limit falls back to reading the file."""

_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def _hang_up_in_child() -> None:
    """Close sockets in a forked child, where they would keep the processor alive after the parent exits."""
    for connection in list(_sockets):
        connection.close()


os.register_at_fork(after_in_child=_hang_up_in_child)


class _Unacknowledged(NamedTuple):
    sent: SentEvent
    place: "asyncio.Future[Appended]"


class _ProcessorSocket(asyncio.Protocol):
    """Splits the byte stream from the processor into messages."""

    def __init__(self, receive: Callable[[messages.Message], None]) -> None:
        self._receive = receive
        self._messages = Messages()
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        for message in self._messages.of(data):
            self._receive(message)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


_LiveDecision = tuple[CommittedRecord, CommittedDecision | None]
"""A record from the socket, with its decision if it was already decoded for a watch."""


class _LiveDecisions:
    """A bounded buffer of decisions from the socket, for one `read` iterator."""

    def __init__(self) -> None:
        self._untaken: list[_LiveDecision] = []
        self._bytes = 0
        self._changed: asyncio.Future[None] | None = None
        """Set while the reader waits."""
        self.has_dropped = False
        """Whether decisions were dropped, after an overflow or a reconnect."""

    def offer(self, record: CommittedRecord, decoded: CommittedDecision | None) -> None:
        """Buffer a decision, or drop the whole buffer if it is full."""
        self._bytes += len(record.value or b"")
        if len(self._untaken) >= _LIVE_MOST or self._bytes > _LIVE_MOST_BYTES:
            self.drop_all()
        elif not self.has_dropped:
            self._untaken.append((record, decoded))
            self.wake()

    def drop_all(self) -> None:
        """Discard the buffer, which makes the reader fall back to the file."""
        self.begin_again()
        self.has_dropped = True
        self.wake()

    def begin_again(self) -> None:
        """Resume buffering. Call this before reading the file, so that no decision falls between the two."""
        self._untaken = []
        self._bytes = 0
        self.has_dropped = False

    async def take(self) -> list[_LiveDecision]:
        """Wait for decisions, then remove and return all of them."""
        if not self._untaken and not self.has_dropped:
            self._changed = asyncio.get_running_loop().create_future()
            await self._changed
        untaken = self._untaken
        self._untaken = []
        self._bytes = 0
        return untaken

    def wake(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)


class AnotherLogError(LogError):
    """The log file was replaced while in use."""


class FileConnection(LogConnection):
    """A Connection to a log in a file. `epochfence.clients.connect` opens and closes it.

    The processor may die at any moment. Then the client starts another one:

    1. It reads the decisions that were committed meanwhile from the file, before those of the new processor.
    2. It looks for its unacknowledged events in the file. It sends an event again only if the event is not there.
    """

    forgets_by_default = False
    """Unless `retention_ms` is set, calls do not expire until they are archived."""

    def __init__(self, settings: Settings, path: Path) -> None:
        super().__init__(settings.topic_prefix)
        self.error_messages = settings.error_messages
        self._path = path
        self._options = ProcessorOptions.of(settings)
        self._max_body_bytes = settings.max_body_bytes
        self._decoder = OutputDecoder(FileSchemaLookup(path))
        self._decode_call = EventDecoder("tool-calls", FileSchemaLookup(path))
        self._readers: set[_LiveDecisions] = set()
        self._unacknowledged: dict[int, _Unacknowledged] = {}
        self._number = 0
        self._pings: dict[int, asyncio.Future[bool]] = {}
        """Request id -> future that resolves to True on a response, or False if the socket is lost."""
        self._can_ping = False
        self._positions: dict[int, int] = {}
        """Partition -> next offset of `decisions`."""
        self._input_ends: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> end offset at the last connect."""
        self._held: list[DecisionRecord] | None = None
        """Live decisions that arrive while `_catch_up` reads the file. None at other times."""
        self._outgoing: list[bytes] = []
        self._recent = RecentRecords(lambda record: decision_of(self._facts.decisions_topic, record, self._decoder))
        self._short_searches = Searches(self._read_file)
        self._long_searches = Searches(self._read_file)
        """A search through a whole partition has its own queue, so that it does not delay the short ones."""
        self._transport: asyncio.Transport | None = None
        self._socket: _ProcessorSocket | None = None
        self._reconnecting: asyncio.Task[None] | None = None
        self._closing = False
        self._refusal: tuple[str, float] | None = None
        """The reason and monotonic time of the processor's last failed write. Cleared by a successful one."""
        self._failure: AnotherLogError | None = None

    # ---- the socket -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> "FileConnection":
        self.home = Home()
        self._greeting: asyncio.Future[dict[str, Any]] = self.home.loop.create_future()
        await self._connect()
        self._reconnecting = self.home.loop.create_task(self._reconnect_when_lost())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        """Wait up to 10 s for pending acknowledgements, then disconnect."""
        if not self.home.is_this_process:
            return
        self._closing = True
        places = [waiting.place for waiting in self._unacknowledged.values() if not waiting.place.done()]
        assert self._reconnecting is not None
        try:
            if places:
                await asyncio.wait(places, timeout=_CLOSE_S)
        finally:  # also if this task is cancelled
            self._reconnecting.cancel()
            self._end_pings()
            self._fail_appends(
                ClusterError("the connection was closed before the event was acknowledged. It may be in the log")
            )
            self._watches.fail(ConnectionClosedError())
            for reader in self._readers:
                reader.wake()
            self._hang_up()
        await asyncio.gather(self._reconnecting, return_exceptions=True)

    def _hang_up(self) -> None:
        if self._transport is not None:
            self._transport.close()

    async def _reconnect_when_lost(self) -> None:
        pauses = pauses_s()
        while True:
            assert self._socket is not None
            await self._socket.ended
            self._end_pings()
            try:
                await self._connect()
                pauses = pauses_s()
                self.outage.note_success("writing")
            except AnotherLogError as error:
                self._failure = error
                self._watches.fail(error)
                self._fail_appends(error)
                for reader in self._readers:
                    reader.wake()
                return
            except Exception as error:  # noqa: BLE001 - the system may be out of threads or permissions for a while
                if not isinstance(error, EpochfenceError):
                    error = ClusterError(f"the processor of {self._path} cannot be reached: {error!r}")
                self.outage.note_failure("writing", str(error))
                self._fail_appends(error)
                await asyncio.sleep(next(pauses))

    def _fail_appends(self, error: EpochfenceError) -> None:
        unacknowledged = self._unacknowledged
        self._unacknowledged = {}
        for waiting in unacknowledged.values():
            if not waiting.place.done():
                waiting.place.set_exception(error)

    async def _connect(self) -> None:
        """Connect, and catch up with the log. If this raises, the connection is closed again."""
        try:
            greeting = await self._open_socket()
            if greeting["version"] != messages.VERSION:
                raise ClusterError(
                    f"the processor of {self._path} is that of epochfence {greeting['program']}, which this version "
                    "does not understand: end the programs that use it, and this one starts its own"
                )
            await self._catch_up(greeting["decisions"])
            self._can_ping = greeting.get("ping", False)
        except BaseException:
            self._hang_up()
            raise

    async def _open_socket(self) -> dict[str, Any]:
        """Connect to the processor and return its handshake. Retry if it exits before sending one."""
        loop = self.home.loop
        for _ in range(_TRIES):
            self._held = []
            self._greeting = loop.create_future()
            connection = await in_thread(connect_to_processor, self._path, self._options)
            _sockets.add(connection)
            self._transport, self._socket = await loop.create_unix_connection(
                partial(_ProcessorSocket, self._receive), sock=connection
            )
            either: list[asyncio.Future[Any]] = [self._greeting, self._socket.ended]
            done, _ = await asyncio.wait(either, timeout=_ANSWER_S, return_when=asyncio.FIRST_COMPLETED)
            if self._greeting.done():
                return self._greeting.result()
            if not done:
                raise ClusterError(f"the processor of {self._path} does not answer: it was stopped, or its disk is")
        raise ClusterError(f"the processor of {self._path} keeps exiting: see the log beside the file")

    async def _catch_up(self, decisions_topic_id: str) -> None:
        """Read the decisions missed while disconnected, and resend events that were not written.

        Live decisions are deferred meanwhile. `decisions_topic_id` comes from the handshake. Raises AnotherLogError.
        """
        unacknowledged = [waiting.sent for waiting in self._unacknowledged.values()]
        read = partial(file_reading.read_state, self._positions, self._watches.wants, unacknowledged)
        state = await self._read_file(read)
        self._refuse_another_log(state, decisions_topic_id)
        self._facts = state.facts
        self._input_ends = state.input_ends
        self._positions = state.positions
        # 1. Deliver the decisions in their order: first those from the file, then those from the new socket.
        for reader in self._readers:
            reader.drop_all()
        for record in state.missed:
            self._deliver(record)
        held = self._held or []
        self._held = None
        for record in held:
            self._receive(record)
        # 2. Acknowledge the pending events found in the file, and resend the others.
        for number, waiting in sorted(self._unacknowledged.items()):
            offset = state.offsets_of_sent.get(number)
            if offset is None:
                self._send(waiting.sent.message)
            else:
                self._receive(Taken(number, waiting.sent.partition, offset))

    def _refuse_another_log(self, state: file_reading.FileState, decisions_topic_id: str) -> None:
        """Raise AnotherLogError unless the file matches both the processor's log and what was read before."""
        ids = {state.facts.decisions_topic_id, decisions_topic_id}
        if self._positions:  # it was connected before
            ids.add(self._facts.decisions_topic_id)
        if len(ids) > 1:
            raise AnotherLogError(f"{self._path} was removed, and another log is in its place")
        if any(state.positions[number] < position for number, position in self._positions.items()):
            raise AnotherLogError(
                f"{self._path} has lost decisions that this program has read: an older copy is in its place, or its "
                "write-ahead log was deleted. Check the effects of the newest calls before you go on"
            )

    def _send(self, message: EventToAppend) -> None:
        """Queue an event until the end of this loop iteration, so that the batch shares one transaction."""
        if not self._outgoing:
            self.home.loop.call_soon(self._send_all)
        self._outgoing.append(messages.said(message))
        if len(self._outgoing) >= _AT_ONCE:
            self._send_all()

    def _send_all(self) -> None:
        """Write the collected events to the socket. If the socket is lost, `_catch_up` sends them again."""
        outgoing = self._outgoing
        self._outgoing = []
        if outgoing and self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(outgoing))

    def _receive(self, message: messages.Message) -> None:
        """Handle a decision, acknowledgement, rejection or handshake from the processor."""
        if isinstance(message, DecisionRecord):
            if self._held is not None:
                self._held.append(message)
            elif message.offset >= self._positions[message.partition]:
                self._positions[message.partition] = message.offset + 1
                self._deliver(message)
        elif isinstance(message, Taken):
            self._acknowledge(message)
        elif isinstance(message, Refused):
            if not isinstance(message.error, UsageError):
                self._refusal = str(message.error), time.monotonic()
            waiting = self._unacknowledged.pop(message.number, None)
            if waiting is not None and not waiting.place.done():
                waiting.place.set_exception(message.error)
        elif isinstance(message, bytes) and not self._greeting.done():
            self._greeting.set_result(json.loads(message))

    def _acknowledge(self, taken: Taken) -> None:
        """Resolve the pending append or ping with this request id."""
        ping = self._pings.pop(taken.number, None)
        if ping is not None and not ping.done():
            ping.set_result(True)
        waiting = self._unacknowledged.pop(taken.number, None)
        if waiting is not None:
            self._refusal = None
            self._written[waiting.sent.topic, taken.partition] = taken.offset
            if not waiting.place.done():
                waiting.place.set_result(Appended(waiting.sent.topic, taken.partition, taken.offset))

    def _end_pings(self) -> None:
        self._can_ping = False
        for ping in self._pings.values():
            if not ping.done():
                ping.set_result(False)
        self._pings.clear()

    def _deliver(self, decided: DecisionRecord) -> None:
        """Pass a committed decision to the cache, to every reader, and to the watches on its call."""
        record = CommittedRecord(*decided)
        self._recent.follow(record)
        committed = None
        if self._watches.wants(record.key):
            try:
                committed = decision_of(self._facts.decisions_topic, record, self._decoder)
            except LogError as error:
                self._watches.fail(error)
        for reader in self._readers:
            reader.offer(record, committed)
        if committed is not None:
            self._watches.deliver(record.key, committed)

    def _decode(self, record: DecisionRecord | CommittedRecord) -> CommittedDecision:
        return decision_of(self._facts.decisions_topic, CommittedRecord(*record), self._decoder)

    # ---- appending --------------------------------------------------------------------------------------------------

    async def append(self, event: Event) -> Appended:
        """Send an event to the processor, and return its position once it is written.

        Raises ClusterError if the write fails, in which case the event may still be in the log.
        """
        self._refuse_closed()
        stop_if_abandoned()
        name = TOPIC_OF_EVENT[type(event)]
        topic = self.prefix + name
        key, value = encoded(event, self.prefix)
        self._number += 1
        partition = partition_of(key, self._facts.partition_count)
        message = EventToAppend(self._number, INPUT_TOPICS.index(name), key, value)
        last_written = self._written.get((topic, partition))
        start = self._input_ends[name, partition] if last_written is None else last_written + 1
        place: asyncio.Future[Appended] = self.home.loop.create_future()
        self._unacknowledged[message.number] = _Unacknowledged(SentEvent(message, topic, partition, start), place)
        if self._held is None:
            self._send(message)  # otherwise `_catch_up` sends it
        return await place

    def require_progress(self) -> None:
        """Raise ClusterError if the processor recently failed to store an event, for example on a full disk."""
        if self._refusal is not None:
            why, at_s = self._refusal
            if time.monotonic() - at_s < _REFUSAL_HOLDS_S:
                raise ClusterError(why)

    # ---- reading ----------------------------------------------------------------------------------------------------

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream batches of decisions indefinitely from the offsets in `start`.

        The reader catches up from the file, then switches to the socket. It returns to the file if it falls behind or
        the socket is lost.
        """
        positions = {number: start.get(number, 0) for number in range(self.partition_count)}
        ends: dict[int, int] = {}
        live = _LiveDecisions()
        self._readers.add(live)
        try:
            while True:
                live.begin_again()
                is_behind = True
                while is_behind:
                    records, now_ends = await self._read_file(
                        partial(file_reading.read_decisions_from, positions, is_new=not ends)
                    )
                    self._refuse_closed()
                    ends = ends or now_ends
                    yield await self._advance(records, positions, ends)
                    is_behind = any(positions[number] < end for number, end in now_ends.items())
                while not live.has_dropped:
                    self._refuse_closed()  # `wake` only reaches a waiting reader
                    untaken = await live.take()
                    self._refuse_closed()
                    yield self._advance_live(untaken, positions)
        finally:
            self._readers.discard(live)

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to near the end of the log, returning only the decisions about unfinished calls."""
        records, next_offsets = await self._read_file(partial(file_reading.read_unfinished_from, start))
        return Batch(await map_items(self._decode, records), next_offsets, caught_up=False)

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch each partition's end offset, with a ping if possible, which is much faster than opening the file."""
        self._refuse_closed()
        if self._can_ping and self._transport is not None and not self._transport.is_closing():
            self._number += 1
            is_answered = self._pings[self._number] = self.home.loop.create_future()
            self._transport.write(messages.said(EventToAppend(self._number, messages.PING, b"", b"")))
            if await is_answered:
                return dict(self._positions)
        numbers = range(self.partition_count)
        return await self._read_file(lambda log: {number: log.end("decisions", number) for number in numbers})

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch each partition's offset of the first decision at or after `timestamp_ms`."""
        numbers = range(self.partition_count)
        return await self._read_file(
            lambda log: {number: log.since("decisions", number, timestamp_ms) for number in numbers}
        )

    def _refuse_closed(self) -> None:
        """Raise ConnectionClosedError after a close, and AnotherLogError if the log was replaced."""
        if self._closing:
            raise ConnectionClosedError
        if self._failure is not None:
            raise self._failure

    async def _advance(
        self, records: list[DecisionRecord], positions: dict[int, int], ends: Mapping[int, int]
    ) -> Batch:
        """Move `positions` past records read from the file, and return them as a batch."""
        moved = {record.partition: record.offset + 1 for record in records}
        positions |= moved
        caught_up = all(positions[number] >= end for number, end in ends.items())
        return Batch(await map_items(self._decode, records), moved, caught_up)

    def _advance_live(self, live: list[_LiveDecision], positions: dict[int, int]) -> Batch:
        """Move `positions` past the decisions that the processor has sent, and return them as a batch.

        Decisions that were already read from the file are left out.
        """
        decisions = []
        moved = {}
        for record, decoded in live:
            if record.offset >= positions[record.partition]:
                decisions.append(decoded or self._decode(record))
                moved[record.partition] = record.offset + 1
        positions |= moved
        return Batch(decisions, moved, caught_up=True)

    async def _read_file(self, read_from: Callable[[LogFile], Returned]) -> Returned:
        """Run a function on the file, in a thread."""
        return await in_thread(_with_open_file, self._path, self.prefix, read_from)

    async def _find_decision(self, partition: int, seq: int) -> CommittedDecision:
        row = await self._find_row(partition, "decisions", seq - 1)  # a file has no gaps in its offsets
        if row is not None:
            committed = self._decode(DecisionRecord(partition, *row))
            if committed.decision.seq == seq:
                return committed
        raise LogError(f"{self._facts.decisions_topic}[{partition}] has no decision with seq {seq}")

    async def _find_tool_call(self, partition: int, offset: int) -> ToolCall:
        row = await self._find_row(partition, "tool-calls", offset)
        if row is not None:
            _, _, key, value = row
            event = self._decode_call(key, value)
            if isinstance(event, ToolCall):
                return event
        raise LogError(f"{self.prefix}tool-calls[{partition}]@{offset} is no ToolCall")

    async def _find_row(self, partition: int, topic: str, offset: int) -> Row | None:
        """Read the record at `offset`, if any. `topic` excludes the prefix."""

        def read(log: LogFile) -> list[Row]:
            return list(log.rows(topic, partition, offset, offset + 1))

        rows = await self._short_searches.find((partition, topic, offset), read)
        return rows[0] if rows else None

    async def _find_decisions_before(
        self, later: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        read = partial(file_reading.read_decisions_before, later, enough, self._decode)
        return await self._long_searches.find((later.partition, "decisions", later.offset), read)

    async def _find_decisions_near(self, later: CommittedDecision, back: int) -> list[CommittedDecision]:
        read = partial(file_reading.read_records_near, later, back)
        records = await self._short_searches.find((later.partition, "decisions", later.offset), read)
        return [decision_of(self._facts.decisions_topic, record, self._decoder) for record in records]

    async def _find_checkpoint(self) -> Checkpoint | None:
        return await self._read_file(partial(file_reading.read_newest_checkpoint, self._decoder))

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Read the calls that match the predicate `wanted` from the epoch table."""
        return await self._read_file(
            lambda log: list(filter(wanted, file_reading.read_call_records(self._decoder, log)))
        )


def encoded(event: Event, prefix: str) -> tuple[bytes, bytes]:
    """Return an event's key and value. Raises EncodeError, or TooLargeError above Kafka's message size limit."""
    key = key_of(event.call_id)
    value = encode_event(event)
    size = len(key) + len(value)
    if size > INPUT_MESSAGE_MAX_BYTES:
        topic = prefix + TOPIC_OF_EVENT[type(event)]
        raise TooLargeError(f"the event has {size:,} bytes, more than {topic} takes ({INPUT_MESSAGE_MAX_BYTES:,})")
    return key, value


def _with_open_file(path: Path, prefix: str, read_from: Callable[[LogFile], Returned]) -> Returned:
    """Run `query` on the log file, adding the path to any SQLite error."""
    # The file is opened each time, because a SQLite connection must not be used after a fork.
    with LogFile(path, prefix=prefix) as log, errors_named(path):
        return read_from(log)
