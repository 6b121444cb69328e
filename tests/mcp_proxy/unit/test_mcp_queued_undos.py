"""The proxy's undos wait first and check last, also for a server that has to start."""

import asyncio

import pytest

from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer
from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers.in_virtual_time import Client, StoreServer, held
from tests.support.replicas.on_call import OnCall
from tests.support.replicas.small_pools import small_pools

TOOL = '[tools.{}]\ntimeout_s = 5\nundo = "{}"\nundo_arguments = {{ key = "$.arguments.key" }}\n'
LATE = {"value": "v", "after_s": 8}


def test_the_stalled_undos_of_one_tool_do_not_hold_up_another(tmp_path):
    async def stalls(server, params):
        await asyncio.sleep(50)
        return await server.run(params)

    async def main():
        server = StoreServer({}, recall=stalls)
        tools = TOOL.format("ship", "recall") + TOOL.format("put", "delete")
        async with held(tmp_path, tools, MemoryCluster(), lambda: server) as fence:
            client = Client(fence, server)
            for tool, key in [("ship", "a"), ("ship", "b"), ("put", "c")]:
                await client.call(tool, key=key, **LATE)
            await asyncio.sleep(10)
            assert (server.calls.count("recall"), server.calls.count("put"), server.store) == (1, 1, {})

    with small_pools(1):
        run(main())


@pytest.mark.parametrize("kept_after_s", [10, 30])
def test_an_undo_is_not_sent_if_its_call_was_kept_while_its_server_started(tmp_path, monkeypatch, kept_after_s):
    session_of = McpUndoer._get_session

    async def starts_slowly(*args):
        await asyncio.sleep(20)
        return await session_of(*args)

    async def main():
        server, cluster = StoreServer({}), MemoryCluster()
        async with held(tmp_path, TOOL.format("put", "delete"), cluster, lambda: server) as fence:
            await Client(fence, server).call("put", key="k", **LATE)
            await asyncio.sleep(kept_after_s)
            (call,) = cluster.records()
            await OnCall(cluster, bool, print).resolve(call.call_id)
            await asyncio.sleep(100)
        assert server.store == {"k": "v"}

    monkeypatch.setattr(McpUndoer, "_get_session", starts_slowly)
    run(main())
