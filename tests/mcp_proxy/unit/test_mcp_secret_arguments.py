"""The proxy compares masked arguments, also across a rotation of `digest_keys`."""

import asyncio

import pytest

from epochfence.testing.memory import MemoryConnection
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import TIMEOUT
from tests.support.mcp_peers.proxy_harness import FINISH, with_proxy, writes_and_answers

MASKED = FINISH + 'unlogged = ["value"]\n'
each_rotation = pytest.mark.parametrize(
    ("before", "after", "answer"),
    [("", "", "stored"), ("", "new", "stored"), ("old", "new old", "stored"), ("old", "new", "digest_keys")],
)


async def restart(proxy, tables, keys):
    await proxy.kill()
    proxy.patch(MemoryConnection, "digest_keys", tuple(keys.split()), raising=False)
    proxy.tools["put"] = writes_and_answers(text("stored"), after_s=2)
    return await proxy.start(tables)


@each_rotation
@with_proxy
async def test_under_a_key_only_the_same_secret_gets_the_first_answer(proxy, before, after, answer):
    tables = MASKED + 'key = "$.arguments.key"\n'
    await (await restart(proxy, tables, before)).read("put", key="k", value="first-one")
    client = await restart(proxy, tables, after)

    assert answer in (await client.read("put", key="k", value="first-one"))[0]
    assert "was not started" in (await client.read("put", key="k", value="second-one"))[0]
    assert (proxy.store, len(proxy.requests)) == ({"k": "first-one"}, 1)
    assert "first-one" not in str(proxy.cluster.decisions())


@each_rotation
@with_proxy
async def test_the_retry_of_an_unanswered_call_is_not_sent(proxy, before, after, answer):
    await (await restart(proxy, MASKED, before)).give_up("put", TIMEOUT, key="k", value="first-one")
    await asyncio.sleep(5)
    client = await restart(proxy, MASKED, after)

    assert answer in (await client.read("put", key="k", value="first-one"))[0]
    assert len(proxy.requests) == 1
