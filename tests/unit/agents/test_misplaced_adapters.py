"""A framework rejects a misplaced adapter before its hooks run, so the fence's block adds the advice."""

import asyncio

import pytest
from fastmcp import Client, FastMCP
from langchain.agents import create_agent
from langchain_core.language_models import GenericFakeChatModel
from mcp.shared.exceptions import MCPError
from pydantic import TypeAdapter
from pydantic_ai import Agent
from structlog.testing import capture_logs

from epochfence.agents import fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.clients.misuse import warn_of_argument
from epochfence.testing import MemoryFence, run

ADVICE = "No tool call had reached the fence"
CALL = ModelCall(lambda: CallIdentity("trip", "1", "a"), "book")


@fenced(undo=None)
def book(seat: int) -> None: ...


def create_model():
    return GenericFakeChatModel(messages=iter(["Done"]))


async def call_server(middleware):
    async with Client(FastMCP("shop", tools=[book], middleware=[middleware])) as client:
        await client.call_tool("book", {"seat": 1})


def collect_notes(action):
    with pytest.raises((TypeError, AttributeError, ValueError, MCPError)) as raised, MemoryFence.start([book]) as fence:
        action(fence)
    return "\n".join(getattr(raised.value, "__notes__", ()))


@pytest.mark.parametrize(
    ("mistake", "fix"),
    [
        (lambda fence: Agent("test", capabilities=FenceCapability(fence)), "capabilities=[FenceCapability(fence)]"),
        (lambda fence: create_agent(create_model(), middleware=FenceMiddleware(fence)), "middleware=[Fence"),
        (lambda fence: asyncio.run(Agent("test", toolsets=[FenceCapability(fence)]).run("hi")), "capabilities=["),
        (lambda fence: asyncio.run(call_server(FenceMiddleware(fence))), "from epochfence.agents.fastmcp"),
        (lambda fence: TypeAdapter(list).validate_python(fence), ADVICE),
        (lambda fence: fence.around_blocking("book", list), "must be a ModelCall"),
        (lambda fence: fence.around_blocking(CALL, "booked"), "handler must be a function"),
    ],
)
def test_a_setup_mistake_gets_its_fix(mistake, fix):
    assert fix in collect_notes(mistake)


def test_a_group_that_leaves_two_async_blocks_gets_one_note():
    async def scenario():
        with pytest.raises(ExceptionGroup) as raised:
            async with MemoryFence.open([book]), MemoryFence.open([book]):
                raise ExceptionGroup("tasks", [TypeError("Fence"), AttributeError("Fence")])
        assert [ADVICE in note for note in raised.value.__notes__] == [True]

    run(scenario())


def fail_after_call(fence):
    with fence.step("trip", step=1, tool_call_id="a"):
        book(1)
    raise TypeError("Fence")


@pytest.mark.parametrize(
    "action",
    [
        fail_after_call,
        lambda fence: fence.around_blocking(CALL, lambda: len(fence)),
        lambda fence: fence.missed_blocking("trip") + fence,
        lambda fence: fence.commit(),
        lambda fence: fence.step(),
        lambda fence: int("x"),
        lambda fence: TypeAdapter(int).validate_python("x"),
    ],
)
def test_unrelated_and_explained_errors_get_no_advice(action):
    assert ADVICE not in collect_notes(action)


@pytest.mark.parametrize(
    ("metadata", "configurable", "warns"),
    [
        ({"turn": "m1", "after": None}, {}, True),
        ({"turn": "m1", "after": None}, {"turn": "m1", "after": None}, False),
        ({"turn": 3}, {}, False),
    ],
)
def test_turn_ids_only_in_metadata_get_a_warning(metadata, configurable, warns):
    warn_of_argument.cache_clear()
    with MemoryFence.start([book]) as fence, capture_logs() as logs:
        agent = create_agent(create_model(), middleware=[FenceMiddleware(fence)])
        agent.invoke({"messages": ["hi"]}, {"metadata": metadata, "configurable": {"thread_id": "t", **configurable}})
    assert ("ignores turn and after" in str(logs)) == warns
