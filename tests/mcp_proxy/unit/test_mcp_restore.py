"""A call through the proxy is running at the recovery point, and its client then gets the answer."""

import asyncio

import pytest

from epochfence.clients.operator import Operator
from epochfence.testing import run
from tests.support.logs.restored_cluster import restore, take_point
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, WRITE_BACK, World
from tests.support.mcp_peers.in_virtual_time import Client

FINISH = f'{DELETE}in_doubt = "finish"\n'
TABLES = {
    "undo": DELETE,
    "overwrite": WRITE_BACK,
    "key": f'{DELETE}key = "$.arguments.key"\n',
    "finish": FINISH,
    "lookup": FINISH + LOOKUP,
}


@pytest.mark.parametrize("kind", TABLES)
def test_its_effect_stays_until_an_operator_asks_for_the_undo(kind, tmp_path):
    async def play():
        world = World(tmp_path)
        async with world.held(TABLES[kind]) as fence:
            answer = asyncio.create_task(Client(fence, world.server()).call("put", key="k", value="v", after_s=2))
            await asyncio.sleep(1)
            take_point(world.cluster, tmp_path / "point")
            assert await answer == "done"
        world.cluster, [call_id] = restore(tmp_path / "point", world.cluster)

        async with world.held(TABLES[kind]) as fence, world.cluster.connect() as connection:
            await asyncio.sleep(600)
            assert (world.store, world.open_calls) == ({"k": "v"}, [] if kind == "lookup" else ["ESCALATED"])
            if kind == "lookup":
                return
            server = world.server()
            assert await Client(fence, server).call("put", key="k", value="v", after_s=2) != "done"
            assert "put" not in server.calls
            assert [response async for response in Operator(connection, "operator").compensate_again(call_id)]
            await asyncio.sleep(600)
            assert (world.store, world.open_calls) == ({}, [])

    run(play())
