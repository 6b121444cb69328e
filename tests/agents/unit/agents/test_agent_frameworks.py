"""The scenes that lead to two effects, or to one that nobody owns, in each agent framework: one effect at most, and a
log that holds. The frameworks are the real ones; the model is scripted, and the time virtual."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import pytest

from epochfence.agents import Fence, SupersededError, fenced
from epochfence.agents.decorator import find_fenced_tool
from epochfence.agents.openai_agents import fenced_run
from epochfence.clients import MemoryJournal
from epochfence.testing import MemoryCluster, run
from tests.support.frameworks import FRAMEWORKS, conversation_on
from tests.support.frameworks.conversation import Retries, Seats, on_thread
from tests.support.waiting import eventually


class Agent:
    """One agent's conversation, and everything around it."""

    def __init__(self, framework: str) -> None:
        self.seats = Seats()
        self.conversation = conversation_on(framework, self.seats)
        self.cluster = MemoryCluster()
        self.journal = MemoryJournal()

    @asynccontextmanager
    async def process(self, **options: Any) -> AsyncIterator[Fence]:
        """The agent's program, from its start to its end. `options`: the fence's."""
        tools = [self.conversation.book]
        async with Fence.open(
            tools, connection=self.cluster.connect(), journal=self.journal, tenant=None, **options
        ) as fence:
            yield fence
        assert self.cluster.prove().holds

    def rejected(self) -> list[str]:
        decisions = [found.decision for found in self.cluster.decisions()]
        return [str(each.reason) for each in decisions if each.event == "RESULT" and each.verdict == "REJECT"]


@pytest.fixture(params=FRAMEWORKS)
def agent(request: pytest.FixtureRequest) -> Agent:
    return Agent(request.param)


def booked(call_id: str = "call_0", seat: int = 12, **more: Any) -> list[tuple[str, dict[str, Any]]]:
    """The model asks for a seat."""
    return [(call_id, {"seat": seat, **more})]


def test_in_time(agent: Agent) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            (told,) = await agent.conversation.turn(fence, booked(), "done")
        assert told == "seat 12 is yours"
        assert list(agent.seats.held.values()) == [12]

    run(scene())


def test_an_equal_key_with_other_arguments(agent: Agent) -> None:
    agent.conversation.options["key"] = lambda args: "one seat for the trip"
    agent.conversation.book = agent.conversation.tool()

    async def scene() -> None:
        async with agent.process() as fence:
            await agent.conversation.turn(fence, booked(), "done")
            *_, other = await agent.conversation.turn(fence, booked("call_1", 14), "done")
            *_, equal = await agent.conversation.turn(fence, booked("call_2"), "done")
        assert ("did not run" in other, "differ: seat." in other, "12" in other) == (True, True, False)
        assert (equal.startswith("seat 12 is yours"), agent.seats.starts) == (True, [12])

    run(scene())


def test_slower_than_its_deadline(agent: Agent) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            (told,) = await agent.conversation.turn(fence, booked(wait=20), "sorry")
        assert "did not answer in time" in told
        assert "You may retry it" in told
        assert agent.seats.held == {}
        assert agent.rejected() == ["STALE_EPOCH"], "the late success is on record"
        assert [undo.result for undo in agent.seats.undone] == [None, None, "seat 12 is yours"]
        assert agent.seats.undone[0].args["seat"] == 12

    run(scene())


def test_raises(agent: Agent) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            (told,) = await agent.conversation.turn(fence, booked(fails=True), "sorry")
        assert "ConnectionError" in told
        assert "You may retry it" in told
        assert (agent.seats.starts, agent.seats.held) == ([12], {})

    run(scene())


def test_refuses_its_arguments(agent: Agent) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            told = await agent.conversation.turn(
                fence, [("call_0", {"seat": "by the window"})], booked("call_1"), "done"
            )
        assert agent.conversation.refusal in told[0]
        assert "seat 12 is yours" in told[1]
        assert (agent.seats.starts, agent.seats.undone) == ([12], [])

    run(scene())


def test_leaves_out_the_argument_that_its_key_is_made_from(agent: Agent) -> None:
    async def scene() -> None:
        tool = find_fenced_tool(agent.conversation.book)
        assert tool is not None
        tool.key = lambda arguments: arguments["seat"]
        async with agent.process() as fence:
            told = await agent.conversation.turn(fence, [("call_0", {})], booked("call_1"), "done")
        assert "is yours" not in told[0]
        assert "seat 12 is yours" in told[1]
        assert (agent.seats.starts, agent.seats.undone) == ([12], [])

    run(scene())


@pytest.mark.parametrize("retries", ["outside", "inside"])
def test_the_frameworks_own_retries(agent: Agent, retries: Retries) -> None:
    async def scene() -> None:
        if not agent.conversation.retries:
            pytest.skip("this framework does not retry tools")
        async with agent.process() as fence:
            told = await agent.conversation.turn(fence, booked(fails=True), "sorry", retries=retries)
        assert "You may retry it" in told[-1]
        assert (agent.seats.starts, agent.seats.held) == ([12], {})

    run(scene())


@pytest.mark.parametrize("where", ["message", "run", "conversation"])
def test_one_tool_call_id_for_two_calls(agent: Agent, where: str) -> None:
    async def scene() -> None:
        if where != "conversation" and where not in agent.conversation.one_id_for_two:
            pytest.skip(f"this framework does not run two calls of one {where} that have the same tool_call_id")
        turns = {
            "message": [[[*booked(seat=1), *booked(seat=2)]]],
            "run": [[booked(seat=1), booked(seat=1)]],
            "conversation": [[booked(seat=1)], [booked(seat=1)]],
        }
        async with agent.process() as fence:
            told = [text for turn in turns[where] for text in await agent.conversation.turn(fence, *turn, "done")]
        assert len(told) == 2
        assert all("is yours" in text for text in told)
        assert len(agent.seats.held) == 2

    run(scene())


def test_one_tool_call_id_for_two_tools_of_a_message() -> None:
    from langchain.agents import create_agent
    from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
    from langchain_core.tools import tool
    from langgraph.checkpoint.memory import InMemorySaver

    from epochfence.agents.langchain import FenceMiddleware
    from tests.support.frameworks.on_langchain import ScriptedModel

    @fenced(undo=None, key=None)
    async def north() -> str:
        """Look north."""
        return "north"

    @fenced(undo=None, key=None)
    async def south() -> str:
        """Look south."""
        return "south"

    async def scene() -> None:
        calls = [{"name": name, "args": {}, "id": "call_0"} for name in ("north", "south")]
        model = ScriptedModel(messages=iter([AIMessage("", tool_calls=calls), AIMessage("done")]))
        async with Fence.open([north, south], connection=MemoryCluster().connect(), tenant=None) as fence:
            agent: Any = create_agent(
                model, [tool(north), tool(south)], checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)]
            )
            state = await agent.ainvoke({"messages": [HumanMessage("look around")]}, on_thread())
        told = [message.content for message in state["messages"] if isinstance(message, ToolMessage)]
        assert told == ["north", "south"]

    run(scene())


def test_equal_calls_of_two_parallel_sub_agents() -> None:
    from agents import Agent as OpenAIAgent
    from agents import Runner
    from agents.testing import ScriptedModel
    from agents.testing.model import assistant_message, function_call

    from epochfence.agents.openai_agents import fenced_tool

    seats = Seats()

    @fenced(undo=seats.free)
    async def book(seat: int) -> str:
        return await seats.take(seat, wait=0, fails=False)

    async def scene() -> None:
        async with Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            tool = fenced_tool(book, fence)
            invoke = tool.on_invoke_tool

            async def retrying(context: Any, arguments: str) -> Any:
                return [await invoke(context, arguments) for _ in range(2)][-1]

            tool.on_invoke_tool = retrying
            for _ in range(2):  # the second run repeats the first
                clerks = []
                for name in ("north", "south"):
                    says = [[function_call("book", {"seat": 12}, call_id="call_0")], [assistant_message("done")]]
                    clerks.append(OpenAIAgent(name, model=ScriptedModel(says), tools=[tool]).as_tool(name, name))
                calls = [function_call(name, {"input": "a seat"}, call_id=name) for name in ("north", "south")]
                model = ScriptedModel([calls, [assistant_message("done")]])
                agent = OpenAIAgent("chief", model=model, tools=[*clerks])
                await Runner.run(agent, "two seats", run_config=fenced_run(fence, "trip-7", turn="m1"))
                assert (len(seats.starts), len(seats.held)) == (2, 2)

    run(scene())


def test_a_person_is_asked_and_the_run_goes_on(agent: Agent) -> None:
    async def scene() -> None:
        if not agent.conversation.asks:
            pytest.skip("this framework asks nobody in the middle of a run")
        async with agent.process() as fence:
            await agent.conversation.turn(fence, booked(ask=True))
        assert agent.seats.starts == []
        async with agent.process() as fence:
            (told,) = await agent.conversation.resume(fence, "done")
        assert "seat 12 is yours" in told
        assert (agent.seats.starts, agent.seats.undone) == ([12], [])

    run(scene())


@pytest.mark.parametrize("when", ["at once", "while it opens", "while it runs"])
def test_cancelled_and_resumed(agent: Agent, when: str) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            turn = asyncio.create_task(agent.conversation.turn(fence, booked(wait=3), "done"))
            if when == "while it opens":
                await eventually(agent.cluster.decisions)
            if when == "while it runs":
                await eventually(lambda: agent.seats.starts)
            turn.cancel()
            with pytest.raises(asyncio.CancelledError):
                await turn
            if agent.conversation.resumes_runs and when != "at once":
                (told,) = await agent.conversation.resume(fence, "done")
                assert "seat 12 is yours" in told
        expected = [12] if agent.conversation.resumes_runs and when != "at once" else []
        assert list(agent.seats.held.values()) == expected
        assert len(agent.seats.starts) <= 1

    run(scene())


def test_the_processor_is_away_for_fifteen_seconds(agent: Agent) -> None:
    async def scene() -> None:
        async with agent.process() as fence:
            turn = asyncio.create_task(agent.conversation.turn(fence, booked(wait=3), "done"))
            await eventually(lambda: agent.seats.starts)
            agent.cluster.stop_processor()
            await asyncio.sleep(15)
            agent.cluster.start_processor()
            (told,) = await turn
        assert "seat 12 is yours" in told
        assert (agent.seats.starts, agent.seats.undone) == ([12], [])

    run(scene())


def test_the_fence_is_away_and_the_run_ends_without_a_word_to_the_model(agent: Agent) -> None:
    async def scene() -> None:
        retries: Retries | None = "outside" if agent.conversation.retries else None
        async with agent.process(answer_timeout_ms=5_000) as fence:
            around = fence.around

            def after_the_model_has_asked(*args: Any) -> Any:
                agent.cluster.stop_processor()
                return around(*args)

            with (
                patch.object(fence, "around", after_the_model_has_asked),
                pytest.raises(Exception, match=r"book|unhandled"),
            ):
                await agent.conversation.turn(fence, booked(), "done", retries=retries)
            assert agent.seats.starts == []
            agent.cluster.start_processor()
            if agent.conversation.resumes_runs:
                (told,) = await agent.conversation.resume(fence, "done")
                assert "seat 12 is yours" in told
        assert (agent.seats.starts, agent.seats.undone) == ([12] if agent.conversation.resumes_runs else [], [])

    run(scene())


def test_two_replicas_resume_one_conversation(agent: Agent) -> None:
    async def scene() -> None:
        if not agent.conversation.resumes_runs:
            pytest.skip("this framework does not resume runs")
        async with agent.process() as fence:
            turn = asyncio.create_task(agent.conversation.turn(fence, booked(wait=3), "done"))
            await eventually(lambda: agent.seats.starts)
            turn.cancel()
            with pytest.raises(asyncio.CancelledError):
                await turn
            async with agent.process() as other:
                runs = (agent.conversation.resume(each, "done") for each in (fence, other))
                endings = await asyncio.gather(*runs, return_exceptions=True)
        told = [ending for ending in endings if not isinstance(ending, SupersededError)]
        assert told
        assert all("seat 12 is yours" in text for (text,) in told)
        assert (agent.seats.starts, agent.seats.undone) == ([12], [])

    run(scene())
