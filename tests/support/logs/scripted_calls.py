"""Replicas of `Calls` whose backend follows a script, and whose requests to the log can fail one by one.

`@scenario` runs a test in virtual time with a `Fleet`. The tool has a timeout of 10 s and a settle of 5 s.
"""

import asyncio
import inspect
import math
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from epochfence.calls import Calls, Identity, Request, Tool
from epochfence.clients.function_runner import NoEffect
from epochfence.errors import ClusterError, LogError
from epochfence.protocol import ledgers
from epochfence.protocol.admission import Parameters
from epochfence.stories.states import state_of_record
from epochfence.system.tasks import abandon
from epochfence.testing import MemoryCluster, run


def now():
    return asyncio.get_running_loop().time()


def about(seconds):
    """Virtual times, apart from the milliseconds that the code adds to its waits."""
    return pytest.approx(seconds, abs=0.02)


@dataclass(frozen=True)
class Reply:
    """One run of the tool, the undo or the lookup. The tool's effect `lands` after this time, or never."""

    takes: float = 0
    error: Callable[[], Exception] | None = None
    lands: float | None = 0
    answer: bytes = b"booked"

    async def play(self):
        await asyncio.sleep(self.takes)
        if self.error is not None:
            raise self.error()
        return self.answer


FAILS = Reply(error=ConnectionError)
REQUEST_LOST = Reply(error=ConnectionError, lands=None)
REFUSES = Reply(error=lambda: NoEffect(b"sold out"), lands=None)
HANGS = Reply(takes=1e9)


class Script:
    """A function of the backend. Each run takes the next of `replies`, and succeeds at once if none is left."""

    def __init__(self):
        self.replies = []
        self.times = []

    def take(self):
        self.times.append(now())
        return self.replies.pop(0) if self.replies else Reply()


def to_ledger(prefix, action=ledgers.APPEND):
    return lambda event: event.call_id.startswith(ledgers.LEDGER_PREFIX + prefix) and event.tool == action


def of_type(kind, **fields):
    return lambda event: isinstance(event, kind) and all(getattr(event, name) == fields[name] for name in fields)


def any_event(event):
    return True


@dataclass
class Fault:
    """Hits `times` matching events after the first `skip`. With `is_written`, only the acknowledgement is hit."""

    matches: Callable[[object], bool]
    reply: Reply
    skip: int = 0
    times: float = 1
    is_written: bool = False
    seen: int = 0

    @property
    def has_hit(self):
        return self.seen > self.skip

    def hit(self, event):
        if not self.matches(event):
            return False
        self.seen += 1
        return self.skip < self.seen <= self.skip + self.times


class Replica:
    """One process with the tool `book`."""

    def __init__(self, fleet, connection, tool):
        self.connection = connection
        self.tool = tool
        self.faults = []
        self._fleet = fleet
        self._closing = asyncio.Event()
        self._append = connection.append
        connection.append = self._append_with_faults

    async def open(self, **options):
        async def live():
            async with Calls.open(self.connection, [self.tool], **options) as calls:
                opened.set_result(calls)
                await self._closing.wait()

        opened = asyncio.get_running_loop().create_future()
        self._life = asyncio.create_task(live())
        self.calls = await opened
        await self.calls.until_log_is_read()

    async def close(self):
        self._closing.set()
        await self._life

    async def crash(self):
        self.connection.close()
        abandon([*self.calls.tasks, self._life])
        await asyncio.gather(self._life, return_exceptions=True)

    def fail(self, matches, **when):
        self.faults.append(Fault(matches, Reply(error=lambda: ClusterError("the log is away")), **when))
        return self.faults[-1]

    def fail_for(self, seconds, matches=any_event, **when):
        until_s = now() + seconds
        self.fail(lambda event: now() < until_s and matches(event), times=math.inf, **when)

    def delay(self, matches, seconds, **when):
        self.faults.append(Fault(matches, Reply(takes=seconds), **when))
        return self.faults[-1]

    async def _append_with_faults(self, event):
        hits = [fault for fault in self.faults if fault.hit(event)]
        if not hits:
            return await self._append(event)
        place = await self._append(event) if hits[0].is_written else None
        await hits[0].reply.play()
        return place or await self._append(event)

    def request(self, call_id, seat=None, **options):
        """A request for a seat, which by default has the name of the call."""
        usual = {"execute": self._fleet.book, "identity": Identity(call_id), "conversation": "trip"}
        return Request(self.tool, (seat or call_id).encode(), **usual | options)

    async def book(self, call_id, seat=None, **options):
        return (await self.calls.run(self.request(call_id, seat, **options))).outcome

    async def start(self, call_id, seat=None, **options):
        """Let a call run for 1 s, and return its caller's task."""
        caller = asyncio.create_task(self.book(call_id, seat, **options))
        caller.add_done_callback(lambda _: caller.cancelled() or caller.exception())
        await asyncio.sleep(1)
        return caller


def delete_opening(replica, call_id):
    async def read_unless_deleted(*place):
        call = await read_call(*place)
        if call.call_id == call_id:
            raise LogError("deleted")
        return call

    read_call = replica.connection.tool_call
    replica.connection.tool_call = read_unless_deleted


class Fleet:
    """A log, its replicas, and a backend that deduplicates by idempotency key."""

    def __init__(self, stack, lines, parameters):
        self.cluster = MemoryCluster(1, parameters=parameters)
        self.tool, self.undo, self.lookup = Script(), Script(), Script()
        self.replicas = []
        self.released = []
        """The seats that undos have removed, in order."""
        self._bookings = {}
        self._stack = stack
        self._lines = lines

    async def replica(self, *, lookup=False, wait_timeout_ms=120_000, **options):
        usual = {"name": "book", "undo": self._release, "timeout_ms": 10_000, "settle_ms": 5_000}
        tool = Tool(lookup=self._find if lookup else None, **usual | options)
        replica = Replica(self, await self._stack.enter_async_context(self.cluster.connect()), tool)
        await replica.open(wait_timeout_ms=wait_timeout_ms)
        self._stack.push_async_callback(replica.crash)
        self.replicas.append(replica)
        return replica

    async def crash_in_call(self, call_id, reply=HANGS, **options):
        """A new replica dies 1 s after its tool has started."""
        self.tool.replies.insert(0, reply)
        doomed = await self.replica(**options)
        await doomed.start(call_id)
        await doomed.crash()

    async def book(self, call):
        reply = self.tool.take()
        booking = {call.idempotency_key: call.arguments.decode()}
        if reply.lands:
            asyncio.get_running_loop().call_later(reply.lands, self._bookings.update, booking)
        elif reply.lands is not None:
            self._bookings.update(booking)
        return await reply.play()

    async def _release(self, effect):
        await self.undo.take().play()
        if effect.idempotency_key in self._bookings:
            self.released.append(self._bookings.pop(effect.idempotency_key))

    async def _find(self, effect):
        is_found = effect.idempotency_key in self._bookings
        await self.lookup.take().play()
        return b"found" if is_found else None

    @property
    def seats(self):
        return list(self._bookings.values())

    @property
    def states(self):
        return {record.call_id: state_of_record(record) for record in self.cluster.records()}

    def count_lines(self, text):
        return sum(text in line["event"] for line in self._lines)


def play(test, **parameters):
    """Run `test(fleet)`, and return its result. Each fault must have hit, and the log must verify."""

    async def main():
        async with AsyncExitStack() as stack:
            fleet = Fleet(stack, stack.enter_context(capture_logs()), Parameters(**parameters))
            result = await test(fleet)
        assert all(fault.has_hit for replica in fleet.replicas for fault in replica.faults)
        assert fleet.cluster.prove().holds
        return result

    return run(main())


def scenario(test=None, **parameters):
    """Make a test of a coroutine function whose first parameter is the fleet. `parameters` are the processor's."""
    if test is None:
        return lambda test: scenario(test, **parameters)

    def played(**fixtures):
        play(lambda fleet: test(fleet, **fixtures), **parameters)

    played.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return played
