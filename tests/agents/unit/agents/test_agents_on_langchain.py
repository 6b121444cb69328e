"""What the manual of LangChain and LangGraph shows, with the fence and with their defaults."""

import asyncio
from typing import Annotated, Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware, wrap_model_call
from langchain.tools import InjectedState, InjectedToolCallId, ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, Send, interrupt

from epochfence.agents import Fence, fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.take_back import take_back_tool
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Seats, books, in_a_fence, on_thread
from tests.support.frameworks.on_langchain import Follows, ScriptedModel, agent_with, said

PLEASE: Any = {"messages": ["please"]}


async def lose_a_booking(fence: Fence, book: Any) -> None:
    await agent_with(fence, {"book": book}, Script(books(1)), checkpointer=InMemorySaver()).ainvoke(PLEASE, on_thread())


def test_a_run_that_resumes_at_the_model_knows_the_call_that_its_checkpoint_lacks() -> None:
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver())
        await agent.ainvoke(PLEASE, on_thread(turn="m1"))
        *_, first = [state async for state in agent.aget_state_history(on_thread()) if state.next == ("model",)]
        ended = await agent.ainvoke(None, on_thread(turn="m1", **first.config["configurable"]))
        assert ended.keys() == {"messages"}
        _, asked, answer, _ = ended["messages"]
        assert [(call["name"], call["args"], call["id"]) for call in asked.tool_calls] == [
            ("book", {"seat": 1, "wait": 0}, "call_1")
        ]
        assert (answer.tool_call_id, answer.content, seats.starts) == ("call_1", "seat 1 is yours", [1])


@pytest.mark.parametrize("way", ["asked for", "after a refusal"])
def test_a_lost_call_is_restored_as_a_note(way: str) -> None:
    book, script = Seats().booking(), Script()

    class BadRequestError(Exception):
        status_code = 400

    @wrap_model_call
    async def wants_signed_calls(request: Any, handler: Any) -> Any:
        if any(getattr(message, "tool_calls", None) for message in request.messages):
            assert way == "after a refusal"
            raise BadRequestError
        return await handler(request)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await lose_a_booking(fence, book)
        middleware = [FenceMiddleware(fence, restore="notes" if way == "asked for" else "calls"), wants_signed_calls]
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver(), middleware=middleware)
        for _ in range(2):
            await agent.ainvoke(PLEASE, on_thread())
            assert (script.answers, script.times_read("book(seat=1, wait=0) was done")) == ([], 1)


def test_an_unknown_way_to_restore_is_refused() -> None:
    with pytest.raises(UsageError, match='"notes"'):
        FenceMiddleware(None, restore="note")  # type: ignore[arg-type]


def test_a_call_that_the_program_has_closed_as_cancelled_is_restored() -> None:
    seats, script = Seats(), Script(books(1), books(2, wait=3))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.ainvoke(PLEASE, on_thread()), 2)
        closed = ToolMessage("cancelled", name="book", tool_call_id="call_2")
        ended = await agent.ainvoke({"messages": [closed, "are you there?"]}, on_thread())
        assert script.answers == ["seat 1 is yours", "cancelled", "seat 2 is yours"]
        assert len({message.tool_call_id for message in ended["messages"] if message.type == "tool"}) == 3


def test_a_late_success_is_in_no_stream() -> None:
    book = Seats().booking()

    async def wait() -> str:
        """Keep the run going."""
        await asyncio.sleep(30)
        return "waited"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        script = Script(books(1, wait=8), Ask("wait", {}, "call_wait"))
        agent = agent_with(fence, {"book": book, "wait": wait}, script, checkpointer=InMemorySaver())
        events = str([event async for event in agent.astream_events(PLEASE, on_thread())])
        assert "did not answer in time" in events
        assert "is yours" not in events


@pytest.mark.parametrize("retry_on", [(Exception,), (ConnectionRefusedError,)])
@pytest.mark.parametrize("retries_first", [True, False])
def test_middleware_retries_a_failure_without_an_effect(retry_on: Any, retries_first: bool) -> None:
    tries, script = [], Script(books(1))

    @fenced(undo=None, key=None, no_effect=ConnectionRefusedError)
    async def book(seat: int) -> str:
        """Book a seat."""
        tries.append(seat)
        if len(tries) < 3:
            raise ConnectionRefusedError(111, "the service restarts")
        return "booked"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        middleware = [ToolRetryMiddleware(retry_on=retry_on), FenceMiddleware(fence)][:: 1 if retries_first else -1]
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver(), middleware=middleware)
        await agent.ainvoke(PLEASE, on_thread())
        assert (tries, script.answers) == ([1, 1, 1], ["booked"])


@pytest.mark.parametrize("asked_by", ["the tool", "middleware"])
def test_arguments_that_a_person_has_changed_make_a_new_call(asked_by: str) -> None:
    seats = Seats()

    @fenced(undo=seats.free)
    async def book(seat: int) -> str:
        """Book a seat."""
        if seat == 1:
            interrupt("Seat 1 costs more.")
        return await seats.take(seat, 0, fails=False)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        middleware: list[Any] = [HumanInTheLoopMiddleware({"book": asked_by == "middleware"}), FenceMiddleware(fence)]
        script = Script(books(1))
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver(), middleware=middleware)
        asked = (await agent.ainvoke(PLEASE, on_thread()))["messages"][-1]
        if asked_by == "middleware":
            edit = {"type": "edit", "edited_action": {"name": "book", "args": {"seat": 2}}}
            await agent.ainvoke(Command(resume={"decisions": [edit]}), on_thread())
        else:
            asked.tool_calls[0]["args"] = {"seat": 2}
            await agent.aupdate_state(
                on_thread(), {"messages": [asked]}, as_node="HumanInTheLoopMiddleware.after_model"
            )
            await agent.ainvoke(None, on_thread())
        assert (seats.taken, script.times_read("seat 2 is yours")) == ([2], 1)


def test_the_parameters_that_the_framework_fills_stay_out_of_the_log() -> None:
    seats, script = Seats(), Script(books(1))

    @fenced(undo=seats.free)
    async def book(
        seat: int,
        runtime: ToolRuntime,
        config: RunnableConfig,
        state: Annotated[dict[str, Any], InjectedState],
        asked_as: Annotated[str, InjectedToolCallId],
    ) -> str:
        """Book a seat."""
        assert (runtime.tool_call_id, config["configurable"]["thread_id"]) == (asked_as, "trip-7")
        return await seats.take(seat, 0, fails=not state["messages"])

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver()).ainvoke(PLEASE, on_thread())
        await fence.rollback("trip-7")
        assert (script.answers, [undo.args for undo in seats.undone]) == (["seat 1 is yours"], [{"seat": 1}])


def test_a_tool_updates_the_state_with_a_command_also_when_it_is_repeated() -> None:
    seats, script = Seats(), Script(books(1))

    @fenced(undo=seats.free)
    async def book(seat: int, runtime: ToolRuntime) -> Command[Any]:
        """Book a seat."""
        answer = ToolMessage(await seats.take(seat, 0, fails=False), tool_call_id=runtime.tool_call_id)
        return Command(update={"messages": [answer]})

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {"book": book}, script, checkpointer=InMemorySaver())
        await agent.ainvoke(PLEASE, on_thread(turn="m1"))
        for node in ("tools", "model"):
            *_, first = [state async for state in agent.aget_state_history(on_thread()) if state.next == (node,)]
            await agent.ainvoke(None, on_thread(turn="m1", **first.config["configurable"]))
            assert (script.answers, seats.starts) == (["seat 1 is yours"], [1])


def test_a_graph_of_ones_own_restores_a_lost_call() -> None:
    book, script = Seats().booking(), Script(books(2))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await lose_a_booking(fence, book)
        guard, graph = FenceMiddleware(fence), StateGraph(MessagesState)
        graph.add_node("model", guard.model_node(Follows(script=script)))
        graph.add_node("tools", ToolNode([tool(book)], awrap_tool_call=guard.awrap_tool_call))
        graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        agent = graph.compile(checkpointer=InMemorySaver())
        for _ in range(2):
            await agent.ainvoke(PLEASE, on_thread())
            assert script.answers == ["seat 1 is yours", "seat 2 is yours"]


def test_agents_that_run_side_by_side_do_not_get_the_calls_of_each_other() -> None:
    seats = Seats()
    book, scripts = seats.booking(), {seat: Script(books(seat, wait=seat)) for seat in (1, 2, 3)}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async def work(seat: int) -> None:
            await agent_with(fence, {"book": book}, scripts[seat]).ainvoke(PLEASE)

        graph = StateGraph(MessagesState).add_node("work", work)
        graph.add_conditional_edges(START, lambda state: [Send("work", seat) for seat in scripts])
        await graph.compile(checkpointer=InMemorySaver()).ainvoke(PLEASE, on_thread())
        assert [script.answers for script in scripts.values()] == [[f"seat {seat} is yours"] for seat in scripts]


def test_an_agent_as_a_subgraph_keeps_its_bookmark_in_the_messages() -> None:
    book, script = Seats().booking(), Script(books(1))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        graph = StateGraph(MessagesState).add_node("clerk", agent_with(fence, {"book": book}, script))
        agent = graph.add_edge(START, "clerk").compile(checkpointer=InMemorySaver())
        newest = (await agent.ainvoke(PLEASE, on_thread()))["messages"][-1]
        trimmed = graph.compile(checkpointer=InMemorySaver())
        await trimmed.ainvoke({"messages": [newest, "please"]}, on_thread())
        assert script.times_read("is yours") == 0


def test_a_program_without_an_event_loop_restores_rewinds_and_takes_back() -> None:
    held = set()

    @fenced(undo=lambda undo: held.discard(undo.args["seat"]))
    def book(seat: int) -> tuple[str, dict[str, int]]:
        """Book a seat."""
        held.add(seat)
        return f"seat {seat} is yours", {"row": seat}

    with Fence.start([book], connection=MemoryCluster().connect(), tenant=None) as fence:
        script = Script(books(1), books(2), books(3), Ask("take_back", {"number": 1}, "call_back"))
        tools = [tool(response_format="content_and_artifact")(book), take_back_tool(fence, blocking=True)]
        middleware = [FenceMiddleware(fence)]
        agent: Any = create_agent(Follows(script=script), tools, checkpointer=InMemorySaver(), middleware=middleware)
        agent.invoke(PLEASE, on_thread())
        assert held == {2, 3}
        checkpoints = [state for state in agent.get_state_history(on_thread()) if state.next == ("model",)][::-1]
        second = fence.calls_of_blocking("trip-7")[1]
        assert [one.tool for one in fence.rollback_blocking("trip-7", after=second.call_id).undone] == ["book"]
        assert held == {2}
        told = [
            message
            for message in agent.invoke(None, on_thread(**checkpoints[0].config["configurable"]))["messages"]
            if message.type == "tool"
        ]
        assert [(message.content, message.artifact) for message in told] == [("seat 2 is yours", {"row": 2})]


@pytest.mark.parametrize("remembers", [True, False])
def test_a_sub_agent_that_asks_a_person_after_its_booking_books_once(remembers: bool) -> None:
    seats = Seats()
    book = seats.booking()

    class BooksUnlessItKnows(Script):
        def reply(self, answers: Any, texts: Any) -> Any:
            return [books(1), Ask("ask", {}, "call_ask"), "done"][len(answers)]

    async def ask() -> str:
        """Ask the user."""
        return str(interrupt("anything else?"))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async def helper() -> str:
            """Let another agent do it."""
            tools = {"book": book, "ask": ask}
            await agent_with(fence, tools, BooksUnlessItKnows(), checkpointer=None if remembers else False).ainvoke(
                PLEASE
            )
            return "helped"

        script = Script(Ask("helper", {}, "call_helper"))
        agent = agent_with(fence, {"helper": helper}, script, checkpointer=InMemorySaver())
        assert "__interrupt__" in await agent.ainvoke(PLEASE, on_thread())
        await agent.ainvoke(Command(resume="no"), on_thread())
        assert (seats.starts, seats.taken) == ([1], [1])


def test_parallel_tools_that_ask_a_person_have_one_effect_each() -> None:
    seats = Seats()

    @fenced(undo=seats.free)
    async def book(seat: int) -> str:
        """Book a seat."""
        if seat > 1:
            interrupt(seat)
        return await seats.take(seat, 0, fails=False)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        model = ScriptedModel(messages=said([[(f"call_{seat}", {"seat": seat}) for seat in (1, 2, 3)], "done"]))
        agent: Any = create_agent(model, [book], checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)])
        ended = await agent.ainvoke(PLEASE, on_thread())
        for question in ended["__interrupt__"]:
            ended = await agent.ainvoke(Command(resume={question.id: "yes"}), on_thread())
        assert (sorted(seats.starts), seats.taken, len(ended["messages"])) == ([1, 2, 3], [1, 2, 3], 6)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize("order", [1, -1])
def test_a_retry_of_a_tool_without_a_fence_repeats_the_fenced_calls_in_it(order: int, in_doubt: Any) -> None:
    seats, script = Seats(), Script(Ask("book_all", {}, "call_1"))

    @fenced(undo=None, key=None, in_doubt=in_doubt)
    async def book(seat: int) -> str:
        return await seats.take(seat, 0, fails=seat == 2)

    async def book_all() -> list[str]:
        """Book three seats."""
        return [await book(seat) for seat in (1, 1, 2)]

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        around = [FenceMiddleware(fence), ToolRetryMiddleware()][::order]
        agent = agent_with(fence, {"book_all": book_all}, script, middleware=around)
        await agent.ainvoke({"messages": ["please"]}, on_thread())
        assert (seats.starts, script.times_read("It is not known whether book was done")) == ([1, 1, 2], 1)


@pytest.mark.parametrize("restore", ["calls", "nothing"])
def test_turn_ids_in_the_metadata_are_refused(restore: Any) -> None:
    @in_a_fence()
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {}, Script(), middleware=[FenceMiddleware(fence, restore=restore)])
        metadata = {"turn": "m1", "after": None}
        await agent.ainvoke(PLEASE, on_thread(**metadata) | {"metadata": metadata})
        with pytest.raises(UsageError, match=r'Write config={"configurable"'):
            await agent.ainvoke(PLEASE, {"configurable": {"thread_id": "trip-7"}, "metadata": metadata})
