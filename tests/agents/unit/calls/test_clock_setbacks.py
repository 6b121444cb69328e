"""A clock that is set back does not postpone an undo, and does not bring one forward."""

import asyncio

import pytest

from epochfence.testing import run
from tests.support.logs.shop import Shop, scene

HOUR_MS = 3_600_000


def set_clock_back(shop, by_ms):
    now_ms = shop.cluster.now_ms
    shop.cluster.now_ms = lambda: now_ms() - by_ms


@pytest.mark.parametrize("by_ms", [5_000, 2 * HOUR_MS])
@pytest.mark.parametrize("when_s", [0.05, 2, 7])
def test_the_last_undo_follows_the_landing_window(when_s, by_ms):
    async def play():
        shop = Shop()
        async with shop.stack:
            fence, add = await shop.replica(recheck=False)
            asyncio.get_running_loop().call_later(when_s, set_clock_back, shop, by_ms)

            await shop.ask(fence, add, "a", lands=7.9)
            await asyncio.sleep(8)
            assert shop.changed == {"a": 1}

            await asyncio.sleep(30)
            assert (shop.changed, shop.for_a_person()) == ({}, [])

    run(play())


@scene
async def test_another_replica_undoes_a_call_that_died_before_the_setback(shop):
    dying = shop.tool(recheck=False)
    fence, crash = await shop.mortal(dying)
    await shop.replica(recheck=False)
    caller = asyncio.create_task(shop.ask(fence, dying, "a", takes=2))
    await asyncio.sleep(1)
    crash()
    shop.rows["a"] = 1
    set_clock_back(shop, 2 * HOUR_MS)
    await asyncio.gather(caller, return_exceptions=True)

    await asyncio.sleep(60)

    assert shop.changed == {}
    assert set(shop.states().values()) == {"undone"}
