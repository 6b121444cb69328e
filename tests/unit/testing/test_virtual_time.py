"""What a test that hangs is told, whatever it has open."""

import asyncio

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway
from epochfence.testing import MemoryCluster, NothingWillComeError, run


def test_an_open_cluster_is_nothing_to_wait_for() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect():
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())


def test_clients_that_have_nothing_to_do_are_nothing_to_wait_for() -> None:
    async def scene() -> None:
        async with (
            MemoryCluster().connect() as connection,
            ToolGateway(connection, {}, journal=MemoryJournal()),
            Compensator(connection, {}, journal=MemoryJournal()),
            Planner(connection) as planner,
        ):
            # Nobody compensates it: the watchdog asks until the epochs are used up, and then nobody does anything.
            await planner.call("nobody has this tool", timeout_ms=86_400_000)
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())


@pytest.mark.parametrize("away", ["stop_processor", "disconnect"])
def test_a_processor_that_is_away_does_nothing(away: str) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await planner.open("reserve")
            getattr(cluster, away)()
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())
