"""`fenced(…)(tool)` for the tool objects of each framework, also those of an MCP server and an OpenAPI file."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager

import agents
import fastmcp
import httpx2
import pydantic_ai
import pytest
from agents.mcp import MCPServerStdio, MCPUtil
from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from langchain_core.callbacks import CallbackManagerForToolRun
from langchain_core.tools import BaseTool, StructuredTool, ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai.mcp import MCPToolset

from epochfence.agents import Fence, fenced
from epochfence.agents import fastmcp as for_fastmcp
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.openai_agents import fenced_run
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai
from tests.support.frameworks.conversation import in_a_fence, new_turn, on_thread

pytestmark = pytest.mark.filterwarnings("ignore:.*beta")

BROKEN = 92
"""The first answer for this seat is lost."""
SOLD_OUT = 93


class Shop:
    """Books seats, and fences a tool with options that read the arguments by their names."""

    def __init__(self, **options) -> None:
        self.starts: list[int] = []
        self.undone: list[dict] = []
        self.options = options
        self.stack = AsyncExitStack()

    def fenced(self, given, **more):
        return fenced(
            undo=lambda undo: self.undone.append(dict(undo.args)),
            key=lambda args: args["seat"],
            resource=lambda args: f"seat {args['seat']}",
            unlogged="card",
            settle=0,
            **self.options,
            **more,
        )(given)

    def book(self, seat: int, card: str) -> str:
        """Book a seat."""
        self.starts.append(seat)
        if seat == BROKEN and self.starts.count(BROKEN) == 1:
            raise ConnectionResetError
        if seat == SOLD_OUT:
            raise fastmcp.exceptions.ToolError("sold out")
        return f"seat {seat} is yours"

    def awaited(self):
        async def book(seat: int, card: str) -> str:
            """Book a seat."""
            return self.book(seat, card)

        return book

    def server(self) -> fastmcp.FastMCP:
        return fastmcp.FastMCP("seats", tools=[self.awaited()])


@pytest.fixture(autouse=True)
def _without_tracebacks_of_servers(caplog):
    """FastMCP takes a second to draw each of them."""
    caplog.set_level("CRITICAL", "fastmcp")


# ---- the kinds of tools. Each maker returns the fenced tool, and `turn(fence, script)`, which has no history --------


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

    if kind == "MCP":
        from langchain.mcp import as_langchain_tool

        async with fastmcp.Client(shop.server()) as client:
            return await as_langchain_tool((await client.list_tools())[0], client)
    both = StructuredTool.from_function(shop.book, shop.awaited())
    return {"plain": Plain(), "async": Awaited(), "function": tool(shop.book), "both": both}[kind]


def agent_of_langchain(fence, made, script, *more):
    middleware = [FenceMiddleware(fence), *more]
    model = on_langchain.Follows(script=script)
    return create_agent(model, [made], checkpointer=InMemorySaver(), middleware=middleware)


async def in_langchain(kind, shop):
    original = await tool_of_langchain(kind, shop)
    made = shop.fenced(original)
    assert (type(made), made.args, made.description) == (type(original), original.args, original.description)

    async def turn(fence, script):
        await agent_of_langchain(fence, made, script).ainvoke({"messages": ["please"]}, on_thread())

    return made, turn


async def in_pydantic_ai(kind, shop):
    if kind in ("Tool", "plain"):
        made = shop.fenced(pydantic_ai.Tool(shop.book if kind == "plain" else shop.awaited()))
        given = {"tools": [made]}
    elif kind == "MCP":
        made = shop.fenced(MCPToolset(shop.server()), name="book")
        given = {"toolsets": [made]}
    else:
        made = shop.fenced(MCPToolset(shop.server()).prefixed("air"), name="air_book")
        given = {"toolsets": [made.renamed({"book": "air_book"})]}

    async def turn(fence, script):
        agent = pydantic_ai.Agent(on_pydantic_ai.follows(script), capabilities=[FenceCapability(fence)], **given)
        await agent.run("please", conversation_id="trip-7", metadata=new_turn())

    return made, turn


class ServerInMemory(MCPServerStdio):
    """The framework's own client, with the shop's server at the other end of two queues."""

    def __init__(self, shop, **options):
        super().__init__({"command": "none"}, **options)
        self.shop = shop

    def create_streams(self):
        from mcp.client._memory import InMemoryTransport

        return InMemoryTransport(self.shop.server()._mcp_server)


async def in_openai_agents(kind, shop, **options):
    if kind == "MCP":
        server = await shop.stack.enter_async_context(ServerInMemory(shop, **options))
        (listed,) = await server.list_tools()
        original = MCPUtil.to_function_tool(listed, server, convert_schemas_to_strict=False)
    else:
        original = agents.function_tool(shop.book)
    made = shop.fenced(original)
    assert made.params_json_schema == original.params_json_schema

    async def turn(fence, script):
        agent = agents.Agent("clerk", model=on_openai_agents.follows(script), tools=[made])
        await agents.Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", **new_turn()))

    return made, turn


def server_of_openapi(shop):
    def answer(request):
        try:
            return httpx2.Response(200, json={"text": shop.book(**json.loads(request.content))})
        except ConnectionResetError:
            return httpx2.Response(500)
        except fastmcp.exceptions.ToolError as error:
            return httpx2.Response(409, text=str(error))

    schema = {"type": "object", "properties": {"seat": {"type": "integer"}, "card": {"type": "string"}}}
    body = {"content": {"application/json": {"schema": schema}}}
    post = {"operationId": "book", "requestBody": body, "responses": {"200": {"description": "booked"}}}
    spec = {"openapi": "3.0.0", "info": {"title": "seats", "version": "1"}, "paths": {"/seats": {"post": post}}}
    client = httpx2.AsyncClient(base_url="http://127.0.0.1", transport=httpx2.MockTransport(answer))
    return fastmcp.FastMCP.from_openapi(spec, client=client)


async def in_fastmcp(kind, shop):
    original = await (shop.server() if kind == "function" else server_of_openapi(shop)).get_tool("book")
    made = shop.fenced(original)

    async def turn(fence, script):
        server = fastmcp.FastMCP("fenced", tools=[made], middleware=[for_fastmcp.FenceMiddleware(fence)])
        answers, meta = [], {"dev.epochfence/conversation": "trip-7"}
        async with fastmcp.Client(server) as client:
            assert (await client.list_tools())[0].input_schema == original.parameters
            while isinstance(ask := script.reply(answers, []), Ask):
                answer = await client.call_tool("book", ask.arguments, meta=meta, raise_on_error=False)
                answers.append(answer.content[0].text)

    return made, turn


MAKERS = {maker.__name__[3:]: maker for maker in (in_langchain, in_pydantic_ai, in_openai_agents, in_fastmcp)}
OF_SERVERS = ["langchain MCP", "pydantic_ai MCP", "openai_agents MCP", "fastmcp OpenAPI"]
OF_FUNCTIONS = ["langchain async", "pydantic_ai Tool", "openai_agents function", "fastmcp function"]
OTHERS = ["langchain plain", "langchain function", "langchain both", "pydantic_ai renamed"]


def asks_for(*seats):
    return Script(*(Ask("book", {"seat": seat, "card": "4111"}, f"call_{at}") for at, seat in enumerate(seats)))


@asynccontextmanager
async def opened(kind, shop, **options):
    framework, _, kind = kind.partition(" ")
    async with shop.stack:
        made, turn = await MAKERS[framework](kind, shop, **options)
        async with Fence.open([made], connection=MemoryCluster().connect(), tenant=None) as fence:
            yield fence, turn


def play(kind, shop, *scripts, rolls_back=False, **options):
    async def scene():
        async with opened(kind, shop, **options) as (fence, turn):
            for script in scripts:
                await turn(fence, script)
            if rolls_back:
                await fence.rollback("trip-7")

    run(scene())


# ---- each kind ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", OF_SERVERS + OF_FUNCTIONS + OTHERS)
def test_a_tool_object_is_repeated_restored_and_undone_by_the_names_of_its_arguments(kind):
    shop, first, later = Shop(), asks_for(1, 1, BROKEN), Script()
    play(kind, shop, first, later, rolls_back=True)
    assert (first.times_read("seat 1 is yours"), first.times_read("book was not done")) == (2, 1)
    assert later.times_read("seat 1 is yours") == (not kind.startswith("fastmcp"))
    assert shop.starts == [1, BROKEN]
    assert {json.dumps(args) for args in shop.undone} == {'{"seat": 1}', f'{{"seat": {BROKEN}}}'}


@pytest.mark.parametrize("kind", OF_SERVERS + OF_FUNCTIONS)
def test_a_lookup_finishes_the_call_of_a_tool_object_with_a_plain_value(kind):
    shop = Shop(in_doubt="finish", lookup=lambda call: f"found seat {call.args['seat']}")
    script = asks_for(BROKEN, BROKEN)
    play(kind, shop, script)
    assert (script.times_read(f"found seat {BROKEN}"), shop.starts, shop.undone) == (2, [BROKEN], [])


@pytest.mark.parametrize("kind", OF_SERVERS)
def test_another_try_finishes_the_call_of_an_idempotent_tool_object(kind):
    shop, script = Shop(in_doubt="finish", idempotent=True), asks_for(BROKEN)
    play(kind, shop, script)
    assert (script.times_read("is yours"), shop.starts, shop.undone) == (1, [BROKEN, BROKEN], [])


@pytest.mark.parametrize("kind", OF_SERVERS)
def test_refused_says_which_errors_of_a_server_had_no_effect(kind):
    shop, script = Shop(refused=lambda answer: "sold out" in str(answer)), asks_for(SOLD_OUT, BROKEN)
    play(kind, shop, script)
    assert "sold out" in script.answers[0]
    assert {args["seat"] for args in shop.undone} == {BROKEN}


@pytest.mark.parametrize(
    "given",
    [[tool(Shop().book)], MCPServerStdio({"command": "none"}), Shop().server()],
    ids=["list", "client", "server"],
)
def test_an_object_with_many_tools_gets_advice(given):
    with pytest.raises(UsageError, match="has many tools"):
        fenced(undo=None, key=None)(given)


def test_a_released_program_still_reads_keyword_arguments_under_the_name_of_their_parameter():
    seen = set()

    def both_ways(args):
        seen.add((args["seat"], args["arguments"]["seat"]))
        return "seat"

    @fenced(undo=lambda undo: both_ways(undo.args), key=both_ways, resource=both_ways)
    async def book(**arguments):
        return "booked"

    @in_a_fence(book)
    async def _(fence):
        with fence.step("trip-7", step=1, tool_call_id="a"):
            await book(seat=3)
        assert (len((await fence.rollback("trip-7")).undone), seen) == (1, {(3, 3)})


# ---- LangChain ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["plain", "async", "both"])
def test_a_tool_of_langchain_without_an_event_loop(kind):
    shop, script = Shop(), asks_for(1, 1)
    original = asyncio.run(tool_of_langchain(kind, shop))
    made = shop.fenced(original)
    with Fence.start([made], connection=MemoryCluster().connect(), tenant=None) as fence:
        agent_of_langchain(fence, made, script).invoke({"messages": ["please"]}, on_thread())
    assert (shop.starts, script.times_read("seat 1 is yours")) == ([1], 2)
    assert "yours" in original.invoke({"seat": 2, "card": ""}), "the original needs no fence"


def test_the_retries_of_langchain_do_not_start_a_tool_without_a_key_again():
    shop, script = Shop(), asks_for(BROKEN)
    made = fenced(tool(shop.book), undo=lambda undo: None)

    async def scene():
        async with Fence.open([made], connection=MemoryCluster().connect(), tenant=None) as fence:
            agent = agent_of_langchain(fence, made, script, ToolRetryMiddleware(initial_delay=0))
            await agent.ainvoke({"messages": ["please"]}, on_thread())

    run(scene())
    assert (shop.starts, script.times_read("book was not done")) == ([BROKEN], 1)


def test_refused_is_not_asked_about_a_broken_connection_that_a_framework_words_as_an_answer():
    class Broken(Shop):
        def book(self, seat: int, card: str) -> str:
            """Book a seat."""
            raise ToolException("no answer") from ConnectionResetError()

    shop = Broken(refused=lambda answer: "yours" not in str(answer))
    play("langchain async", shop, asks_for(1))
    assert {"seat": 1} in shop.undone


def test_a_tool_cannot_be_fenced_twice():
    shop = Shop()
    with pytest.raises(UsageError, match="book is fenced already"):
        shop.fenced(shop.fenced(tool(shop.book)))


def test_the_options_may_follow_the_tool():
    made = fenced(tool(Shop().book), undo=None, key=None, timeout=7)
    assert made.func.__fenced__.timeout_ms == 7000


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


def test_a_plain_function_of_pydantic_ai_is_fenced_in_its_thread():
    shop, script = Shop(), asks_for(1, 1)

    async def scene():
        async with opened("pydantic_ai plain", shop) as (fence, turn):
            await turn(fence, script)

    asyncio.run(scene())
    assert (shop.starts, script.times_read("seat 1 is yours")) == ([1], 2)


def test_a_toolset_needs_the_name_of_one_of_its_tools():
    shop = Shop()
    toolset = pydantic_ai.FunctionToolset([shop.book])
    with pytest.raises(UsageError, match="say which one"):
        shop.fenced(toolset)
    agent = pydantic_ai.Agent("test", toolsets=[shop.fenced(toolset, name="bock")])
    with pytest.raises(UsageError, match=r"names no tool of its toolset.*book"):
        asyncio.run(agent.run("please", conversation_id="trip-7", metadata=new_turn()))


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------


def test_arguments_that_openai_agents_refuses_are_no_reason_for_an_undo():
    shop, script = Shop(), Script(Ask("book", {"seat": 1}, "call_1"))
    play("openai_agents function", shop, script)
    assert (script.times_read("had no effect"), shop.starts, shop.undone) == (1, [], [])


def test_the_extractor_of_an_mcp_server_still_gets_each_answer():
    flags = []
    own = {"custom_data_extractor": lambda result: flags.append(bool(result.is_error))}
    play("openai_agents MCP", Shop(), asks_for(1, BROKEN), **own)
    assert flags == [False, True]


def test_a_client_that_would_send_a_request_again_needs_an_idempotent_tool():
    with pytest.raises(UsageError, match="max_retry_attempts"):
        play("openai_agents MCP", Shop(), max_retry_attempts=2)
    play("openai_agents MCP", Shop(idempotent=True), max_retry_attempts=2)
