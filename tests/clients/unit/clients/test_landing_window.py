"""A compensator calls an effect undone only when the tool's request can no longer land."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from epochfence.clients import Compensated, Compensator, MemoryJournal, Planner, ToolGateway
from tests.support.logs.shop import scene

WAIT_MS = 3_600_000


class Seats:
    def __init__(self, lands_after_s):
        self.held, self.undone_at_s, self.lands_after_s = set(), [], lands_after_s
        self.loop = asyncio.get_running_loop()
        self.start_s = self.loop.time()

    async def reserve(self, run):
        self.loop.call_later(self.lands_after_s, self.held.add, run.idempotency_key)
        raise RuntimeError("504 Gateway Timeout")

    async def release(self, run):
        self.held.discard(run.call_idempotency_key)
        self.undone_at_s.append(round(self.loop.time() - self.start_s))


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("timeout_s", "lands_after_s"), [(5, 3), (5, 14), (300, 309)])
@scene
async def test_a_request_that_lands_after_its_error_is_undone(shop, timeout_s, lands_after_s, restarts):
    seats, journal = Seats(lands_after_s), MemoryJournal()
    async with shop.cluster.connect() as connection, Planner(connection) as planner, AsyncExitStack() as first:
        await first.enter_async_context(Compensator(connection, seats.release, journal=journal, grace_ms=0))
        async with ToolGateway(connection, {"reserve": seats.reserve}, journal=journal):
            await planner.call("reserve", call_id="7", timeout_ms=timeout_s * 1000)
        await asyncio.sleep(2)
        if restarts:
            await first.aclose()
            await first.enter_async_context(Compensator(connection, seats.release, journal=journal))
        assert isinstance(await planner.settled("7", WAIT_MS), Compensated)
        await asyncio.sleep(lands_after_s)
    assert (seats.held, seats.undone_at_s) == (set(), [0, *[2] * restarts, timeout_s + 10])


@pytest.mark.parametrize("answer", ["complete", "fail"])
@scene
async def test_the_tools_answer_ends_the_wait(shop, answer):
    seats = Seats(0)
    async with (
        shop.cluster.connect() as connection,
        Compensator(connection, seats.release, journal=MemoryJournal()),
        Planner(connection) as planner,
    ):
        permit = await planner.open("reserve", timeout_ms=600_000)
        await planner.give_up(permit)
        await asyncio.sleep(4)
        await getattr(planner, answer)(permit, b"late")
        assert isinstance(await planner.settled(permit.call_id, 5_000), Compensated)
    assert len(seats.undone_at_s) == 2


@scene
async def test_a_final_undo_runs_once(shop):
    seats = Seats(0)
    async with (
        shop.cluster.connect() as connection,
        Compensator(connection, seats.release, journal=MemoryJournal(), settle_ms=None),
        Planner(connection) as planner,
    ):
        permit = await planner.open("reserve", timeout_ms=600_000)
        await planner.give_up(permit)
        assert isinstance(await planner.settled(permit.call_id, 1_000), Compensated)
    assert seats.undone_at_s == [0]


@scene
async def test_a_call_outlasts_a_compensator_that_is_away_for_half_an_hour(shop):
    async with shop.cluster.connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
        permit = await planner.open("reserve", timeout_ms=1_000)
        await asyncio.sleep(1_800)
        assert type(await planner.resume(permit.call_id)).__name__ == "Compensating"
        async with Compensator(connection, Seats(0).release, journal=MemoryJournal()):
            assert isinstance(await planner.settled(permit.call_id, 5_000), Compensated)
