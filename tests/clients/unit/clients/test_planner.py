"""Planners on the cluster in memory: the contract, and what only virtual time and a stopped cluster can show."""

import asyncio

import pytest

from epochfence.clients import MemoryJournal, ToolGateway
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.outcomes import Committed, Compensating, Permit, Unknown
from epochfence.clients.planner import Planner
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run
from tests.support.contract import operator, planner
from tests.support.contract.planner import Scenario


@pytest.mark.parametrize("scenario", [*planner.SCENARIOS, *operator.SCENARIOS], ids=lambda scenario: scenario.__name__)
def test_contract(scenario: Scenario) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            await scenario(connection)
        assert cluster.prove().contradiction is None

    run(scene())


def test_where_the_processor_stands_still_the_outcome_is_unknown_and_the_same_ids_bring_the_answer() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            cluster.stop_processor()
            unknown = await planner.open("reserve", call_id="7")
            assert isinstance(unknown, Unknown)
            assert "no decision" in unknown.why
            cluster.start_processor()
            permit = await planner.open("reserve", call_id="7")
            assert isinstance(permit, Permit)
            assert not permit.opened_here
            cluster.stop_processor()
            assert isinstance(await planner.complete(permit, b"yours"), Unknown)
            cluster.start_processor()
            assert isinstance(await planner.complete(permit, b"yours"), Committed)

    run(scene())


def test_where_the_cluster_is_away_the_outcome_is_unknown() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            cluster.disconnect()
            assert isinstance(await planner.open("reserve"), Unknown)

    run(scene())


def test_an_answer_that_finds_the_cluster_away_is_sent_when_it_is_back() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()

        async def reserve(tool_run: ToolRun) -> bytes:
            cluster.disconnect()
            asyncio.get_running_loop().call_later(60, cluster.reconnect)
            return b"yours"

        async with cluster.connect() as connection, Planner(connection) as planner:
            outcome = await planner.run(reserve, timeout_ms=3_600_000)
            assert isinstance(outcome, Committed)

    run(scene())


def test_a_planner_that_dies_leaves_a_call_that_the_watchdog_ends() -> None:
    async def scene() -> None:
        cluster = MemoryCluster(watchdog_grace_ms=30_000)
        async with cluster.connect() as connection:
            planner = Planner(connection)
            permit = await planner.open("reserve", timeout_ms=3_600_000)
            assert isinstance(permit, Permit)
            del planner
            await asyncio.sleep(3_600 + 31)
            other = Planner(connection, "other")
            answer = await other.resume(permit.call_id)
            assert isinstance(answer, Compensating)

    run(scene())


def test_a_thousand_calls_at_once_share_one_connection() -> None:
    async def reserve(tool_run: ToolRun) -> bytes:
        await asyncio.sleep(1)
        return tool_run.arguments or b""

    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            outcomes = await asyncio.gather(*(planner.run(reserve, str(n)) for n in range(1_000)))
        assert [int(outcome.payload) for outcome in outcomes if isinstance(outcome, Committed)] == list(range(1_000))
        assert cluster.prove().holds

    run(scene())


@pytest.mark.parametrize("name", ["", "gateway"])
def test_a_planner_may_not_pass_for_the_gateways(name: str) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match="'gateway', which is reserved"):
                Planner(connection, name)

    run(scene())


def test_a_connection_that_is_closed_under_a_planner_ends_it_and_what_it_runs() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        go_on = asyncio.Event()

        async def slow(tool_run: ToolRun) -> bytes:
            await go_on.wait()
            return b"late"

        async with cluster.connect() as connection:
            planner = Planner(connection)
            running = asyncio.ensure_future(planner.run(slow, call_id="7", timeout_ms=60_000))
            while not cluster.decisions("7"):
                await asyncio.sleep(0.01)
        with pytest.raises(ConnectionClosedError):
            await running
        with pytest.raises(ConnectionClosedError):
            await planner.open("reserve")
        go_on.set()
        await planner.close(grace_ms=1_000)

    run(scene())


def test_a_connection_that_is_closed_under_a_gateway_ends_it() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            gateway = ToolGateway(connection, {}, journal=MemoryJournal())
            running = asyncio.ensure_future(gateway.run())
            await asyncio.sleep(1)
        with pytest.raises(ConnectionClosedError):
            await running

    run(scene())
