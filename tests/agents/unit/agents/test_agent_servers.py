"""What is special about tools on a server: its clients may ask once and never again."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from typing import Any

import fastmcp
import mcp
import pytest
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.shared.exceptions import MCPError
from mcp_types import ImageContent

from epochfence.agents import Fence, fenced
from epochfence.agents.fastmcp import FenceMiddleware
from epochfence.agents.mcp import FencedTools
from epochfence.testing import MemoryCluster, run
from tests.support.frameworks.conversation import Seats


def on_mcp(fence: Fence, tool: Any, name: str) -> Any:
    server = MCPServer("bookings", extensions=[FencedTools(fence)])
    server.add_tool(tool, name=name)
    return mcp.Client(server)


def on_fastmcp(fence: Fence, tool: Any, name: str) -> Any:
    server = fastmcp.FastMCP("bookings")
    server.add_middleware(FenceMiddleware(fence))
    server.tool(tool, name=name)
    return fastmcp.Client(server)


each_server = pytest.mark.parametrize("connected", [on_mcp, on_fastmcp])
Connected = Callable[[Fence, Any, str], Any]


def booking(seats: Seats) -> Any:
    @fenced(undo=seats.free, timeout=5)
    async def book(seat: int, wait: float = 0) -> str:
        return await seats.take(seat, wait, fails=False)

    return book


@each_server
@pytest.mark.parametrize("name", ["book", "reserve"])
def test_a_client_that_says_no_key_has_a_call_for_each_request(connected: Connected, name: str) -> None:
    async def scene() -> None:
        seats = Seats()
        book = booking(seats)
        async with (
            Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence,
            connected(fence, book, name) as client,
        ):
            for _ in range(2):
                assert "seat 12 is yours" in str(await client.session.call_tool(name, {"seat": 12}))
        assert seats.starts == [12, 12]

    run(scene())


@each_server
def test_a_call_that_such_a_client_cancels_is_undone(connected: Connected) -> None:
    async def scene() -> None:
        seats = Seats()
        book = booking(seats)
        async with (
            Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence,
            connected(fence, book, "book") as client,
        ):
            with pytest.raises((MCPError, TimeoutError)):
                await client.session.call_tool("book", {"seat": 12, "wait": 3}, read_timeout_seconds=1)
            await asyncio.sleep(10)
            assert (seats.starts, seats.held) == ([12], {})

    run(scene())


@each_server
def test_where_the_fence_cannot_be_reached_no_tool_has_answered(connected: Connected) -> None:
    async def scene() -> None:
        seats, cluster = Seats(), MemoryCluster()
        book = booking(seats)
        async with (
            Fence.open([book], connection=cluster.connect(), answer_timeout_ms=5_000, tenant=None) as fence,
            connected(fence, book, "book") as client,
        ):
            cluster.stop_processor()
            with pytest.raises(MCPError, match="book"):
                await client.session.call_tool("book", {"seat": 12})
            cluster.start_processor()
        assert seats.starts == []

    run(scene())


@dataclass
class Ticket:
    seat: int
    at: date


RICH: dict[str, Any] = {
    "text": "seat 12",
    "number": 12,
    "object": {"seat": 12},
    "list": [1, 2],
    "nothing": None,
    "data class": Ticket(12, date(2026, 12, 24)),
    "picture": ImageContent(type="image", data="aGVsbG8=", mime_type="image/png"),
}


@each_server
@pytest.mark.parametrize("kind", RICH)
def test_a_client_hears_what_it_would_hear_without_the_fence(connected: Connected, kind: str) -> None:
    async def book() -> Any:
        return RICH[kind]

    book.__annotations__["return"] = type(RICH[kind])

    async def scene() -> None:
        behind = fenced(undo=None, key=None)(book)
        async with Fence.open([behind], connection=MemoryCluster().connect(), tenant=None) as fence:
            said = []
            for tool in (book, behind):
                async with connected(fence, tool, "book") as client:
                    for _ in range(2):
                        meta = {"dev.epochfence/idempotency-key": "1"}
                        said.append((await client.session.call_tool("book", {}, meta=meta)).model_dump())
        assert said == [said[0]] * 4

    run(scene())


def on_masking_fastmcp(fence: Fence, tool: Any, name: str) -> Any:
    server = fastmcp.FastMCP("gateway", middleware=[FenceMiddleware(fence)])
    server.mount(fastmcp.FastMCP("bookings", tools=[tool], mask_error_details=True))
    return fastmcp.Client(server)


@pytest.mark.parametrize(
    ("connected", "error", "is_shown"),
    [
        (on_fastmcp, RuntimeError, True),
        (on_masking_fastmcp, RuntimeError, False),
        (on_masking_fastmcp, fastmcp.exceptions.ToolError, True),
        (on_mcp, RuntimeError, False),
        (on_mcp, ToolError, True),
    ],
)
def test_a_client_reads_an_error_only_if_it_would_without_the_fence(connected, error, is_shown):
    async def book() -> str:
        raise error("table seats is locked")

    async def scene() -> None:
        fenced_book = fenced(undo=lambda undo: None)(book)
        for tool, tools in ((book, []), (fenced_book, [fenced_book])):
            async with (
                Fence.open(tools, connection=MemoryCluster().connect(), tenant=None) as fence,
                connected(fence, tool, "book") as client,
            ):
                text = str(await client.session.call_tool("book", {}))
            assert ("is locked" in text, "You may retry it" in text) == (is_shown, tool is fenced_book)

    run(scene())
