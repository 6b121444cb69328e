"""Random nestings of transactions that share keyed calls, with each way to roll them back."""

import asyncio
import random
from contextlib import suppress

import pytest

from tests.support.logs.shared_calls import book, by_row, give_up, previewed
from tests.support.logs.shop import scene


def some_block(chance, depth=3):
    nested = (depth and chance.random() < 0.5 for _ in range(chance.randint(1, 3)))
    return [some_block(chance, depth - 1) if is_nested else chance.choice("ab") for is_nested in nested]


BLOCKS = [[["a"], "a"], [[["a"], "a"], "a"], [[["a"]], "b", "a"], *(some_block(random.Random(n)) for n in range(12))]


@pytest.mark.rotating(one_in=4, each="block")
@pytest.mark.parametrize("block", BLOCKS, ids=str)
@pytest.mark.parametrize("way", ["exception", "rollback", "undo", "person"])
@scene
async def test_calls_that_are_shared_within_a_transaction_go_with_it(shop, block, way):
    shop.may_answer_early = False  # so each call is undone once
    fence, add = await shop.replica(key=by_row)
    with suppress(LookupError):
        await book(fence, add, block, then=give_up if way == "exception" else lambda: None)
    if way == "rollback":
        assert (await fence.rollback("trip")).not_undone == []
    elif way == "undo":
        assert (await fence.undo((await fence.calls_of("trip"))[0].call_id)).not_undone == []
    elif way == "person":
        asked, lines = await previewed(shop)
        assert {(line.state, line.reason) for line in lines} == {("to undo", "")}
        assert {line.state async for line in asked.apply(lines, 300)} == {"undone"}
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])
    assert sorted(shop.undone) == sorted(shop.started) == sorted(set(shop.started))
