"""A TCP proxy in front of each broker that knows Kafka's frames: it delays, swallows and cuts, one kind of request
or all.

A frame is its length (4 bytes), then of a request: api key (2), api version (2), correlation id (4); of an answer:
correlation id (4).
"""

import asyncio
import struct
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from types import TracebackType
from typing import Any

_UNKNOWN_SERVER_ERROR = -1
_NOT_COORDINATOR = 16
_METADATA, _FLEXIBLE_METADATA = 3, 9
_SAYS_NOBODY_S = 0.6
"""Long enough for every client to ask."""
PRODUCE, FETCH, INIT_PRODUCER_ID, ADD_OFFSETS_TO_TXN, END_TXN, TXN_OFFSET_COMMIT = 0, 1, 22, 25, 26, 28
OFFSET_FETCH, FIND_COORDINATOR, JOIN_GROUP = 9, 10, 11


class Fault(Enum):
    """What happens to a request of the kind that is waited for."""

    ANSWER_HELD = auto()
    """It is forwarded; its answer comes `seconds` later."""
    CUT_BEFORE_ANSWER = auto()
    """It is forwarded; when its answer is there, the client's connection is cut instead."""
    REQUEST_LATE = auto()
    """The client's connection is cut; the request reaches the broker all the same, `seconds` later."""
    REQUEST_HELD = auto()
    """It and all that follows on its connection reach the broker `seconds` later, though the client hang up."""
    FETCH_REFUSED = auto()
    """A fetch is answered UNKNOWN_SERVER_ERROR for its first partition."""
    NOT_COORDINATOR = auto()
    """An OffsetFetch is answered NOT_COORDINATOR."""


@dataclass
class Trap:
    """A fault for the next `times` requests with this api key. `sprung` counts them."""

    api_key: int
    fault: Fault
    seconds: float = 0.0
    times: int = 1
    sprung: int = 0
    when_forwarded: Callable[[], None] | None = None
    """Called, from the proxy's thread, when the request was given to the broker."""
    over: threading.Event = field(default_factory=threading.Event)
    """Set when all of them have had their fault."""


class Proxy:
    """Listens on a port for each broker and carries frames to and fro. As a context manager it runs in a thread."""

    def __init__(self, nodes: Iterable[int]) -> None:
        self.ports = dict.fromkeys(nodes, 0)
        """Where it listens for each broker, once it has started."""
        self.targets: dict[int, int] = {}
        """The port of each broker's own listener; to be set before a client comes."""
        self.delay_s = 0.0
        """Each frame, both ways, comes so much later."""
        self.bytes_a_second: float | None = None
        """Of each connection to a broker; None: as fast as it goes."""
        self.says_nobody = False
        """Metadata name no broker, as those of a lone broker that stops do for some milliseconds."""
        self.idle_s: float | None = None
        """A connection that carried nothing for so long is closed, as load balancers do; None: never."""
        self.forgets_after_s: float | None = None
        """A connection that carried nothing for so long stays open and carries nothing more, as behind a firewall."""
        self.ended = 0
        """Connections that have ended, whoever ended them."""
        self._traps: list[Trap] = []
        self.writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed_to_all = False
        self._flowing = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="proxy", daemon=True)

    def __enter__(self) -> "Proxy":
        self._thread.start()
        self._call(self._listen())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._call(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def bootstrap_servers(self) -> str:
        """The brokers, by way of this proxy."""
        return ",".join(f"127.0.0.1:{port}" for port in self.ports.values())

    # ---- faults ---------------------------------------------------------------------------------------------------

    def set_trap(self, trap: Trap) -> Trap:
        """From now on wait for such a request."""
        self._loop.call_soon_threadsafe(self._traps.append, trap)
        return trap

    def cut(self, for_s: float = 0.0) -> None:
        """Cut every connection, and let none be made for so long."""
        self._closed_to_all = for_s > 0
        self._call(self._cut())
        time.sleep(for_s)
        self._closed_to_all = False

    def swallow(self, for_s: float) -> None:
        """Nothing comes through, and no connection is cut: what was sent meanwhile comes later."""
        self._loop.call_soon_threadsafe(self._flowing.clear)
        time.sleep(for_s)
        self._loop.call_soon_threadsafe(self._flowing.set)

    def stop_as_a_lone_broker(self, away_s: float) -> None:
        """What a client sees of a lone broker that is told to stop and is started again, but for its data."""
        self.says_nobody = True
        self.cut()  # whoever has lost a connection asks for metadata
        time.sleep(_SAYS_NOBODY_S)
        self.cut(away_s)
        self.says_nobody = False

    def calm(self) -> None:
        """No fault any more."""
        self.delay_s, self.bytes_a_second, self.says_nobody, self.idle_s = 0.0, None, False, None
        self.forgets_after_s = None
        self._loop.call_soon_threadsafe(self._traps.clear)

    # ---- carrying -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def _call(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(30)

    async def _listen(self) -> None:
        self._flowing.set()
        for node, port in self.ports.items():
            server = await asyncio.start_server(self._accepts(node), "127.0.0.1", port)
            self.ports[node] = server.sockets[0].getsockname()[1]

    def _accepts(self, node: int) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]:
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if self._closed_to_all:
                writer.close()
                return
            with suppress(OSError, asyncio.CancelledError):
                theirs = await asyncio.open_connection("127.0.0.1", self.targets[node])
                await _Connection(self, (reader, writer), theirs).run()
            writer.close()

        return accept

    def keep(self, work: Coroutine[Any, Any, None]) -> None:
        """Run beside what goes on, and remember it, for the loop itself does not."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def trap_for(self, api_key: int) -> Trap | None:
        """The trap that this request springs."""
        for trap in self._traps:
            if trap.api_key == api_key and trap.sprung < trap.times:
                trap.sprung += 1
                return trap
        return None

    async def pace(self, size: int) -> None:
        """Wait as long as the faults ask a frame to wait."""
        await self._flowing.wait()
        wait_s = self.delay_s + (size / self.bytes_a_second if self.bytes_a_second else 0.0)
        if wait_s:
            await asyncio.sleep(wait_s)

    async def _cut(self) -> None:
        for writer in list(self.writers):
            writer.transport.abort()

    async def _end(self) -> None:
        await self._cut()
        for task in asyncio.all_tasks():
            if task is not asyncio.current_task():
                task.cancel()


Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _Connection:
    """One client's connection and the one to the broker that belongs to it."""

    def __init__(self, proxy: Proxy, client: Ends, broker: Ends) -> None:
        self._proxy = proxy
        self._from_client, self._to_client = client
        self._from_broker, self._to_broker = broker
        self._awaited: dict[int, Trap] = {}
        """By correlation id: the answers that a trap waits for."""
        self._metadata: set[int] = set()
        """The correlation ids of questions for metadata."""
        self._late = False
        """The client is cut off, and its last request is still to be given to the broker."""
        self._carried_s = time.monotonic()
        """When it carried the last frame."""

    async def run(self) -> None:
        self._proxy.writers.add(self._to_client)
        ways = [asyncio.create_task(way) for way in (self._requests(), self._answers(), self._idles())]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
            self._proxy.writers.discard(self._to_client)
            self._proxy.ended += 1
            self._to_client.transport.abort()
            if not self._late:
                self._to_broker.close()

    async def _idles(self) -> None:
        """Comes to its end when the connection was idle for too long."""
        while self._proxy.idle_s is None or time.monotonic() - self._carried_s < self._proxy.idle_s:
            await asyncio.sleep(0.1)

    def _is_forgotten(self) -> bool:
        after_s = self._proxy.forgets_after_s
        return after_s is not None and time.monotonic() - self._carried_s > after_s

    async def _requests(self) -> None:
        while (frame := await _frame(self._from_client)) is not None:
            if self._is_forgotten():
                continue
            self._carried_s = time.monotonic()
            api_key, version, correlation_id = struct.unpack_from(">hhi", frame, 4)
            if api_key == _METADATA and version >= _FLEXIBLE_METADATA:
                self._metadata.add(correlation_id)
            trap = self._proxy.trap_for(api_key)
            if trap is not None and trap.fault is Fault.REQUEST_LATE:
                self._late = True
                self._proxy.keep(self._deliver(frame, trap, trap.seconds))
                return
            if trap is not None and trap.fault is Fault.REQUEST_HELD:
                await asyncio.sleep(trap.seconds)
                if self._from_client.at_eof():
                    self._late = True
                    self._proxy.keep(self._deliver(frame, trap))
                    return
                _is_over(trap)
            elif trap is not None:
                self._awaited[correlation_id] = trap
            await self._proxy.pace(len(frame))
            self._to_broker.write(frame)
            await self._to_broker.drain()
            if trap is not None and trap.when_forwarded is not None:
                trap.when_forwarded()

    async def _deliver(self, frame: bytes, trap: Trap, after_s: float = 0.1) -> None:
        """Give the broker the last request of a client that has gone, when nobody else listens to the broker."""
        await asyncio.sleep(after_s)
        with suppress(OSError):
            self._to_broker.write(frame)
            await self._to_broker.drain()
            await asyncio.wait_for(_frame(self._from_broker), 10)
        self._to_broker.close()
        _is_over(trap)

    async def _answers(self) -> None:
        while (frame := await _frame(self._from_broker)) is not None:
            if self._is_forgotten():
                continue
            self._carried_s = time.monotonic()
            (correlation_id,) = struct.unpack_from(">i", frame, 4)
            trap = self._awaited.pop(correlation_id, None)
            if trap is not None:
                try:
                    if trap.fault is Fault.ANSWER_HELD:
                        await asyncio.sleep(trap.seconds)
                finally:  # also where the client has hung up meanwhile
                    _is_over(trap)
                if trap.fault is Fault.CUT_BEFORE_ANSWER:
                    return
                frame = _with_error(frame, trap.fault)
            if correlation_id in self._metadata:
                self._metadata.discard(correlation_id)
                frame = _without_brokers(frame) if self._proxy.says_nobody else frame
            await self._proxy.pace(len(frame))
            self._to_client.write(frame)
            await self._to_client.drain()


def _is_over(trap: Trap) -> None:
    if trap.sprung >= trap.times:
        trap.over.set()


def _with_error(answer: bytes, fault: Fault) -> bytes:
    if fault is Fault.FETCH_REFUSED:
        return _refused(answer)
    if fault is Fault.NOT_COORDINATOR:
        # From version 8 on, the answer ends with the group's error and two empty lists of tags.
        return answer[:-4] + struct.pack(">h", _NOT_COORDINATOR) + answer[-2:]
    return answer


def _refused(fetched: bytes) -> bytes:
    """The answer to a fetch (version 13 or newer, few topics and partitions) with an error for the first partition."""
    # Length, correlation id, tags; throttle time, error, session; a topic's id, a partition's number: bytes of each.
    at = (4 + 4 + 1) + (4 + 2 + 4) + (1 + 16) + (1 + 4)
    return fetched[:at] + struct.pack(">h", _UNKNOWN_SERVER_ERROR) + fetched[at + 2 :]


def _without_brokers(metadata: bytes) -> bytes:
    """The answer to a question for metadata, with an empty list of brokers."""
    begin = at = 4 + 4 + 1 + 4  # length, correlation id, tags, throttle time
    count, at = _varint(metadata, at)
    for _ in range(count - 1):
        size, at = _varint(metadata, at + 4)  # the node's id, then its host
        size, at = _varint(metadata, at + size - 1 + 4)  # its port, then its rack
        at += max(size - 1, 0) + 1  # and tags
    body = metadata[4:begin] + b"\x01" + metadata[at:]
    return struct.pack(">i", len(body)) + body


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        value |= (data[at] & 0x7F) << shift
        shift, at = shift + 7, at + 1
        if data[at - 1] < 0x80:
            return value, at


async def _frame(reader: asyncio.StreamReader) -> bytes | None:
    """A whole frame with its length; None when the connection has ended."""
    try:
        head = await reader.readexactly(4)
        return head + await reader.readexactly(struct.unpack(">i", head)[0])
    except (asyncio.IncompleteReadError, OSError):
        return None
