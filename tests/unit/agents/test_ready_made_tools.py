"""`fenced(…)(tool)` for the tool objects of each framework, also those of a real MCP server and an OpenAPI file."""

import asyncio
import json
import sys
from typing import Any

import pytest

from epochfence.agents import Fence, fenced
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from epochfence.testing.adapter_scenes import Ask, Script

pytest.importorskip("langchain", reason="`make setup` brings it")
pytest.importorskip("pydantic_ai", reason="`make setup` brings it")
pytest.importorskip("agents", reason="`make setup` brings it")
pytest.importorskip("fastmcp", reason="`make setup` brings it")
import agents
import fastmcp
import httpx2
import pydantic_ai
from agents.mcp import MCPServerStdio, MCPUtil
from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from langchain_core.callbacks import CallbackManagerForToolRun
from langchain_core.tools import BaseTool, StructuredTool, tool
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai.mcp import MCPToolset

from epochfence.agents import fastmcp as for_fastmcp
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.openai_agents import fenced_run
from epochfence.agents.pydantic_ai import FenceCapability
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai

pytestmark = pytest.mark.filterwarnings("ignore:.*beta")

THREAD: Any = {"configurable": {"thread_id": "trip-7"}}
BROKEN = 92


class Shop:
    """Books seats, and fences a tool with options that read the arguments by their names."""

    def __init__(self) -> None:
        self.starts: list[int] = []
        self.undone: list[dict] = []
        self.fenced = lambda given, **more: fenced(
            undo=lambda undo: self.undone.append(dict(undo.args)),
            key=lambda args: args["seat"],
            resource=lambda args: f"seat {args['seat']}",
            unlogged="card",
            timeout=5,
            settle=0,
            **more,
        )(given)

    def book(self, seat: int, card: str) -> str:
        """Book a seat."""
        self.starts.append(seat)
        if seat == BROKEN:
            raise ConnectionResetError
        return f"seat {seat} is yours"

    def server(self) -> fastmcp.FastMCP:
        return fastmcp.FastMCP("seats", tools=[self.book])


def asks(name="book"):
    """A booking, its repetition, and a failure after the effect."""
    return [Ask(name, {"seat": seat, "card": "4111"}, f"call_{at}") for at, seat in enumerate((1, 1, BROKEN))]


async def expect_a_fenced_tool(shop, made, turn, name="book"):
    """`turn(fence, script)` runs an agent without a history. The second turn restores the first."""
    async with Fence.open([made], connection=MemoryCluster().connect()) as fence:
        script = Script(*asks(name))
        await turn(fence, script)
        assert (script.times_read("seat 1 is yours"), script.times_read("book was not done")) == (2, 1)
        await turn(fence, script := Script())
        assert script.times_read("seat 1 is yours") == 1
        await fence.rollback("trip-7")
    assert {json.dumps(args) for args in shop.undone} == {'{"seat": 1}', f'{{"seat": {BROKEN}}}'}


# ---- LangChain ------------------------------------------------------------------------------------------------------


async def tool_of_langchain(kind, shop):
    class Plain(BaseTool):
        name: str = "book"
        description: str = "Book a seat."

        def _run(self, seat: int, card: str, run_manager: CallbackManagerForToolRun | None = None) -> str:
            assert run_manager is not None
            return shop.book(seat, card)

    class Awaited(Plain):
        async def _arun(self, seat: int, card: str) -> str:
            return shop.book(seat, card)

    async def awaited(seat: int, card: str) -> str:
        return shop.book(seat, card)

    if kind == "MCP":
        from langchain.mcp import as_langchain_tool

        async with fastmcp.Client(shop.server()) as client:
            return await as_langchain_tool((await client.list_tools())[0], client)
    both = StructuredTool.from_function(shop.book, awaited)
    return {"plain": Plain(), "async": Awaited(), "function": tool(shop.book), "both": both}[kind]


def agent_of_langchain(fence, made, script, *more):
    middleware = [FenceMiddleware(fence), *more]
    model = on_langchain.Follows(script=script)
    return create_agent(model, [made], checkpointer=InMemorySaver(), middleware=middleware)


@pytest.mark.parametrize("kind", ["plain", "async", "function", "both", "MCP"])
def test_a_tool_of_langchain(kind):
    async def scene():
        shop = Shop()
        original = await tool_of_langchain(kind, shop)
        made = shop.fenced(original)
        assert (type(made), made.args, made.description) == (type(original), original.args, original.description)

        async def turn(fence, script):
            await agent_of_langchain(fence, made, script).ainvoke({"messages": ["please"]}, THREAD)

        await expect_a_fenced_tool(shop, made, turn)
        assert shop.starts == [1, BROKEN]
        assert "yours" in str(await original.ainvoke({"seat": 2, "card": ""})), "the original needs no fence"

    asyncio.run(scene())


@pytest.mark.parametrize("kind", ["plain", "async", "both"])
def test_a_tool_of_langchain_without_an_event_loop(kind):
    shop, script = Shop(), Script(*asks())
    made = shop.fenced(asyncio.run(tool_of_langchain(kind, shop)))
    with Fence.start([made], connection=MemoryCluster().connect()) as fence:
        agent_of_langchain(fence, made, script).invoke({"messages": ["please"]}, THREAD)
    assert (shop.starts, script.times_read("seat 1 is yours")) == ([1, BROKEN], 2)


def test_the_retries_of_langchain_do_not_start_a_tool_without_a_key_again():
    shop, script = Shop(), Script(asks()[-1])
    made = fenced(tool(shop.book), undo=lambda undo: None, timeout=5, settle=0)
    with Fence.start([made], connection=MemoryCluster().connect()) as fence:
        agent = agent_of_langchain(fence, made, script, ToolRetryMiddleware(initial_delay=0))
        agent.invoke({"messages": ["please"]}, THREAD)
    assert (shop.starts, script.times_read("book was not done")) == ([BROKEN], 1)


def test_a_tool_cannot_be_fenced_twice():
    shop = Shop()
    with pytest.raises(UsageError, match="book is fenced already"):
        shop.fenced(shop.fenced(tool(shop.book)))


def test_the_options_may_follow_the_tool():
    made = fenced(tool(Shop().book), undo=None, timeout=7)
    assert made.func.__fenced__.timeout_ms == 7000


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["Tool", "MCP", "MCP with a prefix"])
def test_a_tool_of_pydantic_ai(kind):
    shop, name = Shop(), "air_book" if "prefix" in kind else "book"
    if kind == "Tool":
        made = shop.fenced(pydantic_ai.Tool(shop.book))
        given = {"tools": [made]}
    else:
        made = shop.fenced(MCPToolset(shop.server()), name="book")
        given = {"toolsets": [made.prefixed("air") if "prefix" in kind else made]}

    async def turn(fence, script):
        agent = pydantic_ai.Agent(on_pydantic_ai.follows(script), capabilities=[FenceCapability(fence)], **given)
        await agent.run("please", conversation_id="trip-7")

    asyncio.run(expect_a_fenced_tool(shop, made, turn, name))
    assert shop.starts == [1, BROKEN]


def test_a_toolset_needs_the_name_of_one_of_its_tools():
    shop = Shop()
    toolset = pydantic_ai.FunctionToolset([shop.book])
    with pytest.raises(UsageError, match="say which one"):
        shop.fenced(toolset)
    agent = pydantic_ai.Agent("test", toolsets=[shop.fenced(toolset, name="bock")])
    with pytest.raises(UsageError, match="names no tool of its toolset: book"):
        asyncio.run(agent.run("please"))


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------

SERVER = f"""
from mcp.server.mcpserver import MCPServer

server = MCPServer("seats")

@server.tool()
def book(seat: int, card: str) -> str:
    if seat == {BROKEN}:
        raise ConnectionResetError
    return f"seat {{seat}} is yours"

server.run()
"""


def turn_of_openai_agents(made):
    async def turn(fence, script):
        agent = agents.Agent("clerk", model=on_openai_agents.follows(script), tools=[made])
        await agents.Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7"))

    return turn


def test_a_function_tool_of_openai_agents():
    shop = Shop()
    original = agents.function_tool(shop.book)
    made = shop.fenced(original)
    assert made.params_json_schema == original.params_json_schema
    asyncio.run(expect_a_fenced_tool(shop, made, turn_of_openai_agents(made)))
    assert shop.starts == [1, BROKEN]


def test_arguments_that_openai_agents_refuses_are_no_reason_for_an_undo():
    shop, script = Shop(), Script(Ask("book", {"seat": 1}, "call_1"))
    made = shop.fenced(agents.function_tool(shop.book))

    async def scene():
        async with Fence.open([made], connection=MemoryCluster().connect()) as fence:
            await turn_of_openai_agents(made)(fence, script)

    asyncio.run(scene())
    assert (script.times_read("had no effect"), shop.starts, shop.undone) == (1, [], [])


def test_a_tool_of_an_mcp_server_in_openai_agents():
    async def scene():
        shop = Shop()
        command = {"command": sys.executable, "args": ["-c", SERVER]}
        flags = []
        own = {"custom_data_extractor": lambda result: flags.append(bool(result.is_error))}
        async with MCPServerStdio(command, client_session_timeout_seconds=120, **own) as server:
            (listed,) = await server.list_tools()
            made = shop.fenced(MCPUtil.to_function_tool(listed, server, convert_schemas_to_strict=False))
            await expect_a_fenced_tool(shop, made, turn_of_openai_agents(made))
        assert flags == [False, True], "the server's own extractor still gets each answer"

    asyncio.run(scene())


# ---- FastMCP --------------------------------------------------------------------------------------------------------


def server_of_openapi(shop):
    def answer(request):
        try:
            return httpx2.Response(200, json={"text": shop.book(**json.loads(request.content))})
        except ConnectionResetError:
            return httpx2.Response(500)

    schema = {"type": "object", "properties": {"seat": {"type": "integer"}, "card": {"type": "string"}}}
    body = {"content": {"application/json": {"schema": schema}}}
    post = {"operationId": "book", "requestBody": body, "responses": {"200": {"description": "booked"}}}
    spec = {"openapi": "3.0.0", "info": {"title": "seats", "version": "1"}, "paths": {"/seats": {"post": post}}}
    client = httpx2.AsyncClient(base_url="http://127.0.0.1", transport=httpx2.MockTransport(answer))
    return fastmcp.FastMCP.from_openapi(spec, client=client)


@pytest.mark.parametrize("kind", ["function", "OpenAPI"])
def test_a_tool_of_fastmcp(kind):
    async def scene():
        shop = Shop()
        original = await (shop.server() if kind == "function" else server_of_openapi(shop)).get_tool("book")
        made = shop.fenced(original)
        async with Fence.open([made], connection=MemoryCluster().connect()) as fence:
            server = fastmcp.FastMCP("fenced", tools=[made], middleware=[for_fastmcp.FenceMiddleware(fence)])
            async with fastmcp.Client(server) as client:
                assert (await client.list_tools())[0].input_schema == original.parameters
                answers = [await client.call_tool("book", ask.arguments, raise_on_error=False) for ask in asks()]
        assert ["seat 1 is yours" in answer.content[0].text for answer in answers] == [True, True, False]
        assert (shop.starts, shop.undone[0]) == ([1, BROKEN], {"seat": BROKEN})

    asyncio.run(scene())
