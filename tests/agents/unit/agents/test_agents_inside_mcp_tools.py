"""An agent that an MCP tool runs keeps its own conversation, unless the request names one."""

from importlib import import_module

import pytest
from mcp import Client
from mcp.server.mcpserver import MCPServer

from epochfence.agents.mcp import FencedTools
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks.conversation import Seats, books
from tests.support.logs.shop import scene


@pytest.mark.parametrize("framework", ["langchain", "openai_agents", "pydantic_ai"])
@pytest.mark.parametrize("named", [None, "outer"])
@scene
async def test_its_calls_are_restored_and_rolled_back(shop, framework, named):
    seats = Seats()
    tools = {"book": seats.booking()}
    fence = await shop.open(tools["book"])
    scripts = [Script(books(1)), Script()]

    async def ask(number: int) -> str:
        await (
            import_module(f"tests.support.frameworks.on_{framework}").Drives("trip").turn(fence, tools, scripts[number])
        )
        return "asked"

    server = MCPServer("clerk", extensions=[FencedTools(fence)])
    server.add_tool(ask)
    async with Client(server) as client:
        for number in range(2):  # each time with an empty history, as after a crash
            meta = {"dev.epochfence/conversation": named} if named else None
            assert (await client.call_tool("ask", {"number": number}, meta=meta)).content[0].text == "asked"
    assert scripts[1].times_read("seat 1 is yours") == (0 if named else 1)
    assert len((await fence.rollback(named or "trip")).undone) == 1
    assert not seats.taken
