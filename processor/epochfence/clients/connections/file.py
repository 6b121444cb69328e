"""A client's connection to a log stored in a SQLite file.

A separate process, the processor, writes the file and is started on demand. The client sends it events over a Unix
socket. The processor acknowledges or rejects each one by request id, and pushes every committed decision. Older records
are read directly from the file. A *watch* is a subscription to one call's decisions.

For example, `append` sends a ToolCall as request 7, and the processor stores it but dies before acknowledging it. The
connection starts a new processor, finds the event in the file, and completes request 7 without sending it again.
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

from epochfence.clients.connections import file_reading
from epochfence.clients.connections.file_reading import SentEvent
from epochfence.clients.connections.file_searches import SearchQueue
from epochfence.clients.connections.interface import Appended, Batch, ConnectionClosedError, LogConnection, OwnerLoop
from epochfence.clients.encryption.plain_writers import COMMON_KEY_LEDGER_ID, refuse_plain_values
from epochfence.clients.round_trip import retry_delays_s
from epochfence.errors import ClusterError, EpochfenceError, LogError, TooLargeError, UsageError
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.file import messages
from epochfence.log.file.database import LogFile, translate_file_errors
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.file.messages import AppendAck, AppendNack, DecisionRecord, EventToAppend, MessageParser
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.packs import Row
from epochfence.log.file.processor_launcher import connect_to_processor
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, CommittedRecord
from epochfence.log.recent_records import RecentRecords
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.ledgers import to_table_key
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.tasks import raise_if_abandoned
from epochfence.system.threads import run_in_thread
from epochfence.system.time_slices import map_items
from epochfence.wire.codec import EventDecoder, OutputDecoder, encode_event
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

Value = TypeVar("Value")

_CLOSE_TIMEOUT_S = 10.0  # for outstanding acknowledgements
_HANDSHAKE_TIMEOUT_S = 10.0
_WRITE_FAILURE_TTL_S = 10.0
"""A write failure expires, because an unready service gets no traffic whose success could clear it."""
_MAX_CONNECT_ATTEMPTS = 5
_SEND_BATCH_SIZE = 128
"""Flush after this many events, so that the processor can start on them before the loop iteration ends.

Smaller batches cost more CPU and fsyncs. They raise peak throughput for a bare planner, but not for fenced calls.
"""
_MAX_BUFFERED_DECISIONS = 5_000
_MAX_BUFFERED_BYTES = 8 << 20
"""A reader whose backlog exceeds either limit falls back to reading the file."""

_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def _close_inherited_sockets() -> None:
    """Close sockets in a forked child, where they would keep the processor alive after the parent exits."""
    for connection in list(_sockets):
        connection.close()


os.register_at_fork(after_in_child=_close_inherited_sockets)


class _PendingAppend(NamedTuple):
    event: SentEvent
    future: "asyncio.Future[Appended]"


class _ProcessorSocket(asyncio.Protocol):
    def __init__(self, on_message: Callable[[messages.SocketMessage], None]) -> None:
        self._on_message = on_message
        self._parser = MessageParser()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        for message in self._parser.feed(data):
            self._on_message(message)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)


_LiveDecision = tuple[CommittedRecord, CommittedDecision | None]
"""A record from the socket, with its decision if it was already decoded for a watch."""


class _LiveBuffer:
    """A bounded buffer of decisions from the socket, for one `read` iterator."""

    def __init__(self) -> None:
        self._decisions: list[_LiveDecision] = []
        self._size_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        self.has_gap = False  # decisions were dropped, after an overflow or a reconnect

    def offer(self, record: CommittedRecord, decoded: CommittedDecision | None) -> None:
        self._size_bytes += len(record.value or b"")
        if len(self._decisions) >= _MAX_BUFFERED_DECISIONS or self._size_bytes > _MAX_BUFFERED_BYTES:
            self.drop_all()
        elif not self.has_gap:
            self._decisions.append((record, decoded))
            self.wake()

    def drop_all(self) -> None:
        """Discard the buffer, which makes the reader fall back to the file."""
        self.reset()
        self.has_gap = True
        self.wake()

    def reset(self) -> None:
        """Resume buffering. Call this before reading the file, so that no decision falls between the two."""
        self._decisions = []
        self._size_bytes = 0
        self.has_gap = False

    async def drain(self) -> list[_LiveDecision]:
        if not self._decisions and not self.has_gap:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        buffered = self._decisions
        self._decisions = []
        self._size_bytes = 0
        return buffered

    def wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class AnotherLogError(LogError):
    """The log file was replaced while in use."""


class FileConnection(LogConnection):
    """A Connection to a log in a file. `epochfence.clients.connect` opens and closes it."""

    forgets_by_default = False
    """Unless `retention_ms` is set, calls do not expire until they are archived."""

    def __init__(self, settings: Settings, path: Path) -> None:
        super().__init__(settings.topic_prefix)
        self.error_messages = settings.error_messages
        self.digest_keys = tuple(settings.digest_keys)
        self._path = path
        self._options = ProcessorOptions.from_settings(settings)
        self._max_body_bytes = settings.max_body_bytes
        self._rules_version = settings.rules_version
        self._decoder = OutputDecoder(FileSchemaLookup(path))
        self._decode_call = EventDecoder("tool-calls", FileSchemaLookup(path))
        self._live_buffers: set[_LiveBuffer] = set()
        self._unacknowledged: dict[int, _PendingAppend] = {}
        self._last_request_id = 0
        self._pings: dict[int, asyncio.Future[bool]] = {}  # by request id. The result is False if the socket is lost
        self._can_ping = False
        self._positions: dict[int, int] = {}  # partition -> offset of the next decision to deliver
        self._positions_at_connect: dict[int, int] = {}  # the cache may have gaps below them
        self._input_ends: dict[tuple[str, int], int] = {}  # (input topic, partition) -> end offset at the last connect
        self._deferred_decisions: list[DecisionRecord] | None = None
        """Live decisions that arrive while connecting, until `_catch_up` has read the file. None at other times."""
        self._outgoing: list[bytes] = []
        self._recent = RecentRecords(self._decode)
        self._short_searches = SearchQueue(self._read_file)
        self._long_searches = SearchQueue(self._read_file)
        """A search through a whole partition has its own queue, so that it does not delay the short ones."""
        self._transport: asyncio.Transport | None = None
        self._socket: _ProcessorSocket | None = None
        self._reconnect_task: asyncio.Task[None] | None = None
        self._closing = False
        self._write_failure: tuple[str, float] | None = None
        """The reason and monotonic time of the processor's last failed write. Cleared by a successful one."""
        self._fatal_error: AnotherLogError | None = None

    # ---- the socket -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> "FileConnection":
        self.home = OwnerLoop()  # the event loop and process that own this connection
        self._handshake: asyncio.Future[dict[str, Any]] = self.home.loop.create_future()
        await self._connect()
        self._reconnect_task = self.home.loop.create_task(self._reconnect_when_lost())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        """Wait up to 10 s for pending acknowledgements, then disconnect."""
        if not self.home.is_current_process:  # inherited through a fork
            return
        self._closing = True
        futures = [pending.future for pending in self._unacknowledged.values() if not pending.future.done()]
        assert self._reconnect_task is not None
        try:
            if futures:
                await asyncio.wait(futures, timeout=_CLOSE_TIMEOUT_S)
        finally:  # also if this task is cancelled
            self._reconnect_task.cancel()
            self._fail_pings()
            reason = "the connection was closed before the event was acknowledged. It may be in the log"
            self._fail_appends(ClusterError(reason))
            self._watches.fail(ConnectionClosedError())
            for buffer in self._live_buffers:
                buffer.wake()
            self._close_socket()
        await asyncio.gather(self._reconnect_task, return_exceptions=True)

    def _close_socket(self) -> None:
        if self._transport is not None:
            self._transport.close()

    async def _reconnect_when_lost(self) -> None:
        delays = retry_delays_s()
        while True:
            assert self._socket is not None
            await self._socket.closed
            self._fail_pings()
            try:
                await self._connect()
                delays = retry_delays_s()
                self.outage.record_success("writing")
            except AnotherLogError as error:
                self._fatal_error = error
                self._watches.fail(error)
                self._fail_appends(error)
                for buffer in self._live_buffers:
                    buffer.wake()
                return
            except Exception as error:  # noqa: BLE001 - the system may be out of threads or permissions for a while
                if not isinstance(error, EpochfenceError):
                    error = ClusterError(f"the processor of {self._path} cannot be reached: {error!r}")
                self.outage.record_failure("writing", str(error))
                self._fail_appends(error)
                await asyncio.sleep(next(delays))

    def _fail_appends(self, error: EpochfenceError) -> None:
        unacknowledged = self._unacknowledged
        self._unacknowledged = {}
        for pending in unacknowledged.values():
            if not pending.future.done():
                pending.future.set_exception(error)

    async def _connect(self) -> None:
        """Connect, and catch up with the log. If this raises, the connection is closed again."""
        try:
            handshake = await self._open_socket()
            if handshake["version"] != messages.VERSION:
                raise ClusterError(
                    f"the processor of {self._path} runs epochfence {handshake['program']}, which this version "
                    "does not understand: stop the programs that use it, and this one starts its own"
                )
            await self._catch_up(decisions_topic_id=handshake["decisions"])
            self._can_ping = handshake.get("ping", False)
        except BaseException:
            self._close_socket()
            raise

    async def _open_socket(self) -> dict[str, Any]:
        """Connect to the processor and return its handshake. Retry if it exits before sending one."""
        loop = self.home.loop
        for _ in range(_MAX_CONNECT_ATTEMPTS):
            self._deferred_decisions = []
            self._handshake = loop.create_future()
            connection = await run_in_thread(connect_to_processor, self._path, self._options)
            _sockets.add(connection)
            create_protocol = partial(_ProcessorSocket, self._handle_message)
            self._transport, self._socket = await loop.create_unix_connection(create_protocol, sock=connection)
            futures: list[asyncio.Future[Any]] = [self._handshake, self._socket.closed]
            done, _ = await asyncio.wait(futures, timeout=_HANDSHAKE_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            if self._handshake.done():
                return self._handshake.result()
            if not done:
                raise ClusterError(f"the processor of {self._path} does not answer: it is suspended, or its disk hangs")
        raise ClusterError(f"the processor of {self._path} keeps exiting: see the log beside the file")

    async def _catch_up(self, decisions_topic_id: str) -> None:
        """Read the decisions missed while disconnected, and resend unwritten events. Raises AnotherLogError."""
        unacknowledged = [pending.event for pending in self._unacknowledged.values()]
        read = partial(file_reading.read_catch_up_state, self._positions, self._watches.is_watched, unacknowledged)
        state = await self._read_file(read)
        self._require_same_log(state, decisions_topic_id)
        self._topic_metadata = state.topic_metadata
        self._input_ends = state.input_ends
        self._positions = state.positions
        self._positions_at_connect = dict(state.positions)
        # 1. Deliver the decisions in their order: first those from the file, then those from the new socket.
        for buffer in self._live_buffers:
            buffer.drop_all()
        for record in state.missed_decisions:
            self._deliver(record)
        deferred = self._deferred_decisions or []
        self._deferred_decisions = None
        for record in deferred:
            self._handle_message(record)
        # 2. Acknowledge the pending events found in the file, and resend the others.
        for request_id, pending in sorted(self._unacknowledged.items()):
            offset = state.offset_by_request_id.get(request_id)
            if offset is None:
                self._send(pending.event.message)
            else:
                self._handle_message(AppendAck(request_id, pending.event.partition, offset))

    def _require_same_log(self, state: file_reading.CatchUpState, decisions_topic_id: str) -> None:
        """Raise AnotherLogError unless the file matches both the processor's log and what was read before."""
        ids = {state.topic_metadata.decisions_topic_id, decisions_topic_id}
        if self._positions:  # it was connected before
            ids.add(self._topic_metadata.decisions_topic_id)
        if len(ids) > 1:
            raise AnotherLogError(f"{self._path} was removed, and another log is in its place")
        if any(state.positions[partition] < position for partition, position in self._positions.items()):
            raise AnotherLogError(
                f"{self._path} has lost decisions that this program has read: an older copy is in its place, or its "
                "write-ahead log was deleted. Check the effects of the newest calls before you go on"
            )

    def _send(self, message: EventToAppend) -> None:
        """Queue an event until the end of this loop iteration, so that the batch shares one transaction."""
        if not self._outgoing:
            self.home.loop.call_soon(self._flush)
        self._outgoing.append(messages.encode_append(message))
        if len(self._outgoing) >= _SEND_BATCH_SIZE:
            self._flush()

    def _flush(self) -> None:
        """Write the collected events to the socket. If the socket is lost, `_catch_up` sends them again."""
        outgoing = self._outgoing
        self._outgoing = []
        if outgoing and self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(outgoing))

    def _handle_message(self, message: messages.SocketMessage) -> None:
        if isinstance(message, DecisionRecord):
            if self._deferred_decisions is not None:
                self._deferred_decisions.append(message)
            elif message.offset >= self._positions[message.partition]:
                self._positions[message.partition] = message.offset + 1
                self._deliver(message)
        elif isinstance(message, AppendAck):
            self._acknowledge(message)
        elif isinstance(message, AppendNack):
            if not isinstance(message.error, UsageError):  # a caller's mistake says nothing about the disk
                self._write_failure = str(message.error), time.monotonic()
            pending = self._unacknowledged.pop(message.request_id, None)
            if pending is not None and not pending.future.done():
                pending.future.set_exception(message.error)
        elif isinstance(message, bytes) and not self._handshake.done():
            self._handshake.set_result(json.loads(message))

    def _acknowledge(self, ack: AppendAck) -> None:
        ping = self._pings.pop(ack.request_id, None)
        if ping is not None and not ping.done():
            ping.set_result(True)
        pending = self._unacknowledged.pop(ack.request_id, None)
        if pending is not None:
            self._write_failure = None
            self._written[pending.event.topic, ack.partition] = ack.offset
            if not pending.future.done():
                pending.future.set_result(Appended(pending.event.topic, ack.partition, ack.offset))

    def _fail_pings(self) -> None:
        self._can_ping = False
        for ping in self._pings.values():
            if not ping.done():
                ping.set_result(False)
        self._pings.clear()

    def _deliver(self, message: DecisionRecord) -> None:
        record = CommittedRecord(*message)
        self._recent.append(record)
        committed = None
        if self._watches.is_watched(record.key):
            try:
                committed = self._decode(record)
            except LogError as error:
                self._watches.fail(error)
        for buffer in self._live_buffers:
            buffer.offer(record, committed)
        if committed is not None:
            self._watches.deliver(record.key, committed)

    def _decode(self, record: DecisionRecord | CommittedRecord) -> CommittedDecision:
        if not isinstance(record, CommittedRecord):
            record = CommittedRecord(*record)
        return decode_committed(self._topic_metadata.decisions_topic, record, self._decoder)

    # ---- appending --------------------------------------------------------------------------------------------------

    async def append(self, event: Event) -> Appended:
        """Send an event to the processor, and return its position once it is written.

        Raises ClusterError if the write fails, in which case the event may still be in the log.
        """
        self._require_open()
        raise_if_abandoned()
        if self.lacks_keyring:
            refuse_plain_values(event)
        base_topic = TOPIC_BY_EVENT_CLASS[type(event)]
        topic = self.prefix + base_topic
        key, value = encode_record(event, self.prefix)
        self._last_request_id += 1
        partition = partition_for_key(key, self._topic_metadata.partition_count)
        message = EventToAppend(self._last_request_id, INPUT_TOPICS.index(base_topic), key, value)
        last_written = self._written.get((topic, partition))  # the offset of our last acknowledged event
        min_offset = self._input_ends[base_topic, partition] if last_written is None else last_written + 1
        future: asyncio.Future[Appended] = self.home.loop.create_future()
        sent = SentEvent(message, topic, partition, min_offset)  # `_catch_up` searches the file from `min_offset`
        self._unacknowledged[message.request_id] = _PendingAppend(sent, future)
        if self._deferred_decisions is None:
            self._send(message)  # otherwise `_catch_up` sends it
        return await future

    def require_progress(self) -> None:
        """Raise ClusterError if the processor recently failed to store an event, for example on a full disk."""
        if self._write_failure is not None:
            reason, failed_at_s = self._write_failure
            if time.monotonic() - failed_at_s < _WRITE_FAILURE_TTL_S:
                raise ClusterError(reason)

    # ---- reading ----------------------------------------------------------------------------------------------------

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """Stream batches of decisions indefinitely from the offsets in `start`.

        The reader catches up from the file, then switches to the socket. It returns to the file if it falls behind or
        the socket is lost.
        """
        positions = {partition: start.get(partition, 0) for partition in range(self.partition_count)}
        initial_ends: dict[int, int] = {}
        buffer = _LiveBuffer()
        self._live_buffers.add(buffer)
        try:
            while True:
                buffer.reset()
                is_behind = True
                while is_behind:
                    query = partial(file_reading.read_decisions_from, positions, is_first_read=not initial_ends)
                    records, current_ends = await self._read_file(query)
                    self._require_open()
                    initial_ends = initial_ends or current_ends
                    yield await self._advance(records, positions, initial_ends)
                    is_behind = any(positions[partition] < end for partition, end in current_ends.items())
                while not buffer.has_gap:
                    self._require_open()  # `wake` only reaches a waiting reader
                    buffered = await buffer.drain()
                    self._require_open()
                    yield self._advance_live(buffered, positions)
        finally:
            self._live_buffers.discard(buffer)

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """Fast-forward to near the end of the log, returning only the decisions about unfinished calls."""
        records, next_offsets = await self._read_file(partial(file_reading.read_unfinished_from, start))
        return Batch(await map_items(self._decode, records), next_offsets, caught_up=False)

    async def committed_ends(self) -> Mapping[int, int]:
        """Fetch each partition's end offset, with a ping if possible, which is much faster than opening the file."""
        self._require_open()
        if self._can_ping and self._transport is not None and not self._transport.is_closing():
            self._last_request_id += 1
            pong = self._pings[self._last_request_id] = self.home.loop.create_future()
            self._transport.write(messages.encode_append(EventToAppend(self._last_request_id, messages.PING, b"", b"")))
            if await pong:  # the socket is ordered, so all earlier decisions have arrived
                return dict(self._positions)
        return await self._read_offsets(lambda log, partition: log.end_offset("decisions", partition))

    async def _cache_until_end(self, partition: int, start: int) -> bool:
        ends = await self.committed_ends()
        return self._positions_at_connect[partition] <= start and ends[partition] <= self._positions[partition]

    async def offsets_at(self, timestamp_ms: int) -> Mapping[int, int]:
        """Fetch each partition's offset of the first decision at or after `timestamp_ms`."""
        return await self._read_offsets(
            lambda log, partition: log.find_offset_by_time("decisions", partition, timestamp_ms)
        )

    async def _read_offsets(self, find_offset: Callable[[LogFile, int], int]) -> dict[int, int]:
        partitions = range(self.partition_count)
        return await self._read_file(lambda log: {partition: find_offset(log, partition) for partition in partitions})

    def _require_open(self) -> None:
        if self._closing:
            raise ConnectionClosedError
        if self._fatal_error is not None:
            raise self._fatal_error

    async def _advance(
        self, records: list[DecisionRecord], positions: dict[int, int], initial_ends: Mapping[int, int]
    ) -> Batch:
        next_offsets = {record.partition: record.offset + 1 for record in records}
        positions |= next_offsets
        caught_up = all(positions[partition] >= end for partition, end in initial_ends.items())
        return Batch(await map_items(self._decode, records), next_offsets, caught_up)

    def _advance_live(self, buffered: list[_LiveDecision], positions: dict[int, int]) -> Batch:
        """Like `_advance`, for decisions from the socket. Skip those that were already read from the file."""
        decisions = []
        next_offsets = {}
        for record, decoded in buffered:
            if record.offset >= positions[record.partition]:
                decisions.append(decoded or self._decode(record))
                next_offsets[record.partition] = record.offset + 1
        positions |= next_offsets
        return Batch(decisions, next_offsets, caught_up=True)

    async def _read_file(self, query: Callable[[LogFile], Value]) -> Value:
        return await run_in_thread(_with_open_file, self._path, self.prefix, query)

    async def _fetch_decision(self, partition: int, seq: int) -> CommittedDecision:
        row = await self._fetch_row(partition, "decisions", seq - 1)  # a file has no gaps in its offsets
        if row is not None:
            committed = self._decode(DecisionRecord(partition, *row))
            if committed.decision.seq == seq:
                return committed
        raise LogError(f"{self._topic_metadata.decisions_topic}[{partition}] has no decision with seq {seq}")

    async def _fetch_tool_call(self, partition: int, offset: int) -> ToolCall:
        row = await self._fetch_row(partition, "tool-calls", offset)
        if row is not None:
            _, _, key, value = row
            event = self._decode_call(key, value)
            if isinstance(event, ToolCall):
                return event
        raise LogError(f"{self.prefix}tool-calls[{partition}]@{offset} is not a ToolCall")

    async def _fetch_row(self, partition: int, topic: str, offset: int) -> Row | None:
        """Read the record at `offset`, if any. `topic` excludes the prefix."""
        sort_key = partition, topic, offset
        rows = await self._short_searches.submit(
            sort_key, lambda log: list(log.read_rows(topic, partition, offset, offset + 1))
        )
        return rows[0] if rows else None

    async def _fetch_decisions_before(
        self, anchor: CommittedDecision, should_stop: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        read = partial(file_reading.read_decisions_before, anchor, should_stop, self._decode)
        return await self._long_searches.submit((anchor.partition, "decisions", anchor.offset), read)

    async def _fetch_decisions_near(self, anchor: CommittedDecision, lookback: int) -> list[CommittedDecision]:
        read = partial(file_reading.read_records_near, anchor, lookback)
        records = await self._short_searches.submit((anchor.partition, "decisions", anchor.offset), read)
        return [self._decode(record) for record in records]

    async def shows_encryption(self) -> bool:
        """Whether the log has a record of a keyring."""
        partition = partition_for_key(COMMON_KEY_LEDGER_ID.encode(), self.partition_count)
        return await self._read_file(
            lambda log: log.is_in_table(partition, to_table_key(COMMON_KEY_LEDGER_ID).encode())
        )

    async def _fetch_checkpoint(self) -> Checkpoint | None:
        return await self._read_file(partial(file_reading.read_newest_checkpoint, self._decoder))

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """Read the calls that match the predicate `wanted` from the epoch table."""
        read_records = partial(file_reading.read_call_records, self._decoder)
        return await self._read_file(lambda log: list(filter(wanted, read_records(log))))


def encode_record(event: Event, prefix: str) -> tuple[bytes, bytes]:
    """Return an event's key and value. Raises EncodeError, or TooLargeError above Kafka's message size limit."""
    key = key_of(event.call_id)
    value = encode_event(event)
    size = len(key) + len(value)
    if size > INPUT_MESSAGE_MAX_BYTES:
        topic = prefix + TOPIC_BY_EVENT_CLASS[type(event)]
        raise TooLargeError(f"the event has {size:,} bytes, more than {topic} takes ({INPUT_MESSAGE_MAX_BYTES:,})")
    return key, value


def _with_open_file(path: Path, prefix: str, query: Callable[[LogFile], Value]) -> Value:
    """Open the file for each query, because a SQLite connection must not be used after a fork."""
    with LogFile(path, prefix=prefix) as log, translate_file_errors(path):
        return query(log)
