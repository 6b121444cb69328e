"""An undo waits first and checks last, and it never waits for the functions of another tool."""

import asyncio
import threading

import pytest

from epochfence.agents import fenced
from epochfence.calls.undoing import compensation
from epochfence.calls.undoing.undo_slots import UndoSlots
from epochfence.clients import Compensator, MemoryJournal, Planner, function_runner
from epochfence.clients.function_runner import call_function
from epochfence.clients.operator import Operator
from epochfence.system import threads
from epochfence.system.thread_pool import ThreadPool
from tests.support.logs.shop import scene
from tests.support.replicas.on_call import escalate
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def one_slot(monkeypatch):
    monkeypatch.setattr(compensation, "_MAX_CONCURRENT_UNDOS_PER_TOOL", 1)


@pytest.mark.parametrize("waits_for", ["slot", "lookup"])
@pytest.mark.parametrize("resolve", [Operator.keep, Operator.no_effect])
@scene
async def test_an_undo_does_not_begin_after_an_operator_has_closed_its_call(shop, waits_for, resolve):
    charges, is_back, is_stalled = set(), asyncio.Event(), False

    async def refund(undo):
        if undo.args["order"] == 2:
            await is_back.wait()
        if not is_back.is_set():
            raise ConnectionRefusedError
        charges.discard(undo.args["order"])

    async def find(call):
        if is_stalled:
            await is_back.wait()

    @fenced(undo=refund, lookup=find, timeout=2, settle=0)
    async def charge(order: int) -> None:
        charges.add(order)
        raise ConnectionResetError

    fence = await shop.open(charge)
    await shop.ask(fence, charge, 1)
    await eventually(shop.for_a_person, timeout_s=5_000, poll_s=1)
    (call_id,) = shop.for_a_person()
    is_stalled = waits_for == "lookup"
    if waits_for == "slot":
        await shop.ask(fence, charge, 2)
    await asyncio.sleep(60)
    async with shop.cluster.connect() as connection:
        assert [decision async for decision in resolve(Operator(connection, "on call"), call_id)]
    is_back.set()
    await asyncio.sleep(1_000)
    assert charges == {1}


@pytest.mark.parametrize("resolve", [Operator.keep, Operator.no_effect])
@pytest.mark.parametrize("undo_s", [5, 25])
@scene
async def test_a_running_undo_keeps_its_resource_after_an_operator_has_closed_its_call(shop, resolve, undo_s):
    row, undoing = {"value": "old"}, []

    async def write_back(undo):
        undoing.append(undo.run.call_id)
        await asyncio.sleep(undo_s)
        row["value"] = undo.before

    async def read(args):
        return row["value"]

    @fenced(undo=write_back, resource=lambda args: "row", before=read, timeout=30, settle=0)
    async def write(value: str) -> None:
        row["value"] = value
        if value == "lost":
            raise ConnectionResetError

    fence = await shop.open(write)
    await shop.ask(fence, write, "lost")
    await eventually(lambda: undoing, timeout_s=5_000, poll_s=1)
    async with shop.cluster.connect() as connection:
        await escalate(shop.cluster, connection, undoing[0])
        assert [decision async for decision in resolve(Operator(connection, "on call"), undoing[0])]
    async with asyncio.timeout(undo_s + 5):
        await shop.ask(fence, write, "new")
    await asyncio.sleep(1_000)
    assert row == {"value": "new"}


@scene
async def test_an_undo_whose_lookup_outlasts_its_lease_spares_the_next_call(shop):
    async def stalls(call):
        await asyncio.sleep(100)

    slow_fence, slow_add = await shop.replica(lookup=stalls)
    fence, add = await shop.replica()
    await shop.ask(slow_fence, slow_add, "a", lands=1)
    assert await shop.ask(fence, add, "a", 7) == 7
    await asyncio.sleep(1_000)
    assert shop.changed == {"a": 7}


@scene
async def test_a_slow_lookup_alone_does_not_keep_the_undo_from_running(shop):
    async def stalls(call):
        await asyncio.sleep(50)

    fence, add = await shop.replica(lookup=stalls)
    await shop.ask(fence, add, "a", lands=1)
    await asyncio.sleep(60)
    assert shop.changed == {}


@scene
async def test_a_stalled_backend_does_not_hold_up_the_undo_of_another_tool(shop):
    async def stalls(undo):
        await asyncio.sleep(100)

    add, ship = shop.tool(), shop.tool(undo=stalls, name="ship")
    fence = await shop.open(add, ship)
    await shop.ask(fence, add, "a")
    await shop.ask(fence, ship, "b", lands=1, conversation="other")
    await asyncio.sleep(2)
    async with asyncio.timeout(5):
        await fence.rollback("trip")
    assert shop.rows["a"] == 0


@pytest.fixture
def full_pools(monkeypatch):
    released = threading.Event()
    pool = ThreadPool(1, "epochfence-full")
    pool.submit(released.wait)
    monkeypatch.setattr(function_runner._tool_threads, "pool", pool)
    yield
    released.set()


@pytest.mark.usefixtures("full_pools")
@scene
async def test_a_plain_undo_needs_no_thread_of_the_tools(shop):
    fence, add = await shop.replica(undo=lambda undo: shop.rows.clear())
    await shop.ask(fence, add, "a")
    await fence.rollback("trip")
    assert shop.changed == {}


@pytest.mark.usefixtures("full_pools")
@scene
async def test_a_compensators_plain_function_needs_no_thread_of_the_tools(shop):
    async with (
        shop.cluster.connect() as connection,
        Compensator(connection, shop.undone.append, journal=MemoryJournal(), settle_ms=None),
        Planner(connection, "agent") as planner,
    ):
        permit = await planner.open("reserve", runner="agent")
        await planner.give_up(permit)
        await planner.settled(permit.call_id, within_ms=30_000)
    assert len(shop.undone) == 1


def test_hung_threads_make_the_next_undo_wait_before_its_slot(monkeypatch):
    monkeypatch.setattr(threads, "MAX_THREADS_PER_TOOL", 2)

    async def main():
        slots, released, entered = UndoSlots(concurrency=1), threading.Event(), []

        async def undo():
            async with slots.acquire():
                entered.append(released.is_set())
                await call_function(released.wait, 60)

        for _ in range(2):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await undo()
        third = asyncio.create_task(undo())
        await asyncio.sleep(0)
        released.set()
        await third
        return entered

    assert asyncio.run(main()) == [False, False, True]
