"""A model is told what it would be told without the fence, also where the answer is more than a text."""

from collections.abc import Callable
from typing import Any

import pytest
from agents import Agent as OpenAIAgent
from agents import RunConfig, Runner, ToolOutputImage, function_tool
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai import Agent, BinaryImage, ToolReturn
from pydantic_ai.models.test import TestModel

from epochfence.agents import Fence, fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run
from tests.support.frameworks import on_langchain, on_openai_agents
from tests.support.frameworks.conversation import new_turn, on_thread

PICTURE = BinaryImage(b"\x89PNG\xff", media_type="image/png")


async def on_pydantic_ai(book: Callable[..., Any], fence: Fence | None, options: dict[str, Any]) -> Any:
    capabilities = [] if fence is None else [FenceCapability(fence)]
    ended = await Agent(TestModel(), tools=[book], capabilities=capabilities).run(
        "a seat, please", conversation_id="trip-7", metadata=new_turn()
    )
    parts = [part for message in ended.all_messages()[2:-1] for part in message.parts]
    return [(part.part_kind, part.content, getattr(part, "metadata", None)) for part in parts]


async def on_lang_chain(
    book: Callable[..., Any], fence: Fence | None, options: dict[str, Any], thread_id: str | None = "trip-7"
) -> Any:
    model = on_langchain.ScriptedModel(messages=on_langchain.said([[("call_0", {})], "done"]))
    middleware = [] if fence is None else [FenceMiddleware(fence)]
    saver = InMemorySaver() if thread_id else None
    agent = create_agent(model, [tool(**options)(book)], checkpointer=saver, middleware=middleware)
    ended = await agent.ainvoke({"messages": ["a seat, please"]}, on_thread(thread_id))
    told = ended["messages"][2]
    return told.content, told.artifact, told.status, told.name


async def on_openai(
    book: Callable[..., Any], fence: Fence | None, options: dict[str, Any], group_id: str | None = "trip-7"
) -> Any:
    made = function_tool(book) if fence is None else fenced_tool(book, fence)
    agent = OpenAIAgent("clerk", model=on_openai_agents.scripted([[("call_0", {})], "done"]), tools=[made])
    config = fenced_run(fence, group_id, **new_turn()) if fence and group_id else RunConfig()
    ended = await Runner.run(agent, "a seat, please", run_config=config)
    return [item.raw_item for item in ended.new_items if item.type == "tool_call_output_item"]


@pytest.mark.parametrize(
    ("framework", "value", "options"),
    [
        (on_pydantic_ai, {"seat": 12}, {}),
        (on_pydantic_ai, PICTURE, {}),
        (on_pydantic_ai, ToolReturn({"seat": 12}, content=["look", PICTURE], metadata={"row": 3}), {}),
        (on_lang_chain, {"seat": 12}, {}),
        (on_lang_chain, [{"type": "text", "text": "seat 12"}], {}),
        (on_lang_chain, ("seat 12", {"row": 3}), {"response_format": "content_and_artifact"}),
        (on_openai, {"seat": 12}, {}),
        (on_openai, ToolOutputImage(image_url="https://example.com/seat-12.png"), {}),
    ],
)
def test_a_model_is_told_what_it_would_be_told_without_the_fence(
    framework: Callable[..., Any], value: Any, options: dict[str, Any]
) -> None:
    async def book() -> Any:
        """Book a seat."""
        return value

    async def scene() -> None:
        behind = fenced(undo=None, key=None)(book)
        async with Fence.open([behind], connection=MemoryCluster().connect(), tenant=None) as fence:
            told = await framework(behind, fence, options)
        assert told == await framework(book, None, options)

    run(scene())


@pytest.mark.parametrize(("framework", "what_to_do"), [(on_lang_chain, "thread_id"), (on_openai, "fenced_run")])
def test_a_tool_is_refused_where_nothing_says_which_conversation_this_is(
    framework: Callable[..., Any], what_to_do: str
) -> None:
    starts = []

    async def book() -> str:
        """Book a seat."""
        starts.append(12)
        return "seat 12"

    async def scene() -> None:
        for key in (None, lambda arguments: "order 1"):
            behind = fenced(undo=None, key=key)(book)
            async with Fence.open([behind], connection=MemoryCluster().connect(), tenant=None) as fence:
                with pytest.raises(UsageError, match=what_to_do):
                    await framework(behind, fence, {}, None)
        assert starts == []

    run(scene())


def test_a_run_that_asks_for_something_else_is_another_call_although_the_model_repeats_its_ids() -> None:
    starts = []

    @fenced(undo=None, key=None)
    async def book(seat: int) -> str:
        """Book a seat."""
        starts.append(seat)
        return f"seat {seat}"

    async def scene() -> None:
        async with Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            for seat in (12, 13, 12):
                model = on_openai_agents.scripted([[("call_0", {"seat": seat})], "done"])
                agent = OpenAIAgent("clerk", model=model, tools=[fenced_tool(book, fence)])
                await Runner.run(
                    agent, "a seat, please", run_config=fenced_run(fence, "trip-7", turn="m1", restore="nothing")
                )
        assert starts == [12, 13]

    run(scene())
