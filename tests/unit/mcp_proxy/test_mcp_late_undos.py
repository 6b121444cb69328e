"""An undo's request that lands after its error, and a job that the server has only accepted."""

import asyncio

import pytest

from tests.support.mcp_peers.fenced_store import DELETE, LOST, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import WRITE, with_proxy


@pytest.mark.parametrize(
    "config", [DELETE, DELETE + 'resource = "$.arguments.key"', WRITE_BACK], ids=["plain", "resource", "verified"]
)
@pytest.mark.parametrize("error", [LOST, text("504 Gateway Timeout", isError=True), text("Error: request timed out")])
@with_proxy
async def test_the_next_call_waits_for_an_undo_that_has_timed_out(proxy, config, error):
    async def delete_now_and_later(server, params):
        del proxy.tools["delete"]
        proxy.store.clear()
        asyncio.get_running_loop().call_later(6.9, proxy.store.clear)
        return error

    proxy.tools["delete"] = delete_now_and_later
    client = await proxy.start(config)
    await client.call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(3)
    assert await client.call("put", **WRITE) == "done"
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [])


@with_proxy
async def test_a_job_that_runs_after_its_rollback_is_undone(proxy):
    async def accept(server, params):
        asyncio.get_running_loop().call_later(8.9, proxy.store.update, {"k": "v"})
        return text("accepted")

    proxy.tools["put"] = accept
    await (await proxy.start(DELETE + "settle_s = 9")).call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])
