"""Processes that can stand still between any two steps, and their connections to the cluster in memory."""

import asyncio
import contextvars
from collections import defaultdict
from contextlib import asynccontextmanager

from epochfence.clients.planner_call import AbandonedStartRights
from epochfence.protocol.ledgers import HEAD, is_ledger_request
from epochfence.system.tasks import keep_in_empty_context
from epochfence.testing import VirtualTimeLoop

NETWORK_S = 0.005
SECONDS = ("current", "lagging", "new")
"""The kinds of a second replica. A new one starts from a snapshot, at the moment when it is needed."""
VIEW_LAG_S = 0.7
_MACHINE = keep_in_empty_context(contextvars.ContextVar("_MACHINE", default=None))


class Machine:
    """A process. Before its request number `stops_at` it stands still for `stops_for_s`; None is a crash."""

    def __init__(self, name, stops_at=None, stops_for_s=None, *, lags=False):
        self._lags = lags
        self.name, self.requests = name, []
        self.stopped = asyncio.Event()
        self._stops_at, self._stops_for_s = stops_at, stops_for_s
        self.held = None
        """The callbacks that came due while it stands still. None while it runs."""

    def stop_before(self, number, for_s):
        """Set the stop after the process has started."""
        self._stops_at, self._stops_for_s = number, for_s

    def start(self, work):
        context = contextvars.Context()
        context.run(_MACHINE.set, self)
        return asyncio.get_running_loop().create_task(work, context=context)

    async def request(self, what, send):
        """Send a request and return its answer. Once it has left, it arrives, whatever happens to the sender."""
        self.requests.append(what)
        if len(self.requests) - 1 == self._stops_at:
            self.stand_still()
            await asyncio.sleep(0)
        return await asyncio.shield(outside(_after(NETWORK_S, send)))

    def stand_still(self):
        self.held = []
        self.stopped.set()
        if self._stops_for_s is not None:
            asyncio.get_running_loop().call_later(self._stops_for_s, self.go_on, context=contextvars.Context())

    def go_on(self):
        held, self.held = self.held or [], None
        for callback, context in held:
            asyncio.get_running_loop().call_soon(callback, context=context)

    @asynccontextmanager
    async def connect(self, cluster):
        async with cluster.connect() as connection:
            append = connection.append

            def send(event):
                if _is_sent_at_start(event):  # a process that stops here has done nothing yet
                    return append(event)
                return self.request(_in_words(event), lambda: append(event))

            connection.append = send
            if self._lags:
                let_lag(connection, VIEW_LAG_S)
            yield connection


def let_lag(connection, seconds):
    """Delay each batch of the connection's readers. The answers to its own requests still come at once."""
    read = connection.read

    async def lagging(start):
        async for batch in read(start):
            await asyncio.sleep(seconds)
            yield batch

    connection.read = lagging


def _is_sent_at_start(event):
    if not is_ledger_request(event):
        return False
    return "/~locks" in event.call_id or (event.tool == HEAD and "/~tenants/" in event.call_id)


def _in_words(event):
    if is_ledger_request(event):
        return f"log: {event.tool} {event.call_id}"
    return f"log: {'question' if getattr(event, 'incarnation', 0) == -1 else type(event).__name__} {event.call_id}"


async def _after(seconds, send):
    await asyncio.sleep(seconds)
    return await send()


def outside(work):
    """Run work that belongs to no process."""
    task = asyncio.get_running_loop().create_task(work, context=contextvars.Context())
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


class MachinesLoop(VirtualTimeLoop):
    """Holds back the callbacks of a process that stands still."""

    def __init__(self):
        super().__init__()
        self._selector.select = self._jump_at_once  # no socket and no thread takes part

    def _jump_at_once(self, timeout=None):
        assert timeout is not None, "every task waits for ever"
        self.jump(max(timeout, 0))
        return []

    def call_soon(self, callback, *args, context=None):
        return self._gated(super().call_soon, callback, args, context)

    def call_at(self, when, callback, *args, context=None):
        schedule = super().call_at
        return self._gated(lambda *rest, context: schedule(when, *rest, context=context), callback, args, context)

    def _gated(self, schedule, callback, args, context):
        context = contextvars.copy_context() if context is None else context
        machine = context.get(_MACHINE)
        if machine is None:
            return schedule(callback, *args, context=context)

        def gate():
            if machine.held is not None:
                machine.held.append((gate, context))
            elif not handle.cancelled():
                callback(*args)

        handle = schedule(gate, context=context)
        return handle

    def run_in_executor(self, executor, func, *args):
        async def at_once():
            return func(*args)

        return self.create_task(at_once())


class RightsOfEachMachine:
    """Replaces the AbandonedStartRights that all planners of a process share."""

    def __init__(self):
        self._of = defaultdict(AbandonedStartRights)

    def __getattr__(self, name):
        return getattr(self._of[_MACHINE.get()], name)
