"""A store behind the proxy in virtual time, and configs for its tools."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence
from epochfence.mcp_proxy.transport.messages import RpcMessage, TransportFault, build_fault_error
from epochfence.protocol.vocabulary import Status
from epochfence.testing import MemoryCluster
from tests.support.mcp_peers.in_virtual_time import StoreServer, held

KEY = '{ key = "$.arguments.key" }'
DELETE = f'[tools.put]\ntimeout_s = 5\nundo = "delete"\nundo_arguments = {KEY}\n'
WRITE_BACK = f"""[tools.put]
timeout_s = 5
before = "get"
before_arguments = {KEY}
before_absent = "not found"
undo = "put"
undo_arguments = {{ key = "$.arguments.key", value = "$.before.text" }}
undo_new = "delete"
undo_new_arguments = {KEY}
"""
BARE_LOOKUP = f'lookup = "get"\nlookup_arguments = {KEY}\n'
LOOKUP = BARE_LOOKUP + 'lookup_absent = "not found"\n'
LOST = {"error": build_fault_error(None, TransportFault.LOST, "the connection was lost")["error"]}


class World:
    """A store, and a log for its fence."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.store, self.cluster = folder, dict[str, str](), MemoryCluster()

    def held(self, tools: str) -> AbstractAsyncContextManager[ProxyFence]:
        return held(self.folder, tools, self.cluster, self.server)

    def server(self, **instead: Any) -> StoreServer:
        return StoreServer(self.store, **instead)

    @property
    def open_calls(self) -> list[Status]:
        return [record.status for record in self.cluster.records() if not record.closed]


def lands_after(seconds: float) -> Callable[[StoreServer, RpcMessage], Awaitable[RpcMessage]]:
    """A gateway answers for the tool, which runs on."""

    async def put(server: StoreServer, params: RpcMessage) -> RpcMessage:
        asyncio.get_running_loop().call_later(seconds, server.store.__setitem__, params["arguments"]["key"], "landed")
        return LOST

    return put
