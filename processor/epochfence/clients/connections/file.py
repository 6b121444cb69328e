"""A client's connection to a log in a file: a socket to the processor, and the file itself for earlier records."""

import asyncio
import json
import os
import socket
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from epochfence.clients.connections.file_searches import Searches
from epochfence.clients.connections.interface import Appended, Batch, ConnectionClosedError, Home, LogConnection
from epochfence.clients.round_trip import RETRY_FIRST_S, RETRY_MAX_S
from epochfence.errors import ClusterError, EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision, decision_of, newest_of_key
from epochfence.log.file import messages
from epochfence.log.file.database import LogFile, Row, errors_named
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.file.messages import Decided, Messages, Refused, Said, Taken
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.starting import connect_to_processor
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, CommittedRecord, TooLargeError, TopicFacts
from epochfence.log.recent_records import RecentRecords, bodies_of
from epochfence.logger import Log
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.settings import Settings
from epochfence.system.threads import in_thread
from epochfence.wire.codec import CHECKPOINT_KEY, EventDecoder, OutputDecoder, encode_event, is_ledger_row
from epochfence.wire.routing import key_of, partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

log = Log()

Returned = TypeVar("Returned")

_CLOSE_S = 10.0
"""Time to wait for acknowledgements when the connection closes."""
_ANSWER_S = 10.0
_TRIES = 5
_BATCH = 2_000
_READ_IN_FULL = 1_000
"""The newest decisions of a partition are never skipped. They show the calls whose late answers may still come."""
_AT_ONCE = 32
"""This many events are sent without waiting for the end of the turn, so that the processor can already decide them."""
_LIVE_MOST, _LIVE_MOST_BYTES = 5_000, 8 << 20
"""If a reader has more decisions waiting, it reads them from the file instead."""

_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def _hang_up_in_child() -> None:
    """Close the sockets in a forked process. Otherwise the processor would wait for the parent after the parent's
    end."""
    for connection in list(_sockets):
        connection.close()


os.register_at_fork(after_in_child=_hang_up_in_child)

_DECODED_MOST = 512


class _Unacknowledged(NamedTuple):
    """An event without an acknowledgement. Its offset is `start` or later, if it is in the log."""

    said: Said
    topic: str
    partition: int
    start: int
    place: "asyncio.Future[Appended]"


class _Wire(asyncio.Protocol):
    """One socket to a processor, until it is closed."""

    def __init__(self, heard: Callable[[messages.Message], None]) -> None:
        self._heard, self._messages = heard, Messages()
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        """See asyncio.Protocol."""
        for message in self._messages.of(data):
            self._heard(message)

    def connection_lost(self, error: Exception | None) -> None:
        """See asyncio.Protocol."""
        if not self.ended.done():
            self.ended.set_result(None)


class _Live:
    """Decisions from the socket that a reader has not taken yet."""

    def __init__(self) -> None:
        self._untaken: deque[Decided] = deque()
        self._bytes = 0
        self._changed = asyncio.Event()
        self.has_missed = False
        """Whether decisions were dropped because there were too many."""

    def offer(self, one: Decided) -> None:
        """Add a committed decision."""
        self._bytes += len(one.value)
        if len(self._untaken) >= _LIVE_MOST or self._bytes > _LIVE_MOST_BYTES:
            self.miss()
        elif not self.has_missed:
            self._untaken.append(one)
            self._changed.set()

    def miss(self) -> None:
        """Drop the waiting decisions. The reader must read them from the file."""
        self.begin_again()
        self.has_missed = True
        self._changed.set()

    def begin_again(self) -> None:
        """Forget that decisions were dropped, before the file is read."""
        self._untaken.clear()
        self._bytes, self.has_missed = 0, False

    async def take(self) -> list[Decided]:
        """Wait for decisions and take all of them."""
        if not self._untaken and not self.has_missed:
            self._changed.clear()
            await self._changed.wait()
        found = list(self._untaken)
        self._untaken.clear()
        self._bytes = 0
        return found

    def wake(self) -> None:
        """Wake the reader, because the connection is closed."""
        self._changed.set()


class AnotherLogError(LogError):
    """The file was removed while it was in use, and now another log is in its place."""


class _Stands(NamedTuple):
    """The state of the file when a connection begins, or begins again."""

    facts: TopicFacts
    positions: dict[int, int]
    input_ends: dict[tuple[str, int], int]
    missed: list[Decided]
    """Decisions about watched calls since the last positions."""
    found: dict[int, int]
    """The number of an unacknowledged event -> its offset, if it is in the log."""


class FileConnection(LogConnection):
    """See `epochfence.clients.connections.interface.Connection`. `epochfence.clients.connect` opens and closes it.

    The processor may die at any moment. Then the client starts another one:

    1. It reads the decisions that were committed meanwhile from the file, before those of the new processor.
    2. It looks for its unacknowledged events in the file. It sends an event again only if the event is not there.
    """

    def __init__(self, settings: Settings, path: Path) -> None:
        super().__init__(settings.topic_prefix)
        self.error_messages = settings.error_messages
        self._path, self._options = path, ProcessorOptions.of(settings)
        self._max_body_bytes = settings.max_body_bytes
        self._decoder = OutputDecoder(FileSchemaLookup(path))
        self._decode_call = EventDecoder("tool-calls", FileSchemaLookup(path))
        self._decoded: dict[tuple[int, int], CommittedDecision] = {}
        """Decisions that a watch has got, until a reader takes them. So each is decoded once."""
        self._readers: set[_Live] = set()
        self._unacknowledged: dict[int, _Unacknowledged] = {}
        self._number = 0
        self._positions: dict[int, int] = {}
        """Partition -> next offset of `decisions`."""
        self._input_ends: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> end offset when this connection began."""
        self._held: list[Decided] | None = None
        """Decisions from the socket while the file is read. None at other times."""
        self._outgoing: list[bytes] = []
        self._recent = RecentRecords(lambda record: decision_of(self._facts.decisions_topic, record, self._decoder))
        self._short_searches, self._long_searches = Searches(self._look), Searches(self._look)
        self._transport: asyncio.Transport | None = None
        self._wire: _Wire | None = None
        self._staying: asyncio.Task[None] | None = None
        self._closing = False
        self._failure: AnotherLogError | None = None

    # ---- the socket -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> "FileConnection":
        self.home = Home()
        self._welcomed: asyncio.Future[dict[str, Any]] = self.home.loop.create_future()
        await self._reach()
        self._staying = self.home.loop.create_task(self._stay())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        """Wait up to 10 s for events without an acknowledgement."""
        if not self.home.is_this_process:
            return
        self._closing = True
        places = [one.place for one in self._unacknowledged.values() if not one.place.done()]
        assert self._staying is not None
        try:
            if places:
                await asyncio.wait(places, timeout=_CLOSE_S)
        finally:  # also if this task is cancelled
            self._staying.cancel()
            self._fail_appends(
                ClusterError("the connection was closed before the event was acknowledged. It may be in the log")
            )
            self._watches.fail(ConnectionClosedError())
            for reader in self._readers:
                reader.wake()
            self._hang_up()
        await asyncio.gather(self._staying, return_exceptions=True)

    def _hang_up(self) -> None:
        if self._transport is not None:
            self._transport.close()

    async def _stay(self) -> None:
        """Connect to a processor again each time the socket is lost."""
        pause_s = RETRY_FIRST_S
        while True:
            assert self._wire is not None
            await self._wire.ended
            try:
                await self._reach()
                pause_s = RETRY_FIRST_S
            except AnotherLogError as error:
                self._failure = error
                self._watches.fail(error)
                self._fail_appends(error)
                for reader in self._readers:
                    reader.wake()
                return
            except Exception as error:  # noqa: BLE001 - the system may be out of threads or rights for a while
                if not isinstance(error, EpochfenceError):
                    error = ClusterError(f"the processor of {self._path} cannot be reached: {error!r}")
                log.warning("the log cannot be written at the moment", why=str(error))
                self._fail_appends(error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_MAX_S)

    def _fail_appends(self, error: EpochfenceError) -> None:
        unacknowledged, self._unacknowledged = self._unacknowledged, {}
        for one in unacknowledged.values():
            if not one.place.done():
                one.place.set_exception(error)

    async def _reach(self) -> None:
        """Connect, and catch up with the log. If this raises, the connection is closed again."""
        try:
            about = await self._greeted()
            if about["version"] != messages.VERSION:
                raise ClusterError(
                    f"the processor of {self._path} is that of epochfence {about['program']}, which this version does "
                    "not understand: end the programs that use it, and this one starts its own"
                )
            await self._catch_up(about["decisions"])
        except BaseException:
            self._hang_up()
            raise

    async def _greeted(self) -> dict[str, Any]:
        """The first message of a processor. If a processor ends before it sends one, connect to the next."""
        loop = self.home.loop
        for _ in range(_TRIES):
            self._held, self._welcomed = [], loop.create_future()
            connection = await in_thread(connect_to_processor, self._path, self._options)
            _sockets.add(connection)
            self._transport, self._wire = await loop.create_unix_connection(partial(_Wire, self._hear), sock=connection)
            either: list[asyncio.Future[Any]] = [self._welcomed, self._wire.ended]
            done, _ = await asyncio.wait(either, timeout=_ANSWER_S, return_when=asyncio.FIRST_COMPLETED)
            if self._welcomed.done():
                return self._welcomed.result()
            if not done:
                raise ClusterError(f"the processor of {self._path} does not answer: it was stopped, or its disk is")
        raise ClusterError(f"the processor of {self._path} ends again and again: see the log beside the file")

    async def _catch_up(self, decisions_topic_id: str) -> None:
        """Read from the file what the socket did not send (see the class). New decisions are held back until then."""
        unacknowledged = list(self._unacknowledged.values())
        stands = await self._look(partial(_stand, self._positions, self._watches.wants, unacknowledged))
        if stands.facts.decisions_topic_id != decisions_topic_id or (
            self._positions and self._facts.decisions_topic_id != decisions_topic_id
        ):
            raise AnotherLogError(f"{self._path} was removed, and another log is in its place")
        if any(stands.positions[number] < position for number, position in self._positions.items()):
            raise AnotherLogError(
                f"{self._path} has lost decisions that this program has read: an older copy is in its place, or its "
                "write-ahead log was deleted. Check the effects of the newest calls before you go on"
            )
        self._facts, self._input_ends = stands.facts, stands.input_ends
        self._positions = stands.positions
        for reader in self._readers:
            reader.miss()
        for missed in stands.missed:
            self._deliver(missed)
        held, self._held = self._held or [], None
        for told in held:
            self._hear(told)
        for number, one in sorted(self._unacknowledged.items()):
            offset = stands.found.get(number)
            if offset is None:
                self._send(one.said)
            else:
                self._hear(Taken(number, one.partition, offset))

    def _send(self, one: Said) -> None:
        """Send an event with others of this turn of the event loop, up to `_AT_ONCE`. One transaction decides them."""
        if not self._outgoing:
            self.home.loop.call_soon(self._send_all)
        self._outgoing.append(messages.said(one))
        if len(self._outgoing) >= _AT_ONCE:
            self._send_all()

    def _send_all(self) -> None:
        outgoing, self._outgoing = self._outgoing, []
        if outgoing and self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(outgoing))

    def _hear(self, message: messages.Message) -> None:
        if isinstance(message, Decided):
            if self._held is not None:
                self._held.append(message)
            elif message.offset >= self._positions[message.partition]:
                self._positions[message.partition] = message.offset + 1
                self._deliver(message)
        elif isinstance(message, Taken):
            one = self._unacknowledged.pop(message.number, None)
            if one is not None:
                self._written[one.topic, message.partition] = message.offset
                if not one.place.done():
                    one.place.set_result(Appended(one.topic, message.partition, message.offset))
        elif isinstance(message, Refused):
            one = self._unacknowledged.pop(message.number, None)
            if one is not None and not one.place.done():
                one.place.set_exception(message.error)
        elif isinstance(message, bytes) and not self._welcomed.done():
            self._welcomed.set_result(json.loads(message))

    def _deliver(self, one: Decided) -> None:
        self._recent.follow(CommittedRecord(*one))
        for reader in self._readers:
            reader.offer(one)
        if self._watches.wants(one.key):
            try:
                found = self._decision(one)
            except LogError as error:
                self._watches.fail(error)
                return
            self._watches.deliver(one.key, found)
            if self._readers:
                if len(self._decoded) >= _DECODED_MOST:
                    self._decoded.clear()
                self._decoded[one.partition, one.offset] = found

    def _decision(self, one: Decided) -> CommittedDecision:
        return decision_of(self._facts.decisions_topic, CommittedRecord(*one), self._decoder)

    # ---- appending --------------------------------------------------------------------------------------------------

    async def append(self, event: Event) -> Appended:
        """See Connection."""
        self._refuse_closed()
        name = TOPIC_OF_EVENT[type(event)]
        topic, (key, value) = self.prefix + name, encoded(event, self.prefix)
        self._number += 1
        partition = partition_of(key, self.partition_count)
        said = Said(self._number, INPUT_TOPICS.index(name), key, value)
        start = self._written.get((topic, partition), self._input_ends[name, partition] - 1) + 1
        place: asyncio.Future[Appended] = self.home.loop.create_future()
        self._unacknowledged[said.number] = _Unacknowledged(said, topic, partition, start, place)
        if self._held is None:
            self._send(said)  # otherwise `_catch_up` sends it
        return await place

    # ---- reading ----------------------------------------------------------------------------------------------------

    async def read(self, start: Mapping[int, int]) -> AsyncIterator[Batch]:
        """See Connection."""
        positions = {number: start.get(number, 0) for number in range(self.partition_count)}
        ends: dict[int, int] = {}
        live = _Live()
        self._readers.add(live)
        try:
            while True:
                live.begin_again()
                is_behind = True
                while is_behind:
                    found, now_ends = await self._look(partial(_decisions_from, positions, is_new=not ends))
                    self._refuse_closed()
                    ends = ends or now_ends
                    yield self._batch(found, positions, ends)
                    is_behind = any(positions[number] < end for number, end in now_ends.items())
                while not live.has_missed:
                    self._refuse_closed()  # `wake` only reaches a waiting reader
                    found = [one for one in await live.take() if one.offset >= positions[one.partition]]
                    self._refuse_closed()
                    yield self._batch(found, positions, ends)
        finally:
            self._readers.discard(live)

    async def skip_finished(self, start: Mapping[int, int]) -> Batch:
        """See SkipsFinishedCalls."""
        found, next_offsets = await self._look(partial(_unfinished_from, start))
        return Batch(list(map(self._decision, found)), next_offsets, False)

    def _refuse_closed(self) -> None:
        if self._closing:
            raise ConnectionClosedError
        if self._failure is not None:
            raise self._failure

    def _batch(self, found: list[Decided], positions: dict[int, int], ends: Mapping[int, int]) -> Batch:
        moved = {one.partition: one.offset + 1 for one in found}
        positions |= moved
        caught_up = all(positions[number] >= end for number, end in ends.items())
        return Batch([self._decoded_once(one) for one in found], moved, caught_up)

    def _decoded_once(self, one: Decided) -> CommittedDecision:
        place = one.partition, one.offset
        return self._decoded.pop(place) if place in self._decoded else self._decision(one)

    async def _look(self, ask: Callable[[LogFile], Returned]) -> Returned:
        """Run a function on the file, in a thread."""
        return await in_thread(_ask, self._path, self.prefix, ask)

    async def _record(self, partition: int, topic: str, offset: int) -> Row | None:
        def one(log: LogFile) -> list[Row]:
            return list(log.rows(topic, partition, offset, offset + 1))

        return next(iter(await self._short_searches.find((partition, topic, offset), one)), None)

    async def decision(self, partition: int, seq: int) -> CommittedDecision:
        """See Connection."""
        found = self._recent.kept(("decision", partition, seq)) or self._recent.decision(partition, seq)
        if found is not None:
            return found
        row = await self._record(partition, "decisions", seq - 1)
        found = None if row is None else self._decision(Decided(partition, *row))
        if found is None or found.decision.seq != seq:
            raise LogError(f"{self._facts.decisions_topic}[{partition}] has no decision with seq {seq}")
        self._recent.keep(("decision", partition, seq), found, *bodies_of(found))
        return found

    async def tool_call(self, partition: int, offset: int) -> ToolCall:
        """See Connection."""
        call: ToolCall | None = self._recent.kept(("call", partition, offset))
        if call is None:
            row = await self._record(partition, "tool-calls", offset)
            event = None if row is None else self._decode_call(row[2], row[3])
            if not isinstance(event, ToolCall):
                raise LogError(f"{self.prefix}tool-calls[{partition}]@{offset} is no ToolCall")
            self._recent.keep(("call", partition, offset), call := event, event.arguments)
        return call

    async def decisions_before(
        self, found: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision]:
        """See LooksBack."""
        first = self._recent.before(found, enough)
        if first is None:
            place = found.partition, "decisions", found.offset
            first = await self._long_searches.find(place, lambda log: _before(log, found, enough, self._decision))
            self._recent.keep_first_decisions(found, list(first))
        return first

    async def decisions_near(self, found: CommittedDecision, back: int) -> list[CommittedDecision]:
        """See ReadsNearby."""

        def near(log: LogFile) -> list[CommittedRecord]:
            key, start = found.decision.call_id.encode(), max(found.offset - back, log.begin("decisions", number))
            rows = log.of_keys("decisions", number, start, found.offset, [key])
            return newest_of_key((CommittedRecord(number, *row) for row in rows), key)

        number = found.partition
        if self._recent.has(number, found.offset):
            return []  # `decision` finds the entries in memory, up to the first one that is older
        records = await self._short_searches.find((number, "decisions", found.offset), near)
        return [decision_of(self._facts.decisions_topic, one, self._decoder) for one in records]

    async def max_body_bytes(self) -> int:
        """See LooksBack."""
        checkpoint = await self._look(self._newest_checkpoint)
        return self._max_body_bytes if checkpoint is None else checkpoint.max_body_bytes

    async def retention_ms(self) -> int | None:
        """See KnowsRetention."""
        checkpoint = await self._look(self._newest_checkpoint)
        return None if checkpoint is None else checkpoint.retention_ms

    def _newest_checkpoint(self, log: LogFile) -> Checkpoint | None:
        rows = [row for n in range(log.facts.partition_count) for row in log.in_table(n, '"key" = ?', CHECKPOINT_KEY)]
        return max((self._decoder.checkpoint(row[1]) for row in rows), key=lambda one: one.stream_time_ms, default=None)

    async def calls(self, wanted: Callable[[CallRecord], bool]) -> list[CallRecord]:
        """See ListsCalls."""
        return await self._look(lambda log: list(filter(wanted, _records(log, self._decoder))))


def encoded(event: Event, prefix: str) -> tuple[bytes, bytes]:
    """The key and value of an event. Raises EncodeError, and TooLargeError if a broker would not take the event."""
    key, value = key_of(event.call_id), encode_event(event)
    size = len(key) + len(value)
    if size > INPUT_MESSAGE_MAX_BYTES:
        topic = prefix + TOPIC_OF_EVENT[type(event)]
        raise TooLargeError(f"the event has {size:,} bytes, more than {topic} takes ({INPUT_MESSAGE_MAX_BYTES:,})")
    return key, value


def _ask(path: Path, prefix: str, ask: Callable[[LogFile], Returned]) -> Returned:
    # The file is opened each time, because a SQLite connection must not be used after a fork.
    with LogFile(path, prefix=prefix) as log, errors_named(path):
        return ask(log)


def _stand(
    positions: Mapping[int, int],
    is_watched: Callable[[bytes], bool],
    unacknowledged: list[_Unacknowledged],
    log: LogFile,
) -> _Stands:
    numbers = range(log.facts.partition_count)
    ends = {number: log.end("decisions", number) for number in numbers}
    missed = [
        Decided(number, *row)
        for number, start in positions.items()
        for row in log.rows("decisions", number, start, ends[number])
        if is_watched(row[2])
    ]
    found = {}
    for said, topic, partition, start, _ in unacknowledged:
        offset = log.find(topic.removeprefix(log.prefix), partition, start, said.key, said.value)
        if offset is not None:
            found[said.number] = offset
    input_ends = {(topic, number): log.end(topic, number) for topic in INPUT_TOPICS for number in numbers}
    return _Stands(log.facts, ends, input_ends, missed, found)


def _decisions_from(
    positions: Mapping[int, int], log: LogFile, *, is_new: bool
) -> tuple[list[Decided], dict[int, int]]:
    """Some decisions from these positions on, and the end offset of each partition. Raises LogError if one is
    missing.

    A new reader gets the kept decisions in place of archived ones, and so knows every call in the table. Any other
    reader may remember a dispatch whose answer is archived, and must not go on.
    """
    found: list[Decided] = []
    ends = {number: log.end("decisions", number) for number in positions}
    for number, start in positions.items():
        if start > ends[number]:
            raise LogError(
                f"{log.facts.decisions_topic}[{number}] ends at offset {ends[number]}, before {start}, where the "
                "reading was to go on: the log is an older copy, or another one"
            )
        expected = max(start, log.begin("decisions", number)) if is_new else start
        if expected > start:
            found += (Decided(number, *row) for row in log.kept_decisions(number, start))
        until = min(ends[number], expected + _BATCH)
        for row in log.rows("decisions", number, expected, until, whole=True):
            if row[0] != expected:
                break
            found.append(Decided(number, *row))
            expected += 1
        if expected < until:
            raise LogError(
                f"{log.facts.decisions_topic}[{number}] has no decision at offset {expected}, and has later ones: "
                "another program has deleted it. Restore the log from a copy"
            )
    if found:
        # A client must not act on a decision that a loss of power could undo, and no processor may be running.
        log.sync()
    return found, ends


def _unfinished_from(positions: Mapping[int, int], log: LogFile) -> tuple[list[Decided], dict[int, int]]:
    """The decisions about unfinished calls from these positions on, and the offsets up to which they were searched.

    The table is read after the end of the decisions. So a call that it shows as finished has no open dispatch, unless
    a later decision releases one.
    """
    found, next_offsets = list[Decided](), {}
    for number in range(log.facts.partition_count):
        start, begin = positions.get(number, 0), log.begin("decisions", number)
        until = log.end("decisions", number) - _READ_IN_FULL
        if until > max(start, begin):
            keys = {key for _, _, key, _ in log.unfinished_rows(number)} - {CHECKPOINT_KEY}
            rows = log.of_keys("decisions", number, start, until, keys, whole=False) if keys else ()
            found += (Decided(number, *row) for row in rows)
            next_offsets[number] = until
    if found:
        log.sync()  # as above
    return found, next_offsets


def _before(
    log: LogFile,
    found: CommittedDecision,
    enough: Callable[[CommittedDecision], bool],
    decision: Callable[[Decided], CommittedDecision],
) -> list[CommittedDecision]:
    """The decisions about the same incarnation of a call, from its first up to one that is `enough`."""
    about: list[CommittedDecision] = []
    for row in log.of_key("decisions", found.partition, found.decision.call_id.encode(), found.offset):
        one = decision(Decided(found.partition, *row))
        if one.decision.incarnation == found.decision.incarnation:
            about.append(one)
            if one.decision.call_seq == 1:
                break
    before: list[CommittedDecision] = []
    for one in reversed(about):
        before.append(one)
        if enough(one):
            break
    return before


def _records(log: LogFile, decoder: OutputDecoder) -> Iterator[CallRecord]:
    for number in range(log.facts.partition_count):
        for _, _, key, value in log.table_rows(number):
            if key != CHECKPOINT_KEY and not is_ledger_row(key):
                yield decoder.record(value)
