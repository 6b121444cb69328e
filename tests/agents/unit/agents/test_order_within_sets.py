"""The order of a set does not count in a request. The order of a tuple does, also within a set."""

import random
from typing import Any

import pytest
from pydantic import BaseModel

from epochfence.agents import KeyConflictError
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

HOLDERS = [
    lambda item: frozenset([item, "other"]),
    lambda item: frozenset([item, frozenset(["cy", "dan"])]),
    lambda item: (item, "other"),
    lambda item: ("other", frozenset(["cy", "dan"]), item),
]


class Plan(BaseModel):
    moves: Any


def draw_plans(seed):
    """Return two plans that differ only in the order of a pair, somewhere within a set."""
    draw = random.Random(seed)
    holders = [*draw.choices(HOLDERS, k=draw.randrange(3)), HOLDERS[draw.randrange(2)]]
    draw.shuffle(holders)
    moves = [("ann", "bob"), ("bob", "ann")]
    for hold in holders:
        moves = map(hold, moves)
    return [Plan(moves=one) for one in moves]


def build_transfer(**options):
    runs = []

    @fenced_with_defaults(undo=None, **options)
    async def transfer(batch: int, plan: Plan) -> int:
        runs.append(plan)
        return len(runs)

    return transfer


@pytest.mark.parametrize("seed", range(30))
@scene
async def test_a_reversed_pair_makes_another_call(shop, seed):
    fence = await shop.open(transfer := build_transfer())
    for order, results in ((1, [1, 2]), (-1, [2, 1])):
        with fence.step("trip", step=1, tool_call_id="a"):
            assert [await transfer(7, plan) for plan in draw_plans(seed)[::order]] == results


@pytest.mark.parametrize("seed", range(10))
@scene
async def test_a_reversed_pair_conflicts_under_a_key(shop, seed):
    fence = await shop.open(transfer := build_transfer(key="batch"))
    first, second = draw_plans(seed)
    await shop.ask(fence, transfer, 7, first)
    with pytest.raises(KeyConflictError, match="plan"):
        await shop.ask(fence, transfer, 7, second, conversation="other")
