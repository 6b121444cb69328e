"""A keyed call without an undo that is in doubt: blocked by default, and sent again with `allow_resend`."""

import asyncio

import pytest

from epochfence.errors import UsageError
from tests.support.mcp_peers.fenced_store import DELETE
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import FINISH, WRITE, answers, now_s, with_proxy

KEYED = FINISH + 'key = "$.arguments.key"\n'
RESEND = KEYED + "allow_resend = true\n"


async def fail_once(proxy, config):
    proxy.tools["put"] = answers(text("503 Service Unavailable", isError=True))
    client = await proxy.start(config)
    told = str(await client.ask("tools/call", name="put", arguments=WRITE))
    del proxy.tools["put"]
    return client, told


@with_proxy
async def test_a_blocked_key_promises_no_repeat(proxy):
    client, told = await fail_once(proxy, KEYED)
    for reply in (told, await client.call("put", **WRITE), await client.call("put", **WRITE)):
        assert "Do not repeat this request or" in reply
    assert proxy.requests == ["put"]


@pytest.mark.parametrize("pause_s", [0, 3, 600])
@with_proxy
async def test_the_first_repeat_waits_and_the_second_is_sent_once(proxy, pause_s):
    client, told = await fail_once(proxy, RESEND)
    failed_at_s = now_s()
    assert "The first repeat is safe" in told
    await asyncio.sleep(pause_s)
    for reply in await asyncio.gather(client.call("put", **WRITE), client.call("put", **WRITE)):
        assert "Check now" in reply
    assert now_s() - failed_at_s >= 2
    assert proxy.requests == ["put"]
    assert await asyncio.gather(client.call("put", **WRITE), client.call("put", **WRITE)) == ["done"] * 2
    await proxy.kill()
    assert await (await proxy.start(RESEND)).call("put", **WRITE) == "done"
    assert (proxy.requests, len(proxy.open_calls)) == (["put", "put"], 1)


@with_proxy
async def test_nothing_is_sent_too_early_or_for_another_client_or_other_arguments(proxy):
    client, _ = await fail_once(proxy, RESEND + "settle_s = 100")
    for expected in ("too early", "too early", "Check now"):
        assert expected in await client.call("put", **WRITE)
    assert "Check now" not in await client.call("put", key="k", value="other")
    assert "Check now" in await proxy.client().call("put", **WRITE)
    assert proxy.requests == ["put"]


@with_proxy
async def test_without_a_key_the_refusal_says_how_long_the_request_may_land(proxy):
    client, _ = await fail_once(proxy, FINISH)
    assert "for another 7 s" in await client.call("put", **WRITE)
    assert await client.call("put", **WRITE) == "done"


@pytest.mark.parametrize("table", ["[tools.put]\n", DELETE + 'in_doubt = "finish"\n'])
@with_proxy
async def test_only_a_finishing_tool_without_an_undo_can_be_resent(proxy, table):
    with pytest.raises(UsageError, match="`allow_resend` needs"):
        proxy.config(table + "allow_resend = true")
