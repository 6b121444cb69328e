"""The write-back of a call in doubt removes the call's own write, and spares an edit."""

import asyncio

import pytest

from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import LOST, WRITE_BACK
from tests.support.mcp_peers.proxy_harness import WRITE, with_proxy


@pytest.mark.parametrize("old", [{}, {"k": "old"}])
@pytest.mark.parametrize(
    ("writes", "stays"),
    [
        ({0: "V, converted"}, None),
        ({3: "v"}, None),
        ({3: "edited"}, "edited"),
        ({0: "v", 3: "edited"}, "edited"),
        ({0: "v", 3: "v"}, "v"),
    ],
    ids=["lost answer", "late write", "edit", "edit after the undo", "redone by hand"],
)
@with_proxy
async def test_only_the_calls_own_write_is_undone(proxy, old, writes, stays):
    async def put(server, params):
        del proxy.tools["put"]  # the undo is a `put` too
        for delay_s, value in writes.items():
            asyncio.get_running_loop().call_later(delay_s, proxy.store.update, {"k": value})
        await asyncio.sleep(0.01)
        return LOST

    proxy.store |= old
    proxy.tools["put"] = put
    await (await proxy.start(WRITE_BACK)).call("put", **WRITE)
    await asyncio.sleep(200)

    assert (proxy.store, proxy.open_calls) == ((old, []) if stays is None else ({"k": stays}, [Status.ESCALATED]))
