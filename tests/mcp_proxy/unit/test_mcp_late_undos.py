"""An undo's request that lands after its error, and a job that the server has only accepted."""

import asyncio

import pytest

from epochfence.protocol.vocabulary import Status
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


@pytest.mark.parametrize(("options", "delay_s"), [("settle_s = 9\ndeferred = true", 8.9), ("deferred = true", 1.9)])
@with_proxy
async def test_a_job_that_runs_after_its_rollback_is_undone(proxy, options, delay_s):
    async def accept(server, params):
        asyncio.get_running_loop().call_later(delay_s, proxy.store.update, {"k": "v"})
        return text("accepted")

    proxy.tools["put"] = accept
    await (await proxy.start(DELETE + options)).call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(
    "config",
    [
        DELETE,
        DELETE + "settle_s = 9\ndeferred = false",
        WRITE_BACK + "settle_s = 9",
        WRITE_BACK + "settle_s = 9\ndeferred = false",
    ],
)
@with_proxy
async def test_a_write_after_the_rollback_of_a_tool_that_is_not_deferred_stays(proxy, config):
    await (await proxy.start(config)).call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(1)
    assert proxy.store == {}
    proxy.store["k"] = "v"
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [])


@with_proxy
async def test_the_undo_of_a_tool_that_may_be_deferred_is_escalated(proxy):
    await (await proxy.start(DELETE + "settle_s = 9")).call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.ESCALATED])


@pytest.mark.parametrize("old", [{}, {"k": "old"}])
@pytest.mark.parametrize(("options", "edit"), [("", "edited"), ("", None), ("recheck = false", "edited")])
@with_proxy
async def test_a_write_back_spares_a_later_edit_even_after_a_restart(proxy, old, options, edit):
    proxy.store |= old
    await (await proxy.start(WRITE_BACK + options)).call("put", **WRITE)
    proxy.store["k"] = edit or "v"
    await proxy.kill()
    await proxy.start(WRITE_BACK + options)
    await proxy.roll_back()
    await asyncio.sleep(30)
    is_spared = edit and not options
    assert (proxy.store, proxy.open_calls) == (({"k": edit}, [Status.ESCALATED]) if is_spared else (old, []))


@with_proxy
async def test_the_read_after_a_write_neither_makes_it_late_nor_shows_in_its_answer(proxy):
    async def get(server, params):
        await asyncio.sleep(3)
        return await server.run(params)

    proxy.tools["get"] = get
    client = await proxy.start(WRITE_BACK + 'key = "$.arguments.key"')
    for _ in range(2):
        answer = await client.ask("tools/call", name="put", arguments=WRITE | {"after_s": 4})
        assert (list(answer["result"]), answer["result"]["content"][0]["text"]) == (["content"], "done")
