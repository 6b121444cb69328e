"""A call that has ended leaves no cycle. With cycles, Python's collector took a quarter of a busy agent's CPU time."""

import asyncio
import gc

import pytest

from epochfence.agents.calls import FencedCall
from epochfence.calls.call import Call
from tests.logs.shop import scene


@pytest.mark.parametrize(
    "options",
    [{"resource": None, "before": None}, {}, {"key": lambda args: args["row"]}],
    ids=["plain", "resource", "key"],
)
@scene
async def test_a_call_that_has_succeeded_is_freed_without_the_collector(shop, options):
    fence, add = await shop.replica(**options)
    gc.collect()
    before = calls_in_memory()
    gc.disable()
    try:
        assert [await shop.ask(fence, add, row) for row in "abc"] == [1, 1, 1]
        await asyncio.sleep(0.1)
        assert calls_in_memory() <= before
    finally:
        gc.enable()


def calls_in_memory():
    return {id(one) for one in gc.get_objects() if type(one) in (Call, FencedCall)}
