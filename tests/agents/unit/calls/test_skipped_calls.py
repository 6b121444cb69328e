"""The undos of a new replica share one search of the skipped decisions, and spare the effects of equal calls."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome
from epochfence.testing import MemoryCluster, run

CALLS = 8


class Depot:
    """A request that is sent during the outage times out and is undone. It lands when the test says so."""

    def __init__(self):
        self.cluster = MemoryCluster(1, snapshot_interval=1)
        self.parcels = set()
        self.is_down = True
        self.lost = {}
        self.readings = 0

        async def cancel(undo):
            self.parcels.discard(undo.args["parcel"])

        @fenced(undo=cancel, timeout=3, settle=0)
        async def ship(parcel: int) -> str:
            if self.is_down:
                self.lost[parcel] = this_call()
                raise TimeoutError
            self.parcels.add(parcel)
            return "shipped"

        self.ship = ship

    async def order(self, fence, parcel, name):
        with fence.step(f"{name} {parcel}", step=1, tool_call_id="a"), suppress(NotDone):
            await self.ship(parcel)

    def land(self, parcel):
        self.parcels.add(parcel)
        call = self.lost[parcel]
        answer = "late", Outcome.SUCCESS, b'{"returned":"shipped"}'
        now_ms = self.cluster.now_ms()
        self.cluster.append(Result("e", call.call_id, 1, call.token.incarnation, *answer, "agent", now_ms))

    def count_readings(self, connection, takes_s):
        read = connection.read

        async def counted(start):
            self.readings += 1
            await asyncio.sleep(takes_s)
            async for batch in read(start):
                yield batch

        connection.read = counted


@pytest.mark.parametrize(
    ("parcels", "pause_s", "reading_s", "readings"),
    [
        (range(CALLS), 0, 0.1, 2),
        (range(CALLS), 0, 20, 2),
        (range(CALLS), 1, 0.1, 2),
        (range(CALLS)[::-1], 1, 0.1, 4),
        (range(CALLS), 2_000, 0.1, 8),
    ],
    ids=["at once", "slower than the undo's timeout", "oldest first", "newest first", "an hour is the limit"],
)
def test_late_answers_share_a_search_that_finds_the_equal_calls(parcels, pause_s, reading_s, readings):
    async def scenario():
        async with Fence.open([depot.ship], connection=depot.cluster.connect(), tenant=None) as fence:
            for parcel in range(CALLS):
                await depot.order(fence, parcel, "lost")
                await asyncio.sleep(1)
            await asyncio.sleep(10)
            depot.is_down = False
            await depot.order(fence, 2, "before the restart")
        await asyncio.sleep(1)
        async with (
            depot.cluster.connect() as connection,
            Fence.open([depot.ship], connection=connection, tenant=None) as fence,
        ):
            await asyncio.sleep(1)
            depot.count_readings(connection, reading_s)
            for parcel in parcels:
                if parcel == 5:
                    await depot.order(fence, parcel, "after the restart")
                depot.land(parcel)
                await asyncio.sleep(pause_s)
            await asyncio.sleep(120)
            assert fence.health().escalated_calls == 2

    depot = Depot()
    run(scenario())
    assert depot.parcels == {2, 5}
    assert depot.readings == readings
