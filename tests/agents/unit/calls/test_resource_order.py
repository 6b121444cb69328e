"""The calls of one process get a resource in the order in which they ask for it."""

import asyncio

import pytest

from epochfence import Fence, fenced
from epochfence.testing import MemoryCluster, run


async def order_of_calls(gap, steps):
    """Starts pairs of calls, with `gap` iterations of the event loop between the pairs."""
    done, tasks = [], []

    @fenced(undo=None, key=None, resource=lambda args: "account")
    async def pay(number: int) -> None:
        done.append(number)

    async def own_step(number):
        with fence.step(f"order {number}", step=1, tool_call_id="a"):
            await pay(number)

    async with Fence.open([pay], connection=MemoryCluster().connect(), tenant=None) as fence:
        with fence.step("order", step=1, tool_call_id="a"):
            for number in range(6):
                tasks.append(asyncio.create_task(pay(number) if steps == "one" else own_step(number)))
                for _ in range(gap if number % 2 else 1):
                    await asyncio.sleep(0)
            await asyncio.gather(*tasks)
    return done


@pytest.mark.parametrize("steps", ["one", "several"])
def test_no_call_overtakes_one_that_has_found_the_resource_busy(steps):
    orders = {gap: run(order_of_calls(gap, steps)) for gap in range(50)}
    assert {gap: order for gap, order in orders.items() if order != list(range(6))} == {}


def test_a_call_that_is_cancelled_at_any_moment_gives_up_its_place():
    async def scene(iterations):
        @fenced(undo=lambda undo: None, resource=lambda args: "account")
        async def pay(number: int) -> int:
            await asyncio.sleep(1)
            return number

        async with Fence.open([pay], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("order", step=1, tool_call_id="a"):
                first, second, third = (asyncio.create_task(pay(number)) for number in range(3))
                for _ in range(iterations):
                    await asyncio.sleep(0)
                second.cancel()
                async with asyncio.timeout(2.5):
                    assert await asyncio.gather(first, third) == [0, 2]

    for iterations in range(40):
        run(scene(iterations))
