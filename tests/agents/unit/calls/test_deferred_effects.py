"""The undo of a result runs a second time only if its tool is deferred."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.errors import UsageError
from tests.support.logs.shop import scene

LONG_S = 120
WITH_BEFORE = {"resource": lambda args: "row", "before": lambda args: 0}


def build_tool(undo_times_s, *, takes_s=0, **options):
    async def undo(call):
        if call.result is not None:
            undo_times_s.append(round(asyncio.get_running_loop().time()))

    @fenced(**{"undo": undo, "timeout": 3} | options)
    async def write() -> str:
        await asyncio.sleep(takes_s)
        return "written"

    return write


TABLE = [
    ({"settle": 8, "deferred": False}, [0]),
    ({"settle": 8, "deferred": True}, [0, 8]),
    ({"deferred": True}, [0, 10]),
    ({"settle": 8, "deferred": True} | WITH_BEFORE, [0, 8]),
    ({"settle": 0, "deferred": True}, [0]),
    ({"settle": 8} | WITH_BEFORE, [0]),
    ({}, [0]),
]


@pytest.mark.parametrize(("options", "expected_times_s"), TABLE)
@scene
async def test_when_a_rollback_runs_the_undo(shop, options, expected_times_s):
    undo_times_s = []
    write = build_tool(undo_times_s, **options)
    fence = await shop.open(write)
    await shop.ask(fence, write)
    report = await fence.rollback("trip")
    await asyncio.sleep(LONG_S)
    assert undo_times_s == expected_times_s
    assert bool(report.settling) is (len(expected_times_s) == 2)


@pytest.mark.parametrize(("options", "delays_s"), TABLE)
@scene
async def test_when_a_late_result_is_undone(shop, options, delays_s):
    undo_times_s = []
    write = build_tool(undo_times_s, takes_s=20, **options)
    assert isinstance(await shop.ask(await shop.open(write), write), NotDone)
    await asyncio.sleep(LONG_S)
    assert [time_s - undo_times_s[0] for time_s in undo_times_s] == delays_s


@pytest.mark.parametrize("value", ["false", 1, 60])
def test_deferred_must_be_a_bool(value):
    with pytest.raises(UsageError, match="write deferred=True or deferred=False"):
        fenced(undo=None, key=None, deferred=value)


@scene
async def test_a_waiting_last_undo_is_dropped_if_the_tool_is_no_longer_deferred(shop):
    undo_times_s = []
    old = build_tool(undo_times_s, settle=60, deferred=True, **WITH_BEFORE)
    old_fence, crash = await shop.mortal(old)
    await shop.ask(old_fence, old)
    assert (await old_fence.rollback("trip")).settling
    crash()

    new = build_tool(undo_times_s, settle=60, deferred=False, **WITH_BEFORE)
    assert await shop.ask(await shop.open(new), new, conversation="next") == "written"
    await asyncio.sleep(LONG_S)
    assert undo_times_s == [0]
    assert shop.for_a_person() == []
