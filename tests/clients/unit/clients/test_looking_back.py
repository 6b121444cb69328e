"""A search for a call's first decisions is slow in a busy log. Only a text for a caller may need one."""

import asyncio

import pytest

from epochfence.clients import Compensated, Kept, Planner, Unknown
from epochfence.clients.connections.interface import LogReader
from epochfence.clients.operator import Operator
from epochfence.errors import ClusterError
from epochfence.testing import MemoryCluster, run
from epochfence.testing.memory import MemoryConnection
from tests.support.contract.planner import answer_ok
from tests.support.logs.shop import scene


@scene
async def test_waiting_for_a_given_up_call_and_rolling_it_back_searches_nothing(shop, monkeypatch):
    (one, add), (other, add_too) = await shop.replica(), await shop.replica()
    await shop.ask(one, add, "a", lands=1, step="lost")
    searched, search = [], MemoryConnection.decisions_before
    monkeypatch.setattr(MemoryConnection, "decisions_before", lambda *given: searched.append(given) or search(*given))
    assert await shop.ask(other, add_too, "a") == 1
    await other.calls_of("trip")
    await other.rollback("trip")
    assert (shop.changed, len(searched)) == ({}, 0)
    assert "it failed (TimeoutError)" in str(await shop.ask(other, add_too, "a", lands=1, step="lost"))


@scene
async def test_an_effect_that_a_person_has_kept_is_not_called_undone_if_the_search_fails(shop, monkeypatch):
    fence, add = await shop.replica(undo=None, resource=None, before=None)
    await shop.ask(fence, add, "a", lands=1)
    await asyncio.sleep(60)

    async def too_slow(*_):
        raise ClusterError("too slow")

    async with shop.cluster.connect() as connection:
        [_ async for _ in Operator(connection, "ada").keep(shop.ids[0])]
        monkeypatch.setattr(MemoryConnection, "decisions_before", too_slow)
        assert isinstance(await Planner(connection).resume(shop.ids[0]), Kept)


@scene
async def test_a_late_effect_that_a_person_has_kept_is_not_known_while_the_search_fails(shop, monkeypatch):
    async def too_slow(*_):
        raise ClusterError("too slow")

    async with shop.cluster.connect() as connection:
        planner = Planner(connection, compensated_elsewhere=True)
        permit = await planner.open("charge", call_id="7", timeout_ms=60_000)
        await planner.cancel("7")
        await answer_ok(connection, shop.cluster.decisions()[-1].decision)
        await planner.complete(permit, b"charged")
        [_ async for _ in Operator(connection, "ada").keep("7")]
        with monkeypatch.context() as broken:
            broken.setattr(MemoryConnection, "decisions_before", too_slow)
            assert isinstance(await Planner(connection).resume("7"), Unknown)
        assert isinstance(await Planner(connection).resume("7"), Kept)


@pytest.mark.parametrize("search", ["is missing", "ends short"])
@pytest.mark.parametrize("way", ["keep", "no_effect"])
def test_a_late_effect_reads_right_on_a_connection_whose_search(search, way, monkeypatch):
    async def nothing(*_):
        return []

    async def play():
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            planner = Planner(connection, compensated_elsewhere=True)
            permit = await planner.open("charge", call_id="7", timeout_ms=60_000)
            await planner.cancel("7")
            await answer_ok(connection, cluster.decisions()[-1].decision)
            await planner.complete(permit, b"charged")
            [_ async for _ in getattr(Operator(connection, "ada"), way)("7")]
            if search == "is missing":
                monkeypatch.setattr("epochfence.clients.call_state.as_log_reader", lambda _: LogReader())
            else:
                monkeypatch.setattr(MemoryConnection, "decisions_before", nothing)
            return await Planner(connection).resume("7")

    assert type(run(play())) is (Kept if way == "keep" else Compensated)


def test_a_connection_that_wraps_another_finds_why_a_call_was_given_up():
    class Wrapper:
        def __init__(self, connection):
            self._connection = connection

        def __getattr__(self, name):
            return getattr(self._connection, name)

    async def play():
        async with MemoryCluster().connect() as connection:
            planner = Planner(connection)
            aborted = await planner.timeout(await planner.open("charge", call_id="7"))
            resumed = await Planner(Wrapper(connection)).resume("7")
        assert resumed.reason == aborted.reason != "unknown"

    run(play())
