"""Which calls the fence takes, passes through or refuses before their tool starts."""

import asyncio
import json

import pytest

from epochfence.errors import ClusterError
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence import (
    unconfigured_tools,
)
from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import DELETE, LOST, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import NO_CONFIG, TIMEOUT
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    LATE_WRITE,
    REFUSED,
    WRITE,
    answers,
    now_s,
    raises,
    with_proxy,
    writes_and_answers,
)


@pytest.mark.parametrize(
    ("params", "why"), [({}, "it needs $.arguments.key"), ({"arguments": WRITE, "task": {}}, "cannot run as a task")]
)
@with_proxy
async def test_a_request_that_cannot_be_fenced_is_refused_in_the_clients_protocol(proxy, params, why):
    client = await proxy.start(DELETE + 'key = "$.arguments.key"')
    meta = {"io.modelcontextprotocol/protocolVersion": "2026-07-28"}
    result = (await client.ask("tools/call", name="put", _meta=meta, **params))["result"]
    assert why in result["content"][0]["text"]
    assert (result["resultType"], result["isError"], proxy.requests) == ("complete", True, [])


@pytest.mark.parametrize(
    ("name", "fenced_calls"), [("x" * 200, 1), ("x" * 201, 0), ("a\nb", 0)], ids=["200", "201", "newline"]
)
@with_proxy
async def test_an_unlisted_tool_is_fenced_if_the_log_can_hold_its_name(proxy, name, fenced_calls):
    proxy.tools["tools_list"] = answers(REFUSED)
    assert await (await proxy.start(NO_CONFIG)).call(name) == "done"
    assert len(proxy.cluster.records()) == fenced_calls


def test_the_newest_10_000_tool_names_are_stored(tmp_path):
    file, names = tmp_path / "names", list(map(str, range(10_000)))
    for stored, kept in [(json.dumps(names), names[1:]), ("[", []), ("7", [])]:
        file.write_text(stored)
        unconfigured_tools.store_name(file, "new")
        assert unconfigured_tools.load_names(file) == [*kept, "new"]


@with_proxy
async def test_a_tool_whose_table_is_removed_is_no_longer_undone(proxy):
    client = await proxy.start(DELETE)
    proxy.fence.apply_config(proxy.config(NO_CONFIG))
    proxy.tools["put"] = writes_and_answers(LOST)
    await client.begin("put", **WRITE)
    await asyncio.sleep(60)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.ESCALATED])


@pytest.mark.parametrize("tables", [DELETE + 'resource = "r"', FINISH + 'resource = "r"'], ids=["undo", "finish"])
@with_proxy
async def test_a_call_that_waits_for_a_resource_holds_up_no_read_and_can_be_cancelled(proxy, tables):
    client = await proxy.start(tables)
    await client.begin("put", **WRITE, after_s=4)
    await asyncio.sleep(1)
    number = await client.begin("put", key="k", value="cancelled")
    assert await client.call("get", key="k") == "not found"
    await asyncio.sleep(1)
    await client.cancel(number)
    assert not proxy.fence.is_idle
    await asyncio.sleep(10)
    assert (proxy.store, len(proxy.cluster.records()), proxy.fence.is_idle) == ({"k": "v"}, 1, True)


@with_proxy
async def test_neither_a_running_call_nor_its_retry_holds_up_a_read(proxy):
    client = await proxy.start(FINISH)
    for _ in range(2):
        await client.begin("put", **LATE_WRITE)
        assert await asyncio.wait_for(client.call("get", key="k"), 1) == "not found"
        await asyncio.sleep(2)


@with_proxy
async def test_writes_keep_their_order_if_the_log_opens_the_second_first(proxy):
    record, delays = DeliveryTracker.record_request, [0, 2]

    async def delayed(*arguments):
        await asyncio.sleep(delays.pop())
        await record(*arguments)

    client = await proxy.start(FINISH)
    proxy.patch(DeliveryTracker, "record_request", delayed)
    await asyncio.gather(*(client.call("put", key=key, value="v") for key in "ab"))
    assert list(proxy.store) == ["a", "b"]


@with_proxy
async def test_a_call_behind_a_failing_undo_is_told_that_call_and_never_runs(proxy):
    proxy.tools["delete"] = answers(text("busy", isError=True))
    client = await proxy.start(DELETE)
    await client.call("put", **LATE_WRITE)
    await asyncio.sleep(5)
    assert f"{proxy.first_call_id} is being undone" in await client.call("put", **WRITE)
    proxy.tools.clear()
    await asyncio.sleep(60)
    assert (proxy.store, len(proxy.cluster.records())) == ({}, 1)


@with_proxy
async def test_a_daemon_is_not_idle_while_a_call_waits_for_the_log(proxy):
    proxy.cluster.connect = raises(ClusterError("down"))
    proxy.launch(DELETE)
    await proxy.client().begin("put", **WRITE)
    assert not proxy.fence.is_idle


@with_proxy
async def test_a_cancelled_call_in_the_middle_of_the_line_delays_no_later_call(proxy):
    client = await proxy.start(FINISH)
    await client.call("get", key="k")
    proxy.cluster.stop_processor()
    asyncio.get_running_loop().call_later(2, proxy.cluster.start_processor)
    await client.begin("put", **WRITE)
    await client.give_up("get", key="cancelled")
    assert (await client.call("get", key="k"), now_s()) == ("v", pytest.approx(2, abs=0.1))


@with_proxy
async def test_a_waiting_call_is_refused_once_the_call_in_its_way_is_no_longer_wanted(proxy):
    client = await proxy.start(FINISH + 'resource = "$.arguments.key"\nsettle_s = 20')
    first = await client.begin("put", **WRITE, after_s=100)
    await client.begin("put", key="unrelated", value="v", after_s=100)
    await asyncio.sleep(1)
    second = await client.begin("put", key="k", value="second")
    await asyncio.sleep(7)
    await client.cancel(first, TIMEOUT)
    assert "is running. Nothing was done." in (await client.texts(second))[0]
    assert now_s() == pytest.approx(11, abs=0.1)


@pytest.mark.parametrize("setting", ["resource", "key"])
@with_proxy
async def test_a_refusal_names_the_blocking_call_of_another_daemon(proxy, setting):
    table = f'[tools.put]\n{setting} = "$.arguments.key"\n'
    await (await proxy.start(table)).begin("put", **LATE_WRITE)
    await asyncio.sleep(1)
    proxy.files = type(proxy.files)(proxy.files.directory.with_name("other")).create()
    client = await proxy.start(table + "timeout_s = 5")
    assert f"{proxy.first_call_id} is running" in await client.call("put", **LATE_WRITE)


@with_proxy
async def test_a_stalled_log_is_not_blamed_on_the_server(proxy):
    proxy.tools["get"] = answers(text("not found"), after_s=2)
    client = await proxy.start(WRITE_BACK)
    asyncio.get_running_loop().call_later(1, proxy.cluster.stop_processor)
    assert "did not answer" not in await client.call("put", **WRITE)


@with_proxy
async def test_a_call_without_the_argument_for_its_old_state_still_reaches_the_server(proxy):
    proxy.tools["put"] = answers(text("a key is needed", isError=True))
    assert (await (await proxy.start(WRITE_BACK + 'harmless = "needed"')).call("put"), proxy.requests) == (
        "a key is needed",
        ["put"],
    )
