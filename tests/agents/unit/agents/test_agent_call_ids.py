"""The call_ids that version 0.2.0 makes in each framework. An idempotency key begins with its call_id.

A conversation that was begun under that version goes on without a second effect only while they stay the same.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import agents
import fastmcp
import mcp
import pydantic_ai
import pytest
from agents.testing import ScriptedModel
from agents.testing.model import assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from mcp.server.mcpserver import MCPServer
from pydantic_ai.models.function import FunctionModel

from epochfence.agents import Fence, fenced, this_call
from epochfence.agents.fastmcp import FenceMiddleware as FastMCPMiddleware
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.mcp import FencedTools
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.testing import MemoryCluster, run
from tests.support.frameworks import on_langchain
from tests.support.frameworks.conversation import new_turn, on_thread

SEAT = {"seat": 12}
META = {"dev.epochfence/idempotency-key": "trip-7/3/call_0"}


async def on_lang_chain(fence: Fence, function: Any, name: str) -> None:
    asks = AIMessage("", id="message-1", tool_calls=[{"name": name, "args": SEAT, "id": "call_0"}])
    model = on_langchain.ScriptedModel(messages=iter([asks, AIMessage("done")]))
    tools = [tool(name)(function)]
    agent: Any = create_agent(model, tools, checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)])
    await agent.ainvoke({"messages": ["a seat"]}, on_thread())


async def on_pydantic_ai(fence: Fence, function: Any, name: str) -> None:
    call = pydantic_ai.ToolCallPart(name, SEAT, tool_call_id="call_0")
    asks = pydantic_ai.ModelResponse([call], timestamp=datetime(2026, 1, 2, tzinfo=UTC), provider_response_id="resp-1")
    says = iter([asks, pydantic_ai.ModelResponse([pydantic_ai.TextPart("done")])])

    async def say(messages: Any, info: Any) -> Any:
        return next(says)

    tools = [pydantic_ai.Tool(function, name=name)]
    agent = pydantic_ai.Agent(FunctionModel(say), tools=tools, capabilities=[FenceCapability(fence)])
    await agent.run("a seat", conversation_id="trip-7", metadata=new_turn())


async def on_openai_agents(fence: Fence, function: Any, name: str) -> None:
    model = ScriptedModel([[function_call(name, SEAT, call_id="call_0")], [assistant_message("done")]])
    agent = agents.Agent("clerk", model=model, tools=[fenced_tool(function, fence)])
    await agents.Runner.run(
        agent, "a seat", run_config=fenced_run(fence, "trip-7", restore="nothing", tracing_disabled=True)
    )


async def on_mcp(fence: Fence, function: Any, name: str) -> None:
    server = MCPServer("bookings", extensions=[FencedTools(fence)])
    server.add_tool(function, name=name)
    async with mcp.Client(server) as client:
        await client.session.call_tool(name, SEAT, meta=META)


async def on_fastmcp(fence: Fence, function: Any, name: str) -> None:
    server = fastmcp.FastMCP("bookings", middleware=[FastMCPMiddleware(fence)])
    server.tool(function, name=name)
    async with fastmcp.Client(server) as client:
        await client.session.call_tool(name, SEAT, meta=META)


def call_ids_of(framework: Callable[..., Any], case: str) -> list[str]:
    """The ids of the calls of `book`, in their order."""
    found = []

    @fenced(undo=None, key=(lambda args: args["seat"]) if case == "with a key" else None)
    async def book(seat: int) -> str:
        """Book a seat."""
        call = this_call()
        assert call.idempotency_key.startswith(call.call_id)
        found.append(call.call_id)
        return "booked"

    async def two(seat: int) -> str:
        """Book two seats."""
        return await book(seat) + await book(seat + 1)

    fenced_two = fenced(undo=None, key=None)(two)
    function, name = {
        "renamed": (book, "reserve"),
        "in a fenced tool": (fenced_two, "two"),
        "in another tool": (two, "two"),
    }.get(case, (book, "book"))

    async def scene() -> None:
        agent = "clerk" if case == "in a named fence" else None
        tools = [book, fenced_two] if function is fenced_two else [book]
        async with Fence.open(tools, connection=MemoryCluster().connect(), name=agent, tenant=None) as fence:
            await framework(fence, function, name)

    run(scene())
    return found


BOOK = "a5fc4c642958c86d0decc97fb5339dd1a5279ea1a04678763d37e30846c0f389"
TWO = "833659e4167e2baf68326f8238ab18a743e44ac813f7dff0207af4b2f770e1ed"
RELEASED: dict[tuple[Callable[..., Any], str], list[str]] = {
    (on_lang_chain, "plain"): ["step/trip-7/message-1/call_0/0"],
    (on_lang_chain, "with a key"): ["key/book/12"],
    (on_lang_chain, "in a named fence"): ["step/trip-7/message-1/call_0/0"],
    (on_lang_chain, "renamed"): ["step/trip-7/message-1/call_0/0"],
    (on_lang_chain, "in a fenced tool"): [
        "step/step%2Ftrip-7%2Fmessage-1%2Fcall_0%2F0/two/inside/0",
        "step/step%2Ftrip-7%2Fmessage-1%2Fcall_0%2F0/two/inside/1",
    ],
    (on_lang_chain, "in another tool"): [
        "step/step%2Ftrip-7%2Fmessage-1%2Fcall_0%2F0/beside/inside/0",
        "step/step%2Ftrip-7%2Fmessage-1%2Fcall_0%2F0/beside/inside/1",
    ],
    (on_pydantic_ai, "plain"): ["step/trip-7/2026-01-02T00:00:00+00:00%20resp-1/call_0/0"],
    (on_pydantic_ai, "with a key"): ["key/book/12"],
    (on_pydantic_ai, "in a named fence"): ["step/trip-7/2026-01-02T00:00:00+00:00%20resp-1/call_0/0"],
    (on_pydantic_ai, "renamed"): [
        "step/step%2Ftrip-7%2F2026-01-02T00:00:00+00:00%2520resp-1%2Fcall_0%2F0/beside/inside/0"
    ],
    (on_pydantic_ai, "in a fenced tool"): [
        "step/step%2Ftrip-7%2F2026-01-02T00:00:00+00:00%2520resp-1%2Fcall_0%2F0/two/inside/0",
        "step/step%2Ftrip-7%2F2026-01-02T00:00:00+00:00%2520resp-1%2Fcall_0%2F0/two/inside/1",
    ],
    (on_pydantic_ai, "in another tool"): [
        "step/step%2Ftrip-7%2F2026-01-02T00:00:00+00:00%2520resp-1%2Fcall_0%2F0/beside/inside/0",
        "step/step%2Ftrip-7%2F2026-01-02T00:00:00+00:00%2520resp-1%2Fcall_0%2F0/beside/inside/1",
    ],
    (on_openai_agents, "plain"): [f"step/trip-7/{BOOK}%201/call_0/0"],
    (on_openai_agents, "with a key"): ["key/book/12"],
    (on_openai_agents, "in a named fence"): [f"step/trip-7/{BOOK}%201/call_0/0"],
    (on_openai_agents, "in a fenced tool"): [
        f"step/step%2Ftrip-7%2F{TWO}%25201%2Fcall_0%2F0/two/inside/0",
        f"step/step%2Ftrip-7%2F{TWO}%25201%2Fcall_0%2F0/two/inside/1",
    ],
    (on_mcp, "plain"): ["step/mcp/trip-7%2F3%2Fcall_0/book/0"],
    (on_mcp, "with a key"): ["key/book/12"],
    (on_mcp, "in a named fence"): ["step/mcp/trip-7%2F3%2Fcall_0/clerk%2Fbook/0"],
    (on_mcp, "renamed"): ["step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Freserve%2F0/beside/inside/0"],
    (on_mcp, "in a fenced tool"): [
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/two/inside/0",
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/two/inside/1",
    ],
    (on_mcp, "in another tool"): [
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/beside/inside/0",
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/beside/inside/1",
    ],
    (on_fastmcp, "plain"): ["step/mcp/trip-7%2F3%2Fcall_0/book/0"],
    (on_fastmcp, "with a key"): ["key/book/12"],
    (on_fastmcp, "in a named fence"): ["step/mcp/trip-7%2F3%2Fcall_0/clerk%2Fbook/0"],
    (on_fastmcp, "renamed"): ["step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Freserve%2F0/beside/inside/0"],
    (on_fastmcp, "in a fenced tool"): [
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/two/inside/0",
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/two/inside/1",
    ],
    (on_fastmcp, "in another tool"): [
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/beside/inside/0",
        "step/step%2Fmcp%2Ftrip-7%252F3%252Fcall_0%2Ftwo%2F0/beside/inside/1",
    ],
}


@pytest.mark.parametrize(("framework", "case"), RELEASED)
def test_a_call_has_the_id_that_it_had_in_the_released_version(framework: Callable[..., Any], case: str) -> None:
    assert call_ids_of(framework, case) == RELEASED[framework, case]
