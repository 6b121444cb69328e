"""An attempt waits for its slot first, and is checked last. Each tool has one slot here."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced, is_refusal, this_call
from epochfence.clients.operator import Operator
from tests.support.logs.http_errors import raise_status
from tests.support.logs.shop import scene
from tests.support.replicas.on_call import escalate
from tests.support.replicas.small_pools import small_pools


@pytest.fixture(autouse=True)
def one_slot():
    with small_pools(1):
        yield


async def begun(work):
    task = asyncio.create_task(work)
    await asyncio.sleep(0.1)
    return task


@scene
async def test_the_wait_for_a_slot_is_not_part_of_the_timeout(shop):
    fence, add = await shop.replica()
    assert await asyncio.gather(*(shop.ask(fence, add, row, takes=2) for row in "abcde")) == [1] * 5
    assert asyncio.get_running_loop().time() >= 10


@scene
async def test_a_call_behind_a_stall_fails_after_its_timeout_and_needs_no_operator(shop):
    fence, add = await shop.replica(undo=None, before=None)
    await shop.ask(fence, add, "hangs", takes=50)
    async with asyncio.timeout(4):
        error = await shop.ask(fence, add, "waits")
    assert error.is_without_effect
    assert "overloaded" in str(error)
    await asyncio.sleep(100)
    assert (shop.started, shop.for_a_person()) == (["hangs"], shop.ids)
    assert await shop.ask(fence, add, "waits") == 1


@scene
async def test_wait_timeout_bounds_a_queue_that_moves(shop):
    add = shop.tool()
    fence = await shop.open(add, wait_timeout_ms=5_000)
    answers = await asyncio.gather(*(shop.ask(fence, add, row, takes=2) for row in "abcde"))
    assert sum(isinstance(answer, NotDone) for answer in answers) == 2
    assert len(shop.started) == 3


@scene
async def test_a_repeated_call_needs_no_slot_also_if_another_replica_makes_it_during_the_wait(shop):
    fence, add = await shop.replica()
    other = await shop.replica()
    await shop.ask(fence, add, "hangs", takes=50)
    waiting = await begun(shop.ask(fence, add, "a", step=70))
    assert await shop.ask(*other, "a", step=70) == 1
    assert await waiting == 1
    async with asyncio.timeout(1):
        assert await shop.ask(fence, add, "a", step=70) == 1


@scene
async def test_a_call_that_waits_for_a_slot_is_not_overtaken_on_its_resource(shop):
    add, ship = shop.tool(), shop.tool(name="ship")
    fence = await shop.open(add, ship)
    calls = [await begun(shop.ask(fence, tool, row, takes=2)) for tool, row in [(add, "b"), (add, "a"), (ship, "a")]]
    assert await asyncio.gather(*calls) == [1, 1, 2]


@scene
async def test_a_call_that_waits_for_its_resource_holds_no_slot(shop):
    add, ship = shop.tool(), shop.tool(name="ship")
    fence = await shop.open(add, ship)
    calls = [await begun(shop.ask(fence, tool, "a", takes=2)) for tool in (ship, add)]
    async with asyncio.timeout(1):
        assert await shop.ask(fence, add, "b") == 1
    await asyncio.gather(*calls)


@pytest.mark.parametrize("ends_by", ["cancellation", "rollback", "rollback elsewhere"])
@scene
async def test_a_call_that_is_given_up_in_the_queue_never_starts(shop, ends_by):
    fence, add = await shop.replica()
    other, _ = await shop.replica()
    first = await begun(shop.ask(fence, add, "a", takes=2, conversation="other"))
    waiting = await begun(shop.ask(fence, add, "b"))
    if ends_by == "cancellation":
        waiting.cancel()
    else:
        await (fence if ends_by == "rollback" else other).rollback("trip")
    await asyncio.wait([first, waiting])
    await shop.ask(fence, add, "c")
    assert shop.started == ["a", "c"]


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("meanwhile", ["nothing", "rollback", "operator"])
@scene
async def test_a_retry_is_checked_after_its_wait(shop, status, meanwhile):
    @fenced(undo=None, key=None, in_doubt="finish", idempotent=True, no_effect=is_refusal, timeout=30, settle=0)
    async def pay(order: str) -> str:
        shop.started.append(order)
        shop.ids.append(this_call().call_id)
        if shop.started == ["a"]:
            raise_status(status, retry_after=2)
        await asyncio.sleep(20)
        return "paid"

    fence = await shop.open(pay)
    calls = [await begun(shop.ask(fence, pay, order, conversation=order)) for order in "ab"]
    await asyncio.sleep(5)
    assert shop.started == ["a", "b"]
    if meanwhile == "rollback":
        await fence.rollback("a")
    if meanwhile == "operator":
        async with shop.cluster.connect() as connection:
            await escalate(shop.cluster, connection, shop.ids[0])
            assert [decision async for decision in Operator(connection, "on call").no_effect(shop.ids[0])]
    await asyncio.gather(*calls)
    await asyncio.sleep(100)
    assert shop.started == (["a", "b", "a"] if meanwhile == "nothing" else ["a", "b"])
