"""A step is retried with its calls in other orders, and with some left out."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from epochfence.agents import ToolChangedError, fenced
from tests.support.logs.shop import scene
from tests.support.logs.steps import nothing, step

ORDERS = [order for size in (1, 2, 3) for order in itertools.permutations("abc", size)]


def list_refused(order, earlier, at_once):
    """A new call is refused while an earlier try's call has not been asked for again."""
    asked = [order if at_once else order[:place] for place in range(len(order))]
    return [one for one, known in zip(order, asked, strict=True) if one not in earlier and not earlier <= set(known)]


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("key", [None, ("person", "number")])
@pytest.mark.parametrize("at_once", [False, True])
@scene
async def test_a_repeated_step_finds_its_calls_in_any_order_and_with_any_left_out(shop, at_once, key):
    paid = []

    @fenced(undo=nothing, key=key)
    async def pay(person: str, number: int) -> str:
        paid.append((number, person))
        return person

    async def try_to_pay(person, number):
        with suppress(ToolChangedError):
            return await pay(person, number)

    fence = await shop.open(pay)
    for number, tries in enumerate(itertools.product(ORDERS[::2], ORDERS)):
        for order in (*tries, "cba"):
            earlier = {person for other, person in paid if other == number}
            refused = [] if key else list_refused(order, earlier, at_once)
            with step(fence, number):
                calls = [try_to_pay(person, number) for person in order]
                results = await asyncio.gather(*calls) if at_once else [await call for call in calls]
            assert results == [None if person in refused else person for person in order]
    assert len(paid) == len(set(paid))
