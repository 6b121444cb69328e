"""Plain functions in real threads, with one thread for each tool."""

import asyncio
import threading
from functools import wraps

import pytest

from epochfence.agents import Fence, NotDone, fenced
from epochfence.clients import Planner
from epochfence.clients.function_runner import call_function, run_in_owner_thread
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import Shop


@pytest.fixture(autouse=True)
def one_thread(monkeypatch):
    monkeypatch.setattr("epochfence.system.threads.MAX_THREADS_PER_TOOL", 1)


class Stall:
    """A backend that answers when the `with` block ends."""

    def __init__(self):
        self.requests = []
        self._ends = threading.Event()

    def request(self, what):
        self.requests.append(what)
        assert self._ends.wait(60)

    async def until_entered(self):
        while not self.requests:
            await asyncio.sleep(0.001)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._ends.set()


def in_real_time(test):
    def played():
        async def play():
            shop = Shop()
            async with shop.stack, asyncio.timeout(30):
                await test(shop)

        asyncio.run(play())

    return played


def call(shop, fence, tool, *args):
    return asyncio.create_task(shop.ask(fence, asyncio.to_thread, tool, *args))


@in_real_time
async def test_a_stalled_tool_holds_up_only_its_own_calls(shop):
    @fenced(undo=None, key=None)
    def ship(order: int) -> None:
        stall.request(order)

    @fenced(undo=None, key=None)
    def mail() -> str:
        return "sent"

    fence = await shop.open(ship, mail)
    with Stall() as stall:
        calls = [call(shop, fence, ship, order) for order in (1, 2)]
        await stall.until_entered()
        assert await call(shop, fence, mail) == "sent"
        assert len(stall.requests) == 1
    assert await asyncio.gather(*calls) == [None, None]


@in_real_time
async def test_tools_that_call_each_other_do_not_deadlock(shop):
    both_run = threading.Barrier(2, timeout=30)

    @fenced(undo=None, key=None)
    def ping(depth: int) -> int:
        both_run.wait()
        return depth and pong(depth - 1) + 1

    @fenced(undo=None, key=None)
    def pong(depth: int) -> int:
        both_run.wait()
        return depth and ping(depth - 1) + 1

    fence = await shop.open(ping, pong)
    assert await asyncio.gather(call(shop, fence, ping, 3), call(shop, fence, pong, 3)) == [3, 3]


@in_real_time
async def test_a_coroutine_behind_a_plain_function_holds_no_slot(shop):
    all_run = asyncio.Barrier(4)

    async def meet(order: int) -> None:
        await all_run.wait()

    decorated = fenced(undo=None, key=None, name="decorated")(wraps(meet)(lambda order: meet(order)))
    reading = fenced(undo=lambda undo: None, resource=lambda args: args["order"], before=lambda args: 0)(meet)
    fence = await shop.open(decorated, reading)
    calls = [shop.ask(fence, tool, order) for tool in (decorated, reading) for order in (1, 2)]
    assert await asyncio.gather(*calls) == [None] * 4


@in_real_time
async def test_a_stalled_lookup_holds_up_only_those_of_its_tool(shop):
    def find(lost):
        if lost.args["order"] < 3:
            stall.request(lost.args["order"])
        return "found"

    async def loses_answer(order: int) -> str:
        raise ConnectionResetError

    ship, mail = (
        fenced(undo=None, key=None, lookup=find, settle=10, name=name)(loses_answer) for name in ("ship", "mail")
    )
    fence = await shop.open(ship, mail)
    with Stall() as stall:
        calls = asyncio.gather(*(shop.ask(fence, ship, order) for order in (1, 2)))
        await stall.until_entered()
        assert await shop.ask(fence, mail, 3) == "found"
        assert len(stall.requests) == 1
    assert await calls == ["found", "found"]


@in_real_time
async def test_a_function_that_has_waited_for_its_thread_is_checked(shop):
    async def is_closed():
        raise LookupError

    with Stall() as stall:
        first = asyncio.create_task(run_in_owner_thread("tool", lambda: stall.request(1)))
        second = asyncio.create_task(run_in_owner_thread("tool", lambda: stall.request(2), is_closed))
        await stall.until_entered()
        first.cancel()
    with pytest.raises(LookupError):
        await second
    assert stall.requests == [1]


@in_real_time
async def test_stop_iteration_leaks_no_slot(shop):
    for _ in range(2):
        with pytest.raises(RuntimeError):
            await call_function(next, iter([]))


@in_real_time
async def test_a_planners_tool_that_is_cancelled_in_the_queue_never_starts(shop):
    def ship(run):
        stall.request(run.call_id)

    def mail(run):
        return "sent"

    async with shop.cluster.connect() as connection, Planner(connection, "agent") as planner:
        with Stall() as stall:
            calls = asyncio.gather(*(planner.run(ship, call_id=call_id) for call_id in "abc"))
            await stall.until_entered()
            assert (await planner.run(mail)).payload == b"sent"
            cancelled = min(set("abc") - set(stall.requests))
            await planner.cancel(cancelled)
        await calls
    assert set(stall.requests) == set("abc") - {cancelled}


def test_a_tool_does_not_start_after_its_deadline_in_a_loop_that_was_blocked():
    started, is_given_up = [], threading.Event()

    @fenced(undo=lambda undo: is_given_up.set(), timeout=0.3, settle=0)
    async def ship() -> None:
        started.append(True)

    async def main():
        asyncio.get_running_loop().call_soon(is_given_up.wait, 10)
        with fence.step("trip", step=1, tool_call_id="a"), pytest.raises(NotDone):
            await ship()

    with Fence.start([ship], connection=MemoryCluster().connect(), tenant=None) as fence:
        asyncio.run(main())
    assert not started
