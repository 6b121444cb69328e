"""The recipes of docs/guides/frameworks.md: hand-written nodes, state after an undo, hooks, and the
order of decorators.
"""

import asyncio
from typing import TypedDict

import pytest

from epochfence.agents import fenced
from epochfence.testing.adapter_scenes import SCENES, Script, play
from tests.support.frameworks import require
from tests.support.frameworks.conversation import Seats, books, new_turn, on_thread
from tests.support.frameworks.ready_made_page import run_block
from tests.support.logs.shop import scene

THREAD = {"configurable": {"thread_id": "trip"}}


@pytest.mark.parametrize("name", SCENES)
def test_hand_written_nodes_pass_the_scenarios(name):
    require("langchain")
    from tests.support.frameworks.on_langchain import DrivesOwnNodes

    play(name, DrivesOwnNodes)


@scene
async def test_a_node_without_a_model_books_once_in_each_run(shop):
    require("langchain")
    from tests.support.frameworks.on_langchain import START, InMemorySaver, StateGraph

    seats = Seats()
    fence = await shop.open(book := seats.booking())
    page = await run_block("**A node without a model**", fence=fence, book=lambda seat: book(seat, wait=2))
    graph = StateGraph(dict).add_node(page["reserve"]).add_edge(START, "reserve").compile(InMemorySaver())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(graph.ainvoke({"request": "r1", "seat": 1}, THREAD), 1)
    assert (await graph.ainvoke(None, THREAD), seats.starts) == ({"booking": "seat 1 is yours"}, [1])
    await graph.ainvoke({"request": "r2", "seat": 1}, THREAD)
    assert seats.taken == [1, 1]


@pytest.mark.parametrize("resume", ["update_state", "get_state"])
@pytest.mark.parametrize("is_in_subgraph", [False, True])
@scene
async def test_a_node_without_a_model_books_once_whatever_checkpoint_it_resumes_from(shop, resume, is_in_subgraph):
    require("langchain")
    from tests.support.frameworks.on_langchain import START, InMemorySaver, StateGraph

    class Trip(TypedDict, total=False):
        request: str
        seat: int
        booking: str
        remark: str

    seats, failures = Seats(), [ConnectionError()]
    fence = await shop.open(book := seats.booking())
    page = await run_block("**A node without a model**", fence=fence, book=book)

    async def reserve_and_fail_once(state, config):
        update = await page["reserve"](state, config)
        if failures:
            raise failures.pop()
        return update

    def build(node, saver=None):
        return StateGraph(Trip).add_node("node", node).add_edge(START, "node").compile(saver)

    graph = build(build(reserve_and_fail_once) if is_in_subgraph else reserve_and_fail_once, InMemorySaver())
    with pytest.raises(ConnectionError):
        await graph.ainvoke({"request": "r1", "seat": 1}, THREAD)
    if resume == "update_state":
        await graph.aupdate_state(THREAD, {"remark": "with a dog"})
    config = (await graph.aget_state(THREAD)).config if resume == "get_state" else THREAD
    assert ((await graph.ainvoke(None, config))["booking"], seats.starts) == ("seat 1 is yours", [1])


@scene
async def test_state_is_rebuilt_after_an_undo(shop):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    for seat, wait in ((1, 0), (2, 8), (3, 0)):
        await shop.ask(fence, book, seat, wait)
    await fence.undo((await fence.calls_of("trip"))[0].call_id)
    await asyncio.sleep(60)
    page = await run_block("state after an undo", fence=fence, conversation="trip")
    assert page["seats"] == seats.taken == [3]


@pytest.mark.parametrize("fence_is_outermost", [False, True])
@scene
async def test_openai_agents_takes_the_decorators_in_either_order_and_keeps_its_hooks(shop, fence_is_outermost):
    require("openai_agents")
    from agents import AgentHooks

    from tests.support.frameworks.on_openai_agents import Agent, Runner, fenced_run, follows, function_tool

    seats, seen = Seats(), []

    async def book(seat: int, wait: float) -> str:
        return await seats.take(seat, wait, fails=False)

    class Hooks(AgentHooks):
        async def on_tool_end(self, context, agent, tool, result):
            seen.append(result.partition(":")[0])

        async def on_end(self, context, agent, output):
            seen.append(output)

    fence_it = fenced(undo=seats.free, timeout=5)
    tool = fence_it(function_tool(book)) if fence_is_outermost else function_tool(fence_it(book))
    fence = await shop.open(tool)
    agent = Agent("clerk", model=follows(Script(books(1, wait=0), books(2, wait=8))), tools=[tool], hooks=Hooks())
    await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **new_turn()))
    await asyncio.sleep(60)
    assert (seen, seats.taken) == (["seat 1 is yours", "book was not done", "done"], [1])


@scene
async def test_the_hooks_of_pydantic_ai_for_a_call_that_is_given_up(shop):
    require("pydantic_ai")
    from tests.support.frameworks.on_pydantic_ai import AbstractCapability, FenceCapability, agent_with

    seen = []

    class Hooks(AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, handler, args, **rest):
            try:
                return await handler(args)
            except Exception as error:
                seen.append(type(error).__name__)
                raise

        async def after_tool_execute(self, ctx, *, result, **rest):
            seen.append(result)
            return result

    fence = await shop.open(book := Seats().booking())
    script = Script(books(1), books(2, wait=8))
    await agent_with(fence, {"book": book}, script, capabilities=[Hooks(), FenceCapability(fence)]).run(
        "please", conversation_id="trip-7", metadata=new_turn()
    )
    await asyncio.sleep(60)
    assert seen == ["seat 1 is yours", "ToolFailed"]


@scene
async def test_the_hook_of_langchain_for_a_call_that_is_given_up(shop):
    require("langchain")
    from langchain.agents.middleware import wrap_tool_call

    from tests.support.frameworks.on_langchain import FenceMiddleware, agent_with

    seen = []

    @wrap_tool_call
    async def hook(request, handler):
        seen.append(await handler(request))
        return seen[-1]

    fence = await shop.open(book := Seats().booking())
    agent = agent_with(fence, {"book": book}, Script(books(2, wait=8)), middleware=[hook, FenceMiddleware(fence)])
    await agent.ainvoke({"messages": ["please"]}, on_thread("trip"))
    assert [message.status for message in seen] == ["error"]
