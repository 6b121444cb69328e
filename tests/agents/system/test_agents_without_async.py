"""Programs without an event loop: a plain tool, a plain agent, and the fence in a thread of its own."""

import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest
from agents import Agent as OpenAIAgent
from agents import Runner
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from pydantic_ai import Agent, Tool

from epochfence.agents import Fence, Undo, fenced, this_call
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.testing import MemoryCluster
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai
from tests.support.frameworks.conversation import new_turn, on_thread
from tests.support.waiting import until

ASKS = [[("call_0", {"seat": 12})], [("call_1", {"seat": 13})], "done"]


def langchain(fence: Fence, book: Any) -> list[str]:
    model = on_langchain.ScriptedModel(messages=on_langchain.said(ASKS))
    agent = create_agent(model, [tool(book)], checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)])
    ended = agent.invoke({"messages": ["seats, please"]}, on_thread())
    return [message.content for message in ended["messages"] if message.type == "tool"]


def langgraph(fence: Fence, book: Any) -> list[str]:
    """A graph of one's own, without an agent."""
    wrap = FenceMiddleware(fence).wrap_tool_call
    graph = StateGraph(MessagesState)
    graph.add_node("tools", ToolNode([tool(book)], wrap_tool_call=wrap))
    graph.add_edge(START, "tools")
    asks = AIMessage("", tool_calls=[{"name": "book", "args": args, "id": at} for ((at, args),) in ASKS[:2]])
    ended = graph.compile(checkpointer=InMemorySaver()).invoke({"messages": [asks]}, on_thread())
    return [message.content for message in ended["messages"] if message.type == "tool"]


def pydantic_ai(fence: Fence, book: Any) -> list[str]:
    agent = Agent(on_pydantic_ai.scripted(ASKS), tools=[book], capabilities=[FenceCapability(fence)])
    ended = agent.run_sync("seats, please", conversation_id="trip-7", metadata=new_turn())
    return [
        part.content for message in ended.all_messages() for part in message.parts if part.part_kind == "tool-return"
    ]


def openai_agents(fence: Fence, book: Any) -> list[str]:
    agent = OpenAIAgent("clerk", model=on_openai_agents.scripted(ASKS), tools=[fenced_tool(book, fence)])
    ended = Runner.run_sync(agent, "seats, please", run_config=fenced_run(fence, "trip-7", turn="m1"))
    return [item.output for item in ended.new_items if item.type == "tool_call_output_item"]


@pytest.mark.parametrize("agent", [langchain, langgraph, pydantic_ai, openai_agents])
def test_a_plain_agent_with_a_plain_tool(agent: Callable[[Fence, Any], list[str]]) -> None:
    seats: dict[str, int] = {}

    def free(undo: Undo) -> None:
        seats.pop(undo.key, None)

    @fenced(undo=free, timeout=60, settle=3_600, deferred=True)  # the fence closes without the last undo
    def book(seat: int) -> str:
        """Book a seat."""
        seats[this_call().idempotency_key] = seat
        if seat == 13:
            raise ConnectionError
        return f"seat {seat} is yours"

    with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as fence:
        told = agent(fence, book)
    assert told[0] == "seat 12 is yours"
    assert "book was not done: it failed (ConnectionError" in told[1]
    assert list(seats.values()) == [12]


def test_a_plain_tool_runs_on_after_a_timeout_of_its_framework_and_is_undone_when_it_ends() -> None:
    seats: dict[str, int] = {}
    has_booked = threading.Event()

    def free(undo: Undo) -> None:
        seats.pop(undo.key, None)

    @fenced(undo=free, timeout=60, settle=3_600, deferred=True)
    def book(seat: int) -> str:
        """Book a seat."""
        until(lambda: runtime._is_closing, "the fence is closing")
        seats[this_call().idempotency_key] = seat
        has_booked.set()
        return f"seat {seat} is yours"

    with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as fence:
        runtime = fence._bridge.runtime
        tools = [Tool(book, timeout=2)]
        agent = Agent(on_pydantic_ai.scripted([ASKS[0], "done"]), tools=tools, capabilities=[FenceCapability(fence)])
        ended = agent.run_sync("a seat, please", conversation_id="trip-7", metadata=new_turn())
    assert has_booked.is_set()
    assert "is being undone" in str(ended.all_messages())
    assert seats == {}


FORKED = """
import asyncio, os
from epochfence.agents import Fence, fenced
from epochfence.errors import MisplacedError
from epochfence.testing import MemoryCluster

@fenced(undo=lambda undo: None, timeout=60)
def book(seat: int) -> str:
    return f"seat {seat}"

def booked(fence, step):
    with fence.step("trip-7", step=step, tool_call_id="call_0"):
        return book(12)

def refused(ask):
    try:
        ask()
    except MisplacedError as error:
        return "open a fence in each process, after the fork" in str(error)

async def asked(fence):
    from epochfence.agents.adapter import CallIdentity, ModelCall
    async def execute():
        return book(12)
    await fence.around(ModelCall(lambda: CallIdentity("trip-7", "1", "call_0"), "book"), execute)

with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as fence:
    child = os.fork()
    if child == 0:
        print(refused(lambda: booked(fence, 1)), refused(lambda: asyncio.run(asked(fence))), flush=True)
        with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as own:
            print(booked(own, 1), flush=True)
    else:
        assert os.waitpid(child, 0)[1] == 0
        print("the parent has", booked(fence, 2), flush=True)
"""


def test_a_forked_child_is_told_and_can_open_a_fence_of_its_own() -> None:
    program = subprocess.run([sys.executable, "-c", FORKED], capture_output=True, text=True, timeout=60, check=False)
    assert program.stdout.splitlines() == ["True True", "seat 12", "the parent has seat 12"], program.stderr
    assert program.returncode == 0, program.stderr
