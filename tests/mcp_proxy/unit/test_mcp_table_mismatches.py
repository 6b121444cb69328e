"""A table that would log a secret, or whose undo would miss, refuses the call and names the line."""

import asyncio

import pytest

from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import DELETE, WRITE_BACK
from tests.support.mcp_peers.proxy_harness import LATE_WRITE, WRITE, answers, with_proxy

TOOLS = [
    {"name": "put", "inputSchema": {"properties": {"key": {}, "value": {}, "after_s": {}}}},
    {"name": "delete", "inputSchema": {"properties": {"key": {}}}},
]
DSN = "postgres://ada:hunter2@127.0.0.1/shop"


@pytest.mark.parametrize(
    ("table", "fix"),
    [
        (DELETE + 'unlogged = ["vaule"]', "Did you mean 'value'"),
        (DELETE.replace("{ key", "{ kye"), "delete takes no 'kye'"),
        (DELETE.replace("arguments.key", "arguments.kye?"), "Did you mean 'key'"),
        *(
            (DELETE.replace("$.arguments.key", text), '"$.arguments.key"')
            for text in ("key", "$key", "<key>", "a/{{key}}")
        ),
    ],
)
@with_proxy
async def test_a_name_that_the_server_rules_out_refuses_the_call(proxy, table, fix):
    proxy.tools["tools_list"] = answers({"result": {"tools": TOOLS}})
    told = await (await proxy.start(table)).call("put", **WRITE)
    assert ("[tools.put]" in told, fix in told, proxy.requests) == (True, True, [])


@with_proxy
async def test_a_secret_that_the_undo_needs_is_stored_only_with_unlogged(proxy):
    client = await proxy.start(DELETE)
    assert "add unlogged = []" in await client.call("put", **LATE_WRITE | {"key": DSN})
    assert (proxy.requests, proxy.cluster.records()) == ([], [])
    for setting in ("[]", '["value"]'):
        proxy.fence.apply_config(proxy.config(f"{DELETE}unlogged = {setting}"))
        assert "is being undone" in await client.call("put", **LATE_WRITE | {"key": DSN})
        await asyncio.sleep(30)
        assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(
    ("old", "new", "open_calls"), [(f"old {DSN}", f"new {DSN}", [Status.ESCALATED]), ("*" * 20, "*" * 30, [])]
)
@with_proxy
async def test_a_mask_is_not_written_back_but_a_row_of_stars_is(proxy, old, new, open_calls):
    proxy.store["k"] = old
    await (await proxy.start(WRITE_BACK)).call("put", **LATE_WRITE | {"value": new})
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({"k": new if open_calls else old}, open_calls)
