"""The processor stops while a tool books, and the application turns FenceAwayError into "try again"."""

import asyncio

import pytest
from langchain.agents.middleware import wrap_tool_call
from langchain_core.messages import ToolMessage
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai.capabilities import AbstractCapability

from epochfence.agents import FenceAwayError, fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from tests.agents.unit.agents.test_failed_sub_agents import PLEASE, clerk, manager
from tests.support.frameworks import on_langchain, on_pydantic_ai
from tests.support.frameworks.conversation import new_turn, on_thread
from tests.support.logs.shop import scene


def build_tools(shop, taken, stops):
    """Return `book`, and an unfenced `helper` that also sends a mail. The processor stops once, at `stops`."""
    moments = {stops}

    def reach(moment):
        if moment in moments:
            moments.remove(moment)
            shop.cluster.stop_processor()

    @fenced(undo=lambda undo: taken.remove(undo.args["seat"]))
    async def book(seat: int, wait: float = 0) -> str:
        """Book a seat."""
        taken.append(seat)
        reach("during the booking")
        return "the seat is yours"

    @fenced(undo=lambda undo: None)
    async def mail() -> None: ...

    async def helper(input: str) -> str:
        """Help."""
        await book(1)
        reach("after the booking")
        await mail()
        return "helped"

    return book, mail, helper


CASES = [("book", "during the booking"), ("helper", "during the booking"), ("helper", "after the booking")]


async def run_on_langchain(fence, tools, model, catch):
    @wrap_tool_call
    async def outer(request, handler):
        answer = await catch(lambda: handler(request))
        return ToolMessage(answer, tool_call_id=request.tool_call["id"]) if isinstance(answer, str) else answer

    options = {"middleware": [outer, FenceMiddleware(fence)], "checkpointer": InMemorySaver()}
    await on_langchain.agent_with(fence, tools, model, **options).ainvoke(PLEASE, on_thread())


async def run_on_pydantic_ai(fence, tools, model, catch):
    class Outer(AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, args, handler, **rest):
            return await catch(lambda: handler(args))

    agent = on_pydantic_ai.agent_with(fence, tools, model)
    await agent.run("please", conversation_id="trip", metadata=new_turn(), capabilities=[Outer()])


@pytest.mark.parametrize(("name", "stops"), CASES)
@pytest.mark.parametrize("recovery", ["hide", "repeat"])
@pytest.mark.parametrize("run", [run_on_langchain, run_on_pydantic_ai])
@scene
async def test_a_hook_outside_the_fence_catches_the_outage(shop, run, recovery, name, stops):
    taken, outages = [], []
    book, mail, helper = build_tools(shop, taken, stops)

    async def catch(call):
        try:
            return await call()
        except FenceAwayError as outage:
            outages.append(outage)
            shop.cluster.start_processor()
        return await call() if recovery == "repeat" else "Please try again"

    model = clerk(fails=False) if name == "book" else manager()
    await run(await shop.open(book, mail), {"book": book, "helper": helper}, model, catch)
    await asyncio.sleep(3600)
    assert (taken, len(outages), model.requests) == ([1], 1, 2)
    if recovery == "repeat":
        assert (len(model.answers), model.times_read("was done")) == (1, 0)


@pytest.mark.parametrize("run", [run_on_langchain, run_on_pydantic_ai])
@scene
async def test_a_sub_agent_ends_although_its_hook_hides_the_outage(shop, run):
    taken = []
    book, *_ = build_tools(shop, taken, "during the booking")
    fence = await shop.open(book)

    async def catch(call):
        try:
            return await call()
        except FenceAwayError:
            shop.cluster.start_processor()
            return "Please try again"

    async def helper() -> None:
        await run(fence, {"book": book}, clerk(fails=False), catch)

    loop = ToolLoop(fence, "trip", [{"role": "user", "content": "please"}], [helper], turn="m1")
    with pytest.raises(FenceAwayError):
        await loop.call("helper", {}, response_id="r1", tool_call_id="c1")
    assert taken == [1]


@pytest.mark.parametrize(("name", "stops"), CASES)
@scene
async def test_a_hand_written_loop_catches_the_outage(shop, name, stops):
    book, mail, helper = build_tools(shop, [], stops)
    messages = [{"role": "user", "content": "please"}]
    loop = ToolLoop(await shop.open(book, mail), "trip", messages, [book, helper], turn="m1")
    await loop.restore()
    request = {"id": "c1", "type": "function", "function": {"name": name, "arguments": "{}"}}
    messages.append({"role": "assistant", "tool_calls": [request]})
    with pytest.raises(FenceAwayError):
        await loop.call(name, {"seat": 1} if name == "book" else {"input": ""}, response_id="r1", tool_call_id="c1")
    messages.append({"role": "tool", "tool_call_id": "c1", "content": "Please try again"})
    shop.cluster.start_processor()
    await loop.restore()
    assert ("the seat is yours" if name == "book" else "book(seat=1) was done") in str(messages)
