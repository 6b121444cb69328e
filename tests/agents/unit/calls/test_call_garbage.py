"""A call that has succeeded leaves no cycle, because Python's collector would cost a busy agent much CPU time."""

import asyncio
import gc
from contextlib import contextmanager

import pytest

from epochfence.agents.fenced_call import FencedCall
from epochfence.agents.scope.call_sites import CallIdentity, CallNumbering, ModelCall
from epochfence.calls.lifecycle import Call
from tests.support.logs.shop import scene


def in_memory():
    return {id(one) for one in gc.get_objects() if type(one) in (Call, FencedCall, CallNumbering)}


@contextmanager
def nothing_left_for_the_collector():
    gc.disable()
    try:
        yield
        before = in_memory()
        gc.collect()
        assert in_memory() == before
    finally:
        gc.enable()


@pytest.fixture(autouse=True)
def no_earlier_garbage():
    gc.collect()


@pytest.mark.parametrize(
    "options",
    [{"resource": None, "before": None}, {}, {"key": lambda args: args["row"]}],
    ids=["plain", "resource", "key"],
)
@scene
async def test_a_call_in_a_step_is_freed_at_once(shop, options):
    fence, add = await shop.replica(**options)
    with nothing_left_for_the_collector():
        assert [await shop.ask(fence, add, row) for row in "abc"] == [1, 1, 1]
        await asyncio.sleep(60)


@scene
async def test_a_call_of_a_model_is_freed_at_once(shop):
    fence, add = await shop.replica()
    with nothing_left_for_the_collector():
        for row in "abc":
            call = ModelCall(lambda row=row: CallIdentity("trip", "1", row), "add")
            assert await fence.around(call, lambda row=row: add(row)) == 1
        await asyncio.sleep(60)
