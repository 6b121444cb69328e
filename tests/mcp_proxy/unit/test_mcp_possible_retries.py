"""A repeat that may be a retry is refused once, and runs when the model asks again."""

import asyncio

import pytest

from epochfence.mcp_proxy.deliveries import tracker
from epochfence.mcp_proxy.transport.client_presence import build_stream_notification
from epochfence.mcp_proxy.transport.messages import to_line
from tests.support.mcp_peers.fenced_store import DELETE
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import TIMEOUT
from tests.support.mcp_peers.proxy_harness import FINISH, WRITE, answers, with_proxy

SLOW = WRITE | {"after_s": 1.5}
REFUSAL = "put was not run again"
each_table = pytest.mark.parametrize("table", ["", "[tools.put]", DELETE], ids=["finish", "escalate", "undo"])


async def assert_refused_once(proxy, client, arguments):
    assert REFUSAL in await client.call("put", **arguments)
    runs = proxy.requests.count("put")
    assert (await client.call("put", **arguments), proxy.requests.count("put")) == ("done", runs + 1)


@each_table
@pytest.mark.parametrize("apart_s", [0, 0.5])
@with_proxy
async def test_while_the_first_call_runs(proxy, table, apart_s):
    client = await proxy.start(table)
    first = await client.begin("put", **SLOW)
    await asyncio.sleep(apart_s)
    refusals = await asyncio.gather(*(client.call("put", **SLOW) for _ in range(2)))
    assert [REFUSAL in told and "Its answer was: done" in told for told in refusals] == [True, True]
    assert (await client.texts(first), proxy.requests) == (["done"], ["put"])
    assert (await client.call("put", **SLOW), proxy.requests) == ("done", ["put", "put"])


@each_table
@with_proxy
async def test_not_if_the_first_call_fails(proxy, table):
    proxy.tools["put"] = answers(text("sold out", isError=True), after_s=1)
    client = await proxy.start('harmless = "sold out"\n' + table)
    assert await asyncio.gather(*(client.call("put", **WRITE) for _ in range(2))) == ["sold out"] * 2


@each_table
@with_proxy
async def test_not_if_the_tool_is_idempotent(proxy, table):
    proxy.tools["tools_list"] = answers(
        {"result": {"tools": [{"name": "put", "annotations": {"idempotentHint": True}}]}}
    )
    client = await proxy.start(table)
    assert await asyncio.gather(*(client.call("put", **SLOW) for _ in range(2))) == ["done"] * 2


@with_proxy
async def test_not_if_a_key_gives_both_calls_one_effect(proxy):
    client = await proxy.start(FINISH + 'key = "$.arguments.key"')
    told = await asyncio.gather(*(client.call("put", **SLOW) for _ in range(2)))
    assert (told, proxy.requests) == (["done"] * 2, ["put"])


@with_proxy
async def test_if_a_cancellation_has_crossed_the_answer_of_a_tool_with_an_undo(proxy):
    client = await proxy.start(DELETE)
    await client.call("put", **WRITE)
    await client.cancel(0, TIMEOUT)
    await assert_refused_once(proxy, client, WRITE)


@pytest.mark.parametrize("again_s", [0.5, 10])
@with_proxy
async def test_if_the_stream_for_the_answer_of_a_tool_with_an_undo_has_broken(proxy, again_s):
    client = await proxy.start(DELETE)
    number = await client.begin("put", **SLOW)
    await client.session.handle_client_line(to_line(build_stream_notification(number, is_open=False)))
    await asyncio.sleep(again_s)
    await assert_refused_once(proxy, client, SLOW)


@pytest.mark.parametrize(("later_calls", "is_restarted"), [(3, False), (3, True), (12, True)])
@with_proxy
async def test_beyond_the_stored_answers(proxy, later_calls, is_restarted):
    proxy.patch(tracker, "_READ_WINDOW", 16)
    proxy.patch(tracker, "_MAX_UNDELIVERED", 2)
    client = await proxy.start("")
    for key in ["k", *map(str, range(later_calls))]:
        await client.give_up("put", TIMEOUT, **SLOW | {"key": key})
    await asyncio.sleep(10)
    if is_restarted:
        await proxy.kill()
        client = await proxy.start("")
    await assert_refused_once(proxy, client, SLOW)
