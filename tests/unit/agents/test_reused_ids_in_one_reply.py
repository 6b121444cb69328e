"""A model gives one id to calls of different tools, and to all calls of a reply."""

import json
from itertools import product

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_model_call
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage, convert_to_openai_messages
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from epochfence.agents import fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from tests.support.frameworks.on_langchain import ScriptedModel
from tests.support.logs.shop import scene


class Trip:
    def __init__(self, answer):
        self.messages, self.taken = [], []

        def take(seat):
            self.taken.append(seat)
            return answer.format(seat)

        @fenced(undo=None)
        async def book(seat: int) -> str:
            return take(seat)

        @fenced(undo=None)
        async def meal(seat: int) -> str:
            return take(seat)

        async def plan(seat: int) -> str:
            return await book(seat)

        self.fenced_tools, self.tools = [book, meal], [book, meal, plan]

    def create_loop(self, fence):
        return ToolLoop(fence, "trip-7", self.messages, self.tools)

    async def reply(self, fence, names, *, loop_per_call=False):
        """Make the calls of one reply, and save their results."""
        response_id = str(len(self.messages))
        loop = self.create_loop(fence)
        await loop.restore()
        seats = enumerate(names, start=len(self.taken) + 1)
        functions = [{"name": name, "arguments": json.dumps({"seat": seat})} for seat, name in seats]
        calls = [{"id": "call_0", "type": "function", "function": function} for function in functions]
        self.messages.append({"role": "assistant", "tool_calls": calls})
        for function in functions:
            loop = self.create_loop(fence) if loop_per_call else loop
            result = await loop.call(**function, response_id=response_id, tool_call_id="call_0")
            self.messages.append({"role": "tool", "tool_call_id": "call_0", "content": result})
        return loop

    def list_told_seats(self, answer):
        calls = [call["function"] for message in self.messages for call in message.get("tool_calls", ())]
        results = [message["content"].split("\n")[0] for message in self.messages if message["role"] == "tool"]
        seats = [json.loads(call["arguments"])["seat"] for call in calls]
        shown = [seat for seat, result in zip(seats, results, strict=True) if result == answer.format(seat)]
        noted = [seat for seat in self.taken if f"(seat={seat}) was done" in str(self.messages)]
        return sorted(shown + [seat for seat in noted if seat not in shown])


REPLIES = ["book", "meal", "book book", "book meal", "plan plan"]
FAULTS = {
    "none": lambda messages, _count: messages,
    "stopped": lambda messages, _count: [*messages[:-1], messages[-1] | {"content": "Stopped"}],
    "last result lost": lambda messages, _count: messages[:-1],
    "results lost": lambda messages, count: messages[:-count],
    "reply lost": lambda messages, count: messages[: -count - 1],
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("answer", "loop_per_call"), [("ok", False), ("ok", True), ("seat {}", False)])
@pytest.mark.parametrize(("first", "second"), list(product(REPLIES[1:], REPLIES)))
@scene
async def test_the_model_is_told_each_call_once(shop, first, second, answer, loop_per_call, fault):
    trip = Trip(answer)
    fence = await shop.open(*trip.fenced_tools)
    trip.messages.append({"role": "user", "content": "Book"})
    for names in (first, second):
        await trip.reply(fence, names.split(), loop_per_call=loop_per_call)
    trip.messages = FAULTS[fault](trip.messages, len(second.split()))
    for _ in range(2):
        await trip.create_loop(fence).restore()
        assert trip.list_told_seats(answer) == trip.taken


@pytest.mark.parametrize("names", REPLIES)
@scene
async def test_a_running_loop_adds_nothing_without_a_fault(shop, names):
    trip = Trip("ok")
    trip.messages.append({"role": "user", "content": "Book"})
    loop = await trip.reply(await shop.open(*trip.fenced_tools), names.split())
    saved = json.dumps(trip.messages)
    await loop.restore()
    assert json.dumps(trip.messages) == saved


@pytest.mark.parametrize("fault", ["none", "stopped", "last result lost", "results lost"])
@pytest.mark.parametrize("answer", ["ok", "seat {}"])
@pytest.mark.parametrize("second", ["book", "meal"])
@scene
async def test_langchain_tells_each_call_once(shop, second, answer, fault):
    trip = Trip(answer)
    fence = await shop.open(*trip.fenced_tools)
    calls = [{"name": name, "args": {"seat": seat}, "id": "call_0"} for seat, name in enumerate(["book", second], 1)]
    model = ScriptedModel(messages=iter([AIMessage("", tool_calls=calls), AIMessage("done")]))
    tools = [tool(function, description="Book.") for function in trip.fenced_tools]

    @wrap_model_call
    async def record(request, handler):
        trip.messages = convert_to_openai_messages(request.messages)
        return await handler(request)

    agent = create_agent(model, tools, checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence), record])
    config = {"configurable": {"thread_id": "trip-7"}}
    state = await agent.ainvoke({"messages": [HumanMessage("Book")]}, config, interrupt_after=["tools"])
    removals = [RemoveMessage(message.id) for message in state["messages"][-2:]]
    stopped = ToolMessage("Stopped", tool_call_id="call_0", id=state["messages"][-1].id)
    edits = {"none": [], "stopped": [stopped], "last result lost": removals[1:], "results lost": removals}
    await agent.ainvoke({"messages": [*edits[fault], HumanMessage("And now?")]}, config)
    assert trip.list_told_seats(answer) == sorted(trip.taken) == [1, 2], trip.messages
