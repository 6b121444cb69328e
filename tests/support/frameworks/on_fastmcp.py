"""A conversation whose tools are on a FastMCP server."""

from collections.abc import Mapping
from typing import Any

from fastmcp import Client, Context, FastMCP
from fastmcp.server.middleware.error_handling import RetryMiddleware
from mcp_types import InputRequiredResult

from epochfence.agents import Fence, fenced
from epochfence.agents.fastmcp import FenceMiddleware
from tests.support.frameworks import on_mcp
from tests.support.frameworks.conversation import Retries
from tests.support.frameworks.on_mcp import QUESTION, OverMCP


class OnFastMCP(OverMCP):
    def tool(self) -> Any:
        @fenced(**self.options)
        async def book(
            ctx: Context, seat: int, wait: float = 0, fails: bool = False, ask: bool = False
        ) -> str | InputRequiredResult:
            """Book a seat."""
            if ask and not ctx.input_responses:
                return InputRequiredResult(input_requests={"sure": QUESTION})
            return await self.seats.take(seat, wait, fails)

        return book

    def server(self, fence: Fence, retries: Retries | None) -> Any:
        server = FastMCP("bookings", tools=[self.book])
        if retries == "outside":
            server.add_middleware(RetryMiddleware())
        server.add_middleware(FenceMiddleware(fence))
        if retries == "inside":
            server.add_middleware(RetryMiddleware())
        return server

    def client(self, server: Any) -> Any:
        return Client(server)

    def session(self, client: Any) -> Any:
        return client.session


class Drives(on_mcp.Drives):
    def client(self, fence: Fence, tools: Mapping[str, Any]) -> Any:
        server = FastMCP("bookings", middleware=[FenceMiddleware(fence)])
        for name, function in tools.items():
            server.tool(function, name=name)
        return Client(server)
