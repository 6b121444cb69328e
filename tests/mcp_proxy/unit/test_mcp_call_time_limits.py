"""Each time limit of a proxied call, from just inside and from just outside."""

import asyncio

import pytest

from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import runtime_mapping
from epochfence.mcp_proxy.transport.messages import to_line
from tests.support.mcp_peers.fenced_store import DELETE, WRITE_BACK, lands_after
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import NO_CONFIG, TIMEOUT
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    WRITE,
    answers,
    hangs,
    now_s,
    with_proxy,
)


@pytest.mark.parametrize(("takes_s", "told", "store"), [(4.9, "done", {"k": "v"}), (5.1, "put ", {})])
@with_proxy
async def test_the_deadline_counts_from_the_sending_of_the_request(proxy, takes_s, told, store):
    client = await proxy.start(DELETE)
    proxy.cluster.stop_processor()
    asyncio.get_running_loop().call_later(2, proxy.cluster.start_processor)
    assert (await client.call("put", **WRITE, after_s=takes_s)).startswith(told)
    await asyncio.sleep(30)
    assert proxy.store == store


@pytest.mark.parametrize(
    ("takes_s", "told", "store"),
    [(4.9, "done", {"k": "v"}), (5.1, "get did not answer in time. Nothing was done.", {})],
)
@with_proxy
async def test_the_read_of_the_old_state_must_answer_within_the_timeout(proxy, takes_s, told, store):
    proxy.tools["get"] = answers(text("not found"), takes_s)
    client = await proxy.start(WRITE_BACK)
    assert told in await client.call("put", **WRITE, after_s=4)
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == (store, [])


@pytest.mark.parametrize(("takes_s", "store"), [(29.9, {"k": "v"}), (30.1, {})])
@with_proxy
async def test_progress_extends_a_call_up_to_max_timeout(proxy, takes_s, store):
    client = await proxy.start(DELETE + "max_timeout_s = 30")
    number = await client.begin("put", **WRITE, after_s=takes_s)
    for _ in range(12):
        await asyncio.sleep(4)
        client.server.notify("progress", progressToken=f"p{number}")
    assert (proxy.store, await client.texts(number) == ["done"]) == (store, bool(store))
    assert client.session.on_progress == {}


@pytest.mark.parametrize(("takes_s", "is_done"), [(1_804, True), (1_806, False)])
@with_proxy
async def test_questions_to_the_user_pause_the_deadline_for_half_an_hour_in_all(proxy, takes_s, is_done):
    client = await proxy.start(DELETE)
    number = await client.begin("put", **WRITE, after_s=takes_s)
    for pause_s in (0.1, 1_000):
        await asyncio.sleep(pause_s)
        client.server.says(to_line({"id": "question", "method": "elicitation/create"}))
    assert (await client.texts(number) == ["done"]) == is_done


@with_proxy
async def test_a_question_pauses_a_deadline_that_is_shorter_than_a_second(proxy):
    client = await proxy.start(DELETE.replace("= 5", "= 0.4"))
    number = await client.begin("put", **WRITE, after_s=3)
    await asyncio.sleep(0.05)
    client.server.says(to_line({"id": "question", "method": "elicitation/create"}))
    assert await client.texts(number) == ["done"]


@pytest.mark.parametrize(("takes_s", "told"), [(9.9, "done"), (10.1, "still under way")])
@with_proxy
async def test_the_client_of_a_finishing_call_waits_up_to_max_timeout(proxy, takes_s, told):
    client = await proxy.start(FINISH + "max_timeout_s = 10")
    assert told in await client.call("put", **WRITE, after_s=takes_s)
    await asyncio.sleep(1)
    assert (proxy.store, proxy.open_calls, client.session.on_progress) == ({"k": "v"}, [], {})


@with_proxy
async def test_a_clients_timeout_is_held_back_for_linger_and_the_answer_is_awaited_as_long_again(proxy):
    proxy.tools["put"] = hangs
    client = await proxy.start(FINISH)
    await client.give_up("put", TIMEOUT, **WRITE)
    await asyncio.sleep(19.9)
    assert client.server.cancellations == 0
    await asyncio.sleep(0.7)
    assert client.server.cancellations == 1
    await proxy.fence.drain_session(client.session, 100)
    assert (now_s(), client.server.cancellations) == (pytest.approx(41.5, abs=0.6), 1)


@with_proxy
async def test_a_repeat_does_not_prolong_the_wait_after_the_server_has_got_the_cancellation(proxy):
    proxy.tools["put"] = hangs
    client = await proxy.start(FINISH)
    await client.give_up("put", **WRITE)
    assert "was not run again" in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(3, abs=0.1), "it waits for settle_s"
    await proxy.fence.drain_session(client.session, 100)
    assert now_s() == pytest.approx(21, abs=0.6)


@pytest.mark.parametrize("tables", [DELETE, FINISH], ids=["undo", "finish"])
@pytest.mark.parametrize(("takes_s", "ends_at_s"), [(10.9, 10.9), (12, 11)])
@with_proxy
async def test_the_server_of_a_dead_client_is_kept_for_its_running_call_up_to_a_limit(
    proxy, tables, takes_s, ends_at_s
):
    client = await proxy.start(tables)
    await client.begin("put", **WRITE, after_s=takes_s)
    await asyncio.sleep(1)
    client.die()
    await proxy.fence.drain_session(proxy.client().session, 3)
    await proxy.fence.drain_session(client.session, 10)
    assert now_s() == pytest.approx(ends_at_s, abs=0.05)


@pytest.mark.parametrize("limit_s", [0, 10])
@with_proxy
async def test_the_server_of_a_dead_client_is_kept_while_a_retry_waits_for_it(proxy, limit_s):
    client = await proxy.start(FINISH)
    await client.begin("put", **WRITE, after_s=35)
    await asyncio.sleep(1)
    client.die()
    retry = asyncio.create_task(proxy.client().call("put", **WRITE, after_s=35))
    await asyncio.sleep(1)
    await proxy.fence.drain_session(client.session, limit_s)
    await client.server.close()
    assert (await retry, proxy.requests) == ("done", ["put"])


@pytest.mark.parametrize(("takes_s", "fenced_calls"), [(4.9, 0), (5.1, 1)])
@with_proxy
async def test_a_tool_is_judged_by_its_name_if_the_list_takes_over_five_seconds(proxy, takes_s, fenced_calls):
    listed = {"tools": [{"name": "ponder", "annotations": {"readOnlyHint": True}}]}
    proxy.tools["tools_list"] = answers({"result": listed}, takes_s)
    assert await (await proxy.start(NO_CONFIG)).call("ponder") == "done"
    assert len(proxy.cluster.records()) == fenced_calls


@pytest.mark.parametrize(("setting", "settle_s"), [("", 2), ("settle_s = 0", 0), ("settle_s = 9", 9)])
@with_proxy
async def test_a_write_that_lands_at_the_end_of_the_settle_time_is_undone(proxy, setting, settle_s):
    proxy.tools["put"] = lands_after(4.9 + settle_s)
    await (await proxy.start(DELETE + setting)).call("put", **WRITE)
    await asyncio.sleep(5.5 + settle_s - now_s())
    assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(("in_doubt", "quiet_s", "pause_s"), [("undo", 12, 1_800), ("finish", 3, 86_400)])
def test_the_pause_counts_for_the_watchdog_but_does_not_hold_resources(in_doubt, quiet_s, pause_s):
    def tool_with(linger_s):
        server = ServerConfig(name="store", command=["store"], settle_s=3, linger_s=linger_s)
        table = ToolConfig(in_doubt=in_doubt, timeout_s=5, max_timeout_s=9)
        return runtime_mapping.ExtendableTimeoutTool("put", None, **runtime_mapping.build_tool_options(server, table))

    tool, longest_ms = tool_with(20), (9 + pause_s) * 1000
    assert (tool.quiet_ms, tool.timeout_in_log_ms) == (quiet_s * 1000, longest_ms)
    assert tool_with(5_000).timeout_in_log_ms == max(longest_ms, (5_000 + quiet_s) * 1000)
    assert tool.timeouts_of(longest_ms) == (5_000, longest_ms)
    for of_an_earlier_config, timeout_ms in [(1_860_000, 60_000), (86_460_000, 60_000), (1_000, 1)]:
        assert tool.timeouts_of(of_an_earlier_config) == (timeout_ms, of_an_earlier_config)
