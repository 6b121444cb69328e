"""Servers and clients for the proxy's fence in virtual time, with a log in memory."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.fence import proxy_fence as module
from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.messages import RpcMessage, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.testing import MemoryCluster

HEAD = '[server]\nname = "store"\ncommand = ["store"]\nlinger_s = 20\nsettle_s = 2\nreads = ["get"]\n'


class AskingServer:
    """Asks a person for something, as soon as it is asked."""

    def __init__(self) -> None:
        self._said: asyncio.Queue[bytes] = asyncio.Queue()

    async def start(self) -> None: ...

    async def send(self, line: bytes) -> None:
        request = json.loads(line)
        if request.get("method") == "tools/list":
            self.says(to_line({"id": request["id"], "result": {"tools": []}}))
        if request.get("method") == "tools/call":
            self._said.put_nowait(to_line({"jsonrpc": "2.0", "id": "question", "method": "elicitation/create"}))

    def says(self, line: bytes) -> None:
        self._said.put_nowait(line)

    async def lines(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._said.get()

    def close_input(self) -> None: ...

    async def close(self) -> None: ...


def text(words: str, **more: Any) -> RpcMessage:
    """A tool's answer."""
    return {"result": {"content": [{"type": "text", "text": words}], **more}}


class StoreServer(AskingServer):
    """Values under keys in `store`, which servers may share. `put` lands after its argument `after_s`.

    `instead`: tool or method -> a function of the server and the request's parameters that gives the answer.
    """

    def __init__(
        self, store: dict[str, str], **instead: Callable[["StoreServer", RpcMessage], Awaitable[RpcMessage]]
    ) -> None:
        super().__init__()
        self.store, self.instead = store, instead
        self.calls: list[str] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def send(self, line: bytes) -> None:
        request = json.loads(line)
        if "method" in request and "id" in request:
            self._tasks.append(asyncio.create_task(self._answer(request)))

    async def _answer(self, request: RpcMessage) -> None:
        params = request["params"]
        name = params.get("name", request["method"].replace("/", "_"))
        if name != "tools_list":
            self.calls.append(name)
        answer = await self.instead.get(name, StoreServer.run)(self, params)
        self.says(to_line({"id": request["id"], **answer}))

    async def run(self, params: RpcMessage) -> RpcMessage:
        """The usual answer."""
        name, given = params.get("name"), params.get("arguments", {})
        await asyncio.sleep(given.get("after_s", 0))
        if name == "get":
            return text(self.store.get(given["key"], "not found"))
        if name == "delete":
            self.store.pop(given["key"], None)
        elif name == "append":
            self.store[given["key"]] += given["value"]
        elif name == "put":
            self.store[given["key"]] = given["value"]
        return text("done")

    def notify(self, method: str, **params: Any) -> None:
        """Send a notification."""
        self.says(to_line({"method": f"notifications/{method}", "params": params}))


class Client:
    """One client with a server of its own."""

    def __init__(self, fence: ProxyFence, server: AskingServer, account: Account | None = None) -> None:
        self.told: list[RpcMessage] = []
        self.session = Session(server, fence, self._take)
        self.session.account = account or Account()
        self._relaying = asyncio.create_task(self.session.relay())
        self._answers: dict[int, asyncio.Future[RpcMessage]] = {}

    async def _take(self, line: bytes) -> None:
        self.told.append(said := json.loads(line))
        if "method" not in said:
            self._answers[said["id"]].set_result(said)

    async def ask(self, method: str, **params: Any) -> RpcMessage:
        """Send a request, and return the answer."""
        number = len(self._answers)
        self._answers[number] = asyncio.get_running_loop().create_future()
        await self.session.handle_client_line(to_line({"id": number, "method": method, "params": params}))
        return await self._answers[number]

    async def call(self, tool: str, **arguments: Any) -> str:
        """Call a tool, and return what the model reads."""
        return str((await self.ask("tools/call", name=tool, arguments=arguments))["result"]["content"][0]["text"])


@asynccontextmanager
async def held(
    folder: Path, tools: str, cluster: MemoryCluster, caretaker: Callable[[], AskingServer]
) -> AsyncIterator[ProxyFence]:
    """A fence that is held. `caretaker` makes the server for an undo whose own server has ended."""

    async def session_for(_: str | None) -> Session:
        return Client(fence, caretaker()).session

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "connect", lambda _: cluster.connect())
        fence = ProxyFence(
            parse_config(HEAD + tools, folder / "config.toml"), DaemonFiles(folder / "place").create(), session_for
        )
        holding = asyncio.create_task(fence.run())
        await fence.wait_until_ready()
        yield fence
        fence.stop()
        await holding
