"""Nothing in an agent grows with its history. `make soak` measures the same on a real log."""

import asyncio
import inspect
from contextlib import AsyncExitStack
from itertools import product

import pytest

from epochfence.calls.undoing.compensation import CompensationRunner
from epochfence.clients import ledgers
from epochfence.log import recent_records
from epochfence.system.bounded_dict import BoundedDict
from tests.support.logs.shop import scene
from tests.support.soak import workload as soak
from tests.support.soak.census import take_census

RETENTION_S = 120
ROUND = 40


@pytest.fixture
def small_caches(monkeypatch):
    """One round fills every cache that has a limit, and has each kind of order twice."""
    monkeypatch.setattr(BoundedDict, "__init__", lambda self, _, init=BoundedDict.__init__: init(self, 2))
    monkeypatch.setattr(ledgers, "_CACHE_BYTES", 0)
    monkeypatch.setattr(recent_records, "_MAX_BYTES", 0)
    monkeypatch.setattr(soak, "CYCLE", [*soak.KINDS, "plain", "plain"])
    monkeypatch.setattr(soak, "ROLLBACK_EVERY", 4)
    monkeypatch.setattr(soak, "MISSED_EVERY", 2)


@pytest.fixture
def fill_lazy_state(monkeypatch):
    """Create the state that a replica gets at its first use of each tool and each partition.

    The replicas race for the undos, and some ids are random. So a first use can fall into any round.
    """
    runners = []
    init = CompensationRunner.__init__
    monkeypatch.setattr(CompensationRunner, "__init__", lambda self, *args: runners.append(self) or init(self, *args))

    def fill(cluster):
        for runner in runners:
            for name, tool in runner._tools.items():
                inspect.getmembers(tool)  # computes the cached properties
                runner._slots_by_tool[name]
            for place in product(cluster.facts.input_topics, range(cluster.facts.partition_count)):
                runner._call_log.connection.written.setdefault(place, -1)

    return fill


@scene(retention_ms=RETENTION_S * 1000)
async def test_no_structure_grows_past_the_retention(shop, small_caches, fill_lazy_state, tmp_path, caplog):
    caplog.set_level("CRITICAL", "epochfence")  # pytest keeps each record
    workload = soak.Workload(3 * ROUND)
    censuses = []
    async with AsyncExitStack() as stack:

        async def open_replica(journal=None):
            connection = await stack.enter_async_context(shop.cluster.connect())
            return await stack.enter_async_context(workload.open(connection, journal))

        async with shop.cluster.connect() as connection, workload.open(connection, tmp_path / "journal"):
            await workload.run(10, at_once=1)
        restarted_bystander = await open_replica(tmp_path / "journal")
        caller = await open_replica()
        fill_lazy_state(shop.cluster)
        for until_order in (ROUND, 2 * ROUND, 3 * ROUND):
            await workload.run(until_order, at_once=1)
            await asyncio.sleep(2 * RETENTION_S)
            censuses.append(take_census([caller, restarted_bystander], without=[workload, shop.cluster, censuses]))

    first, second, third = censuses
    owners = [owner for owner in third if not owner.startswith("_Workers.")]  # idle threads end in real time
    grown = {owner: third[owner] - first[owner] for owner in owners if first[owner] < second[owner] < third[owner]}
    assert grown == {}
    assert workload.wrong_orders() == []
    assert all(workload.counts[what] for what in ("alerts", "all-clears", "failed undos", "rollbacks"))


@scene(retention_ms=RETENTION_S * 1000)
async def test_the_finishing_calls_of_idle_conversations_are_dropped(shop):
    fence, add = await shop.replica(in_doubt="finish")
    indexes = fence._bridge.runtime._services.duplicate_calls._indexes

    for conversation in ("idle", "active"):
        await shop.ask(fence, add, "seat", conversation=conversation)
        await asyncio.sleep(RETENTION_S * 2 / 3)
    await shop.ask(fence, add, "seat", conversation="new")

    assert list(indexes) == ["active", "new"]
