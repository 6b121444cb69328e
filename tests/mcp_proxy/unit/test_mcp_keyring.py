"""The proxy with a keyring."""

import asyncio

import pytest

from epochfence.mcp_proxy.fence import proxy_fence
from tests.support.keyrings import MemoryKeyring, list_stored_bytes, with_keyring
from tests.support.mcp_peers.fenced_store import DELETE
from tests.support.mcp_peers.proxy_harness import with_proxy

MARK = "ZQMARK"


@pytest.mark.parametrize("value", [MARK, MARK * 100_000], ids=["small", "in a file"])
@with_proxy
async def test_a_repeat_and_an_undo_work_after_a_restart_and_nothing_is_stored_plain(proxy, value):
    keyring, tables = MemoryKeyring(), DELETE + 'key = "$.arguments.key"\nresource = "$.arguments.key"'
    proxy.patch(proxy_fence, "connect", lambda _: with_keyring(proxy.cluster.connect(), keyring))
    for _ in range(2):
        client = await proxy.start(tables)
        assert await client.call("put", key=MARK, value=value) == "done"
        await proxy.kill()
    assert (proxy.requests, proxy.store) == (["put"], {MARK: value})
    await proxy.start(tables)
    await proxy.roll_back()
    await asyncio.sleep(10)
    assert proxy.store == {}
    files = [path.read_bytes() for path in proxy.files.directory.rglob("*") if path.is_file()]
    assert not any(MARK.encode() in stored for stored in [*list_stored_bytes(proxy.cluster), *files])
