"""The key formats of earlier releases never match a call of this one."""

import pytest

from epochfence.agents import fenced
from tests.support.logs.shop import scene


@pytest.mark.parametrize(
    ("key", "calls"),
    [
        (lambda args: (7, args.get("item")), [{}, {"item": "shipping"}, {"item": "gift wrap"}]),
        (lambda args: args["item"], [{"item": "1.0"}, {"item": 1.0}]),
    ],
)
@scene
async def test_different_keys_are_different_calls(shop, key, calls):
    refunds = []

    @fenced(undo=None, key=key)
    async def refund(**options) -> None:
        refunds.append(options)

    await shop.open(refund)
    for options in calls * 2:
        await refund(**options)
    assert refunds == calls
