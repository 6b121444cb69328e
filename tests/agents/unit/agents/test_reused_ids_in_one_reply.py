"""A model gives one id to calls of different tools, and to all calls of a reply."""

import json
from itertools import count, product

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_model_call
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage, convert_to_openai_messages
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from epochfence.agents import fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from tests.support.frameworks.conversation import new_turn, on_thread
from tests.support.frameworks.on_langchain import ScriptedModel
from tests.support.logs.shop import scene


class Trip:
    def __init__(self, answer):
        self.messages, self.taken = [], []

        def take(seat):
            self.taken.append(seat)
            return answer.format(seat)

        @fenced(undo=None, key=None)
        async def book(seat: int) -> str:
            return take(seat)

        @fenced(undo=None, key=None)
        async def meal(seat: int) -> str:
            return take(seat)

        @fenced(undo=None, key="seat")
        async def hold(seat: int) -> str:
            return take(seat)

        async def plan(seat: int) -> str:
            return await book(seat)

        self.fenced_tools, self.tools = [book, meal, hold], [book, meal, hold, plan]

    def create_loop(self, fence):
        return ToolLoop(fence, "trip-7", self.messages, self.tools, **new_turn())

    async def reply(self, fence, names, *, seats=None, loop_per_call=False, rewrite=lambda arguments: arguments):
        """Make the calls of one reply, and save their results. By default each call asks for a new seat."""
        response_id = str(len(self.messages))
        loop = self.create_loop(fence)
        await loop.restore()
        requests = zip(seats or count(len(self.taken) + 1), names, strict=False)
        functions = [{"name": name, "arguments": json.dumps({"seat": seat})} for seat, name in requests]
        calls = [{"id": "call_0", "type": "function", "function": function} for function in functions]
        self.messages.append({"role": "assistant", "tool_calls": calls})
        for function in functions:
            loop = self.create_loop(fence) if loop_per_call else loop
            arguments = rewrite(function["arguments"])
            result = await loop.call(function["name"], arguments, response_id=response_id, tool_call_id="call_0")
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
    "none": lambda messages, _size: messages,
    "stopped": lambda messages, _size: [*messages[:-1], messages[-1] | {"content": "Stopped"}],
    "last result lost": lambda messages, _size: messages[:-1],
    "results lost": lambda messages, size: messages[:-size],
    "reply lost": lambda messages, size: messages[: -size - 1],
}


@pytest.mark.rotating(each="fault")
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


REPEATS = {
    "equal calls in one reply": ("book", [[1, 1]]),
    "equal calls around another": ("book", [[1, 2, 1]]),
    "a key in two replies": ("hold", [[1], [1]]),
    "a key after another call": ("hold", [[1], [2], [1]]),
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("answer", ["ok", "seat {}"])
@pytest.mark.parametrize("repeat", REPEATS)
@scene
async def test_the_second_result_of_a_deduplicated_call_does_not_hide_a_later_call(shop, repeat, answer, fault):
    trip, (name, replies) = Trip(answer), REPEATS[repeat]
    fence = await shop.open(*trip.fenced_tools)
    trip.messages.append({"role": "user", "content": "Book"})
    for seats in [*replies, [9]]:
        await trip.reply(fence, [name] * len(seats), seats=seats)
    asked = sorted([9, *(seat for seats in replies for seat in seats)])
    assert trip.taken == sorted(set(asked))
    trip.messages = FAULTS[fault](trip.messages, 1)
    for _ in range(2):
        await trip.create_loop(fence).restore()
        assert trip.list_told_seats(answer) == asked


def add_100(arguments):
    return {"seat": json.loads(arguments)["seat"] + 100}


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("loop_per_call", [False, True])
@pytest.mark.parametrize("name", ["book", "plan"])
@scene
async def test_calls_with_rewritten_arguments_do_not_hide_a_later_call(shop, name, loop_per_call, is_lost):
    trip = Trip("ok")
    fence = await shop.open(*trip.fenced_tools)
    trip.messages.append({"role": "user", "content": "Book"})
    for size in (2, 1):
        await trip.reply(fence, [name] * size, loop_per_call=loop_per_call, rewrite=add_100)
    assert trip.taken == [101, 102, 103]
    trip.messages = FAULTS["reply lost" if is_lost else "none"](trip.messages, 1)
    for _ in range(2):
        await trip.create_loop(fence).restore()
        assert trip.list_told_seats("ok") == [1, 2, 103 if is_lost else 3]


@pytest.mark.parametrize("names", REPLIES)
@scene
async def test_a_running_loop_adds_nothing_without_a_fault(shop, names):
    trip = Trip("ok")
    trip.messages.append({"role": "user", "content": "Book"})
    loop = await trip.reply(await shop.open(*trip.fenced_tools), names.split())
    saved = json.dumps(trip.messages)
    await loop.restore()
    assert json.dumps(trip.messages) == saved


def create_langchain_agent(fence, trip, replies):
    """`trip.messages` gets each request to the model."""
    model = ScriptedModel(messages=iter([*replies, AIMessage("done")]))
    tools = [tool(function, description="Book.") for function in trip.fenced_tools]

    @wrap_model_call
    async def record(request, handler):
        trip.messages = convert_to_openai_messages(request.messages)
        return await handler(request)

    return create_agent(model, tools, checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence), record])


@pytest.mark.parametrize("fault", ["none", "stopped", "last result lost", "results lost"])
@pytest.mark.parametrize("answer", ["ok", "seat {}"])
@pytest.mark.parametrize("second", ["book", "meal"])
@scene
async def test_langchain_tells_each_call_once(shop, second, answer, fault):
    trip = Trip(answer)
    fence = await shop.open(*trip.fenced_tools)
    calls = [{"name": name, "args": {"seat": seat}, "id": "call_0"} for seat, name in enumerate(["book", second], 1)]
    agent = create_langchain_agent(fence, trip, [AIMessage("", tool_calls=calls)])
    state = await agent.ainvoke({"messages": [HumanMessage("Book")]}, on_thread(), interrupt_after=["tools"])
    removals = [RemoveMessage(message.id) for message in state["messages"][-2:]]
    stopped = ToolMessage("Stopped", tool_call_id="call_0", id=state["messages"][-1].id)
    edits = {"none": [], "stopped": [stopped], "last result lost": removals[1:], "results lost": removals}
    await agent.ainvoke({"messages": [*edits[fault], HumanMessage("And now?")]}, on_thread())
    assert trip.list_told_seats(answer) == sorted(trip.taken) == [1, 2], trip.messages


EARLIER_REPLIES = {"one call": ("book", [[1]]), "two calls": ("book", [[1, 2]]), **REPEATS}


@pytest.mark.parametrize("fault", ["none", "checkpoint lost", "reply removed"])
@pytest.mark.parametrize("answer", ["ok", "seat {}"])
@pytest.mark.parametrize("tool_call_id", ["call_0", ""])
@pytest.mark.parametrize("earlier", EARLIER_REPLIES)
@scene
async def test_no_earlier_reply_of_langchain_hides_a_later_call(shop, earlier, tool_call_id, answer, fault):
    trip, (name, earlier_seats) = Trip(answer), EARLIER_REPLIES[earlier]
    fence = await shop.open(*trip.fenced_tools)
    replies = [
        AIMessage("", tool_calls=[{"name": name, "args": {"seat": seat}, "id": tool_call_id} for seat in seats])
        for seats in [*earlier_seats, [9]]
    ]
    agent = create_langchain_agent(fence, trip, replies)
    state = await agent.ainvoke({"messages": [HumanMessage("Book")]}, on_thread(), interrupt_after=["tools"])
    for _ in earlier_seats:
        previous_checkpoint = (await agent.aget_state(on_thread())).config
        state = await agent.ainvoke(None, on_thread(), interrupt_after=["tools"])
    asked = sorted([9, *(seat for seats in earlier_seats for seat in seats)])
    assert sorted(trip.taken) == sorted(set(asked))
    removals = [RemoveMessage(message.id) for message in state["messages"][-2:] if fault == "reply removed"]
    config = on_thread(**previous_checkpoint["configurable"]) if fault == "checkpoint lost" else on_thread()
    await agent.ainvoke({"messages": [*removals, HumanMessage("And now?")]}, config)
    assert trip.list_told_seats(answer) == asked, trip.messages
