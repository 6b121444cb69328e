"""The proxy in virtual time, with a store behind it. A test can break its log and its servers, and kill it."""

import asyncio
import functools
import inspect

import pytest

from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.fence import proxy_fence
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.messages import TransportFault, build_fault_error
from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers.in_virtual_time import HEAD, StoreServer
from tests.support.mcp_peers.journal_server import ImpatientClient

FINISH = '[tools.put]\nin_doubt = "finish"\ntimeout_s = 5\n'
WRITE = {"key": "k", "value": "v"}
LATE_WRITE = WRITE | {"after_s": 8}
SIGN_IN = {"error": build_fault_error(None, TransportFault.SIGN_IN, "Ada must sign in")["error"]}
REFUSED = {"error": build_fault_error(None, TransportFault.REFUSED, "404 not found")["error"]}


def now_s():
    return asyncio.get_running_loop().time()


def answers(answer, after_s=0):
    """A tool that changes nothing, and gives this answer."""

    async def tool(server, params):
        await asyncio.sleep(after_s)
        return answer

    return tool


def writes_and_answers(answer, after_s=0):
    """A tool that has its usual effect, and then gives this answer."""

    async def tool(server, params):
        await server.run(params)
        await asyncio.sleep(after_s)
        return answer

    return tool


async def hangs(*_, **__):
    await asyncio.Event().wait()


async def crashes(server, params):
    await server.close()
    await hangs()


def raises(error):
    def function(*_, **__):
        raise error

    return function


class ClosableServer(StoreServer):
    """A store's server whose process can end. `cancellations` counts those that it has got, and ignored."""

    is_closed = False
    cancellations = 0

    async def send(self, line):
        self.cancellations += b"notifications/cancelled" in line
        await super().send(line)

    async def lines(self):
        while line := await self._said.get():
            yield line

    async def close(self):
        self.is_closed = True
        self.says(b"")


class ProxyHarness:
    """`tools` replaces tools in all servers, and `requests` lists what any server was asked for.

    A server that is started for an undo adds its account to `undo_accounts`, or fails with `start_error`.
    """

    def __init__(self, folder, patch):
        self.files = DaemonFiles(folder / "state").create()
        self.cluster = MemoryCluster(1)
        self.patch = patch
        self.store, self.tools = {}, {}
        self.requests, self.undo_accounts = [], []
        self.start_error = None
        patch(proxy_fence, "connect", lambda _: self.cluster.connect())

    def config(self, tables, head=HEAD):
        return parse_config(head + tables, self.files.directory / "config.toml")

    def launch(self, tables, head=HEAD):
        self.fence = proxy_fence.ProxyFence(self.config(tables, head), self.files, self._session_for)
        self.running = asyncio.create_task(self.fence.run())

    async def start(self, tables, account=None, head=HEAD):
        """Start a daemon, and return its first client."""
        self.launch(tables, head)
        await self.fence.wait_until_ready()
        return self.client(account)

    def client(self, account=None):
        server = ClosableServer(self.store)
        server.instead, server.calls = self.tools, self.requests
        client = ImpatientClient(self.fence, server, account)
        client.server = server
        return client

    async def _session_for(self, account):
        if self.start_error is not None:
            raise self.start_error
        self.undo_accounts.append(account)
        return self.client().session

    async def kill(self):
        """End the daemon, its clients and its servers. Nothing more reaches the log."""
        self.cluster.disconnect()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0.01)
        self.cluster.reconnect()

    async def roll_back(self):
        await self.fence._runtime.undo(self.first_call_id, wait=False)

    @property
    def first_call_id(self):
        return next(found.decision.call_id for found in self.cluster.decisions() if found.decision.dispatch)

    @property
    def open_calls(self):
        return [record.status for record in self.cluster.records() if not record.closed]


def with_proxy(test):
    """Run a test in virtual time, with a ProxyHarness as its first argument."""

    @functools.wraps(test)
    def run_test(tmp_path, **given):
        async def main(proxy):
            try:
                async with asyncio.timeout(10_000):
                    await test(proxy, **given)
            finally:
                await proxy.kill()

        with pytest.MonkeyPatch.context() as patch:
            run(main(ProxyHarness(tmp_path, patch.setattr)))

    first, *others = inspect.signature(test).parameters.values()
    run_test.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
    return run_test
