"""The adapters for servers with version 1 of mcp and with FastMCP 3.

tests/agents/system/test_google_adk.py runs these.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any
from unittest import SkipTest

import fastmcp
import pytest
from mcp import ClientSession, McpError, types
from mcp.server.auth.middleware.auth_context import auth_context_var
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken
from mcp.server.fastmcp import FastMCP
from mcp.shared.memory import create_connected_server_and_client_session

from epochfence.agents import Fence
from epochfence.agents.fastmcp import FenceMiddleware
from epochfence.agents.mcp import FencedTools
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import SCENES, Ask, Driver, Script, play
from tests.support.frameworks.conversation import Seats, in_a_fence

KEY = {"dev.epochfence/idempotency-key": "trip-7/1"}


def on_mcp(fence: Fence, tools: Mapping[str, Any]) -> Any:
    server = FastMCP("bookings")
    FencedTools(fence).add_to(server)
    for name, function in tools.items():
        server.add_tool(function, name=name)
    return create_connected_server_and_client_session(server)


@asynccontextmanager
async def on_fastmcp(fence: Fence, tools: Mapping[str, Any]) -> AsyncIterator[ClientSession]:
    server = fastmcp.FastMCP("bookings", middleware=[FenceMiddleware(fence)])
    for name, function in tools.items():
        server.tool(function, name=name)
    async with fastmcp.Client(server) as client:
        yield client.session


each_server = pytest.mark.parametrize("connected", [on_mcp, on_fastmcp])


class Drives(Driver):
    has_history = False

    def __init__(self, connected: Any, conversation: str) -> None:
        super().__init__(conversation)
        self.connected = connected
        self.answers: list[str] = []

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        async with self.connected(fence, tools) as session:
            while isinstance(ask := script.reply(self.answers, []), Ask):
                meta = {
                    "dev.epochfence/idempotency-key": f"{self.conversation}/{len(self.answers)}",
                    "dev.epochfence/conversation": self.conversation,
                }
                result = await session.call_tool(ask.tool, ask.arguments, meta=meta)
                self.answers.append(" ".join(part.text for part in result.content))


@each_server
@pytest.mark.parametrize("scene", SCENES)
def test_the_adapter_passes_the_scene(scene: str, connected: Any) -> None:
    with suppress(SkipTest):  # a server has no history
        play(scene, partial(Drives, connected))


@each_server
@pytest.mark.parametrize(("meta", "starts"), [(None, [1, 1]), (KEY, [1])])
def test_the_requests_of_one_session_are_one_call_only_with_a_key(connected: Any, meta: Any, starts: list) -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async with connected(fence, {"book": book}) as session:
            results = [await session.call_tool("book", {"seat": 1}, meta=meta) for _ in range(2)]
            assert ([result.content[0].text for result in results], seats.starts) == (["seat 1 is yours"] * 2, starts)
            assert (await session.call_tool("book", {"seat": 2, "wait": 8})).isError


@each_server
@pytest.mark.parametrize(("meta", "taken"), [(None, []), (KEY, [1])])
def test_a_cancelled_call_is_undone_unless_it_has_a_key(connected: Any, meta: Any, taken: list) -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async with connected(fence, {"book": book}) as session:
            request = types.CancelledNotificationParams(requestId=session._request_id)
            calling = asyncio.create_task(session.call_tool("book", {"seat": 1, "wait": 3}, meta=meta))
            await asyncio.sleep(1)
            await session.send_notification(types.ClientNotification(types.CancelledNotification(params=request)))
            with pytest.raises(McpError):
                await calling
            await asyncio.sleep(10)
        assert (seats.starts, seats.taken) == ([1], taken)


@each_server
def test_a_log_that_is_away_is_an_error_of_the_protocol(connected: Any) -> None:
    book, cluster = Seats().booking(), MemoryCluster()

    async def scene() -> None:
        opening = Fence.open([book], connection=cluster.connect(), answer_timeout_ms=5_000, tenant=None)
        async with opening as fence, connected(fence, {"book": book}) as session:
            cluster.stop_processor()
            with pytest.raises(McpError, match="book") as raised:
                await session.call_tool("book", {"seat": 1})
            cluster.start_processor()
        assert raised.value.error.code == types.INTERNAL_ERROR

    run(scene())


@each_server
def test_two_users_with_the_same_key_have_two_calls(connected: Any) -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        for user in ("ada", "bob", "ada"):
            token = AccessToken(token="t", client_id="app", scopes=[], claims={"sub": user})
            auth_context_var.set(AuthenticatedUser(token))
            async with connected(fence, {"book": book}) as session:
                await session.call_tool("book", {"seat": 1}, meta=KEY)
        assert seats.starts == [1, 1]


def test_a_mounted_server_and_a_call_through_the_server_are_fenced_once_each() -> None:
    seats = Seats()
    book = seats.booking()

    async def twice(context: fastmcp.Context) -> None:
        for _ in range(2):
            await context.fastmcp.call_tool("air_book", {"seat": 2})

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        outer = fastmcp.FastMCP("outer", tools=[twice], middleware=[FenceMiddleware(fence)])
        outer.mount(fastmcp.FastMCP("inner", tools=[book], middleware=[FenceMiddleware(fence)]), namespace="air")
        async with fastmcp.Client(outer) as client:
            for _ in range(2):
                await client.call_tool("air_book", {"seat": 1}, meta=KEY)
                await client.call_tool("twice", {}, meta=dict.fromkeys(KEY, "trip-7/2"))
        assert seats.starts == [1, 2, 2]


@pytest.mark.parametrize("module", ["listen", "login", "url_server"])
def test_the_proxy_names_the_extra_that_it_needs_for_http(module: str) -> None:
    with pytest.raises(ModuleNotFoundError, match="needs the extra `mcp-http`"):
        import_module(f"epochfence.mcp_proxy.transport.{module}")


def test_an_older_fastmcp_is_refused(monkeypatch) -> None:
    monkeypatch.setattr(fastmcp, "__version__", "3.3.1")
    monkeypatch.delitem(sys.modules, "epochfence.agents.fastmcp")
    with pytest.raises(ImportError, match=r"fastmcp 3\.3\.1 is too old"):
        import_module("epochfence.agents.fastmcp")
