"""A step is retried with its calls in other orders, and with some left out."""

import asyncio
import itertools

import pytest

from epochfence.agents import fenced
from tests.support.logs.shop import scene
from tests.support.logs.steps import nothing, step

ORDERS = [order for size in (1, 2, 3) for order in itertools.permutations("abc", size)]


@pytest.mark.parametrize("at_once", [False, True])
@scene
async def test_a_repeated_step_finds_its_calls_in_any_order_and_with_any_left_out(shop, at_once):
    paid = []

    @fenced(undo=nothing)
    async def pay(person: str, number: int) -> str:
        paid.append((number, person))
        return person

    fence = await shop.open(pay)
    for number, tries in enumerate(itertools.product(ORDERS[::2], ORDERS)):
        for order in (*tries, "cba"):
            with step(fence, number):
                calls = [pay(person, number) for person in order]
                assert list(order) == (await asyncio.gather(*calls) if at_once else [await call for call in calls])
    assert len(paid) == len(set(paid)) == 3 * (number + 1)
