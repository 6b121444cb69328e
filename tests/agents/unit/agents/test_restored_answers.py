"""A restored answer passes each framework's hooks for tool output, and a note leaves the user's request in place."""

import asyncio
import json
import operator
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, TypedDict

import agents
import pydantic_ai
import pytest
from agents.extensions.handoff_filters import remove_all_tools
from langchain.agents import create_agent, middleware
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import WrapperToolset
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from epochfence.agents import Fence, fenced
from epochfence.agents.history.rules import FILLER_REPLY
from epochfence.agents.langchain import FenceMiddleware, only_new_calls
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai
from tests.support.frameworks.conversation import Seats, books, in_a_fence, new_turn, on_thread

PLEASE: Any = {"messages": ["please"]}
HIDDEN = ["seat 1 is [hidden]"]


def hide(text: str) -> str:
    return text.replace("yours", "[hidden]")


def is_left_out(script: Script) -> bool:
    return ["book(seat=1, wait=0) was done" in one and "yours" not in one for one in script.answers] == [True]


# ---- LangChain ------------------------------------------------------------------------------------------------------


@middleware.wrap_tool_call
async def hides_around_the_tool(request, handler):
    answer = await handler(request)
    return type(answer)(hide(answer.content), tool_call_id=answer.tool_call_id)


@middleware.before_model
def hides_before_the_model(state, runtime):
    return {"messages": [one.model_copy(update={"content": hide(one.content)}) for one in state["messages"]]}


@middleware.wrap_tool_call
async def blocks(request, handler):
    await handler(request)
    raise PermissionError


def clerk(fence, book, script, *more, order=1, **options):
    options.setdefault("checkpointer", InMemorySaver())
    around = [FenceMiddleware(fence), *more][::order]
    return on_langchain.agent_with(fence, {"book": book}, script, middleware=around, **options)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("hook", [hides_around_the_tool, hides_before_the_model], ids=["tool", "model"])
@pytest.mark.parametrize("loss", ["the history", "the answer"])
def test_langchain_runs_its_middleware_on_a_restored_answer(loss, hook, order):
    seats, script = Seats(), Script(books(1, wait=3))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence):
        agent = clerk(fence, book, script, hook, order=order)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.ainvoke(PLEASE, on_thread()), 2)
        if loss == "the history":
            agent = clerk(fence, book, script, hook, order=order)
        ended = await agent.ainvoke(PLEASE, on_thread())
        assert (script.answers, seats.starts) == (HIDDEN, [1])
        if loss == "the answer":
            assert [message.text for message in ended["messages"]] == [
                "please",
                "",
                *HIDDEN,
                FILLER_REPLY,
                "please",
                "done",
            ]


@pytest.mark.parametrize("order", [1, -1])
def test_langchain_leaves_out_an_answer_that_middleware_blocks(order):
    book, script = Seats().booking(), Script(books(1))

    @in_a_fence(book)
    async def _(fence):
        await clerk(fence, book, script).ainvoke(PLEASE, on_thread())
        agent = clerk(fence, book, script, blocks, order=order)
        if order == -1:  # the error does not pass the fence
            with pytest.raises(PermissionError):
                await agent.ainvoke(PLEASE, on_thread())
        await agent.ainvoke(PLEASE, on_thread())
        assert is_left_out(script)


@pytest.mark.parametrize("decision", ["approve", "reject"])
def test_langchain_tells_a_restored_call_as_done_whatever_a_person_says(decision):
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence):
        await clerk(fence, book, script).ainvoke(PLEASE, on_thread())
        agent = clerk(fence, book, script, middleware.HumanInTheLoopMiddleware({"book": True}))
        assert "__interrupt__" in await agent.ainvoke(PLEASE, on_thread())
        await agent.ainvoke(Command(resume={"decisions": [{"type": decision}]}), on_thread())
        assert seats.starts == [1]
        assert script.answers == ["seat 1 is yours"] if decision == "approve" else is_left_out(script)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("mode", ["batched", "per_call"])
def test_langchain_asks_a_person_only_about_new_calls(mode, order):
    seats, script = Seats(), Script(books(2), books(3))
    book = seats.booking()
    options = {"allowed_decisions": ["approve"], "when": lambda request: request.tool_call["args"]["seat"] != 2}

    @in_a_fence(book)
    async def _(fence):
        await clerk(fence, book, Script(books(1))).ainvoke(PLEASE, on_thread())
        asking = only_new_calls(middleware.HumanInTheLoopMiddleware({"book": options}, interrupt_mode=mode))
        ended = await clerk(fence, book, script, asking, order=order).ainvoke(PLEASE, on_thread())
        assert ["'seat': 3" in str(question.value) for question in ended["__interrupt__"]] == [True]
        assert (script.answers, seats.starts) == (["seat 1 is yours", "seat 2 is yours"], [1, 2])


def test_langchain_answers_the_user_although_the_restored_tool_would_end_the_run():
    book, script = Seats().booking(), Script(books(1))

    @in_a_fence(book)
    async def _(fence):
        for _ in range(2):
            model, tools = on_langchain.Follows(script=script), [tool(book, return_direct=True)]
            agent = create_agent(model, tools, checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)])
            ended = await agent.ainvoke(PLEASE, on_thread())
        assert (ended["messages"][-1].text, is_left_out(script)) == ("done", True)


def test_langchain_restores_a_call_without_its_unlogged_argument():
    script = Script(Ask("book", {"seat": 1, "card": "4111"}, "call_1"))

    @fenced(undo=None, key=None, unlogged="card")
    async def book(seat: int, card: str) -> str:
        """Book a seat."""
        return "booked"

    @in_a_fence(book)
    async def _(fence):
        for _ in range(2):
            await clerk(fence, book, script).ainvoke(PLEASE, on_thread())
            assert script.answers == ["booked"]


def test_langchain_answers_the_call_of_an_interrupt_that_the_user_has_ignored():
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence):
        agent = clerk(fence, book, script, middleware.HumanInTheLoopMiddleware({"book": True}))
        for _ in range(2):
            await agent.ainvoke(PLEASE, on_thread())
        assert (seats.starts, script.times_read("it never started")) == ([], 1)


def test_a_graph_that_can_only_append_sends_the_same_history_again():
    seats, script = Seats(), Script(books(1, wait=3))
    book = seats.booking()

    class State(TypedDict):
        messages: Annotated[list, operator.add]

    @in_a_fence(book)
    async def _(fence):
        guard, graph = FenceMiddleware(fence), StateGraph(State)
        graph.add_node("model", guard.model_node(on_langchain.Follows(script=script)))
        graph.add_node("tools", ToolNode([tool(book)], awrap_tool_call=guard.awrap_tool_call))
        graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        agent = graph.compile(checkpointer=InMemorySaver())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.ainvoke(PLEASE, on_thread()), 2)
        await agent.ainvoke(PLEASE, on_thread())
        await fence.rollback("trip-7")
        for _ in range(2):
            await agent.ainvoke(PLEASE, on_thread())
        assert script.answers == ["seat 1 is yours"]
        assert ["taken back" in text for text in script.texts] == [False, False, True, False]


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


class HidesAfterTheTool(AbstractCapability[Any]):
    async def after_tool_execute(self, ctx, *, result, **rest):
        return hide(result)


class AsksToRetry(AbstractCapability[Any]):
    async def after_tool_execute(self, ctx, **rest):
        raise pydantic_ai.ModelRetry("forbidden")


@dataclass
class HidingToolset(WrapperToolset[Any]):
    async def call_tool(self, *args):
        return hide(await super().call_tool(*args))


@pytest.mark.parametrize("hook", ["capability", "toolset", "refusal"])
def test_pydantic_ai_runs_its_hooks_on_a_restored_answer(hook):
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence):
        await on_pydantic_ai.agent_with(fence, {"book": book}, script).run(
            "please", conversation_id="trip-7", metadata=new_turn()
        )
        toolset = pydantic_ai.FunctionToolset([book]).approval_required()
        hooks = {"capability": [HidesAfterTheTool()], "refusal": [AsksToRetry()]}.get(hook, [])
        agent = pydantic_ai.Agent(
            on_pydantic_ai.follows(script),
            toolsets=[HidingToolset(toolset) if hook == "toolset" else toolset],
            capabilities=[FenceCapability(fence), *hooks],
        )
        await agent.run("please", conversation_id="trip-7", metadata=new_turn())
        assert seats.starts == [1]
        assert is_left_out(script) if hook == "refusal" else script.answers == HIDDEN


async def turn_in_a_browser(agent, shown: list) -> None:
    shown.append({"id": f"u{len(shown)}", "role": "user", "parts": [{"type": "text", "text": "please"}]})
    body = json.dumps({"id": "trip-7", "trigger": "submit-message", "messages": shown}).encode()
    results = []

    async def keep(result):  # a plain function would run in a thread that virtual time does not see
        results.append(result)

    adapter = VercelAIAdapter(agent, VercelAIAdapter.build_run_input(body), sdk_version=6)
    assert "error" not in [event.type async for event in adapter.run_stream(on_complete=keep, metadata=new_turn())]
    replies = [one for one in VercelAIAdapter.dump_messages(results[0].new_messages()) if one.role == "assistant"]
    shown += [reply.model_dump(mode="json", by_alias=True, exclude_none=True) for reply in replies]


def test_a_note_stays_at_its_place_in_a_history_that_a_browser_keeps():
    book, script = Seats().booking(), Script(books(1))

    @in_a_fence(book)
    async def _(fence):
        agent, shown = on_pydantic_ai.agent_with(fence, {"book": book}, script), []
        await turn_in_a_browser(agent, shown)
        await fence.rollback("trip-7")
        for _ in range(2):
            await turn_in_a_browser(agent, shown)
        assert ["taken back" in text for text in script.texts] == [False, True, False]


def test_an_answer_stays_in_place_in_a_history_that_a_browser_keeps():
    book, script = Seats().booking(), Script(books(1, wait=3))
    asked = {"type": "tool-book", "toolCallId": "call_1", "state": "input-available", "input": {"seat": 1, "wait": 3}}

    @in_a_fence(book)
    async def _(fence):
        agent, shown = on_pydantic_ai.agent_with(fence, {"book": book}, script), []
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(turn_in_a_browser(agent, shown), 2)
        shown.append({"id": "a1", "role": "assistant", "parts": [asked]})
        for _ in range(3):
            await turn_in_a_browser(agent, shown)
            assert script.answers == ["seat 1 is yours"]


def test_pydantic_ai_still_refuses_a_prompt_while_a_call_waits_for_its_approval():
    @fenced(undo=None, key=None)
    async def book(seat: int) -> str:
        """Book a seat."""
        raise pydantic_ai.ApprovalRequired

    @in_a_fence(book)
    async def _(fence):
        output = [str, pydantic_ai.DeferredToolRequests]
        agent = on_pydantic_ai.agent_with(fence, {"book": book}, Script(books(1)), output_type=output)
        asking = await agent.run("please", conversation_id="trip-7", metadata=new_turn())
        with pytest.raises(pydantic_ai.UserError, match="unprocessed tool calls"):
            await agent.run("hello?", message_history=asking.all_messages(), metadata=new_turn())


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("verdict", ["allow", "reject", "trip"])
def test_openai_agents_runs_the_guardrails_of_the_tool_on_a_restored_answer(verdict):
    book, script = Seats().booking(), Script(books(1))

    @agents.tool_output_guardrail
    def guard(data):
        assert (data.output, data.context.tool_name) == ("seat 1 is yours", "book")
        made = agents.ToolGuardrailFunctionOutput
        return {"allow": made.allow(), "reject": made.reject_content("private"), "trip": made.raise_exception()}[
            verdict
        ]

    @in_a_fence(book)
    async def _(fence):
        for guardrails in ([], [guard]):
            tools = [fenced_tool(book, fence, tool_output_guardrails=guardrails)]
            agent = agents.Agent("clerk", model=on_openai_agents.follows(script), tools=tools)
            await agents.Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", **new_turn()))
        assert script.answers == ["seat 1 is yours"] if verdict == "allow" else is_left_out(script)
        assert script.times_read("private") == (verdict == "reject")


def test_openai_agents_answers_a_call_of_the_input_in_place():
    book, script = Seats().booking(), Script(books(1))
    asked = {"type": "function_call", "name": "book", "call_id": "call_1", "arguments": '{"seat": 1, "wait": 0}'}
    please = {"role": "user", "content": "please"}

    @in_a_fence(book)
    async def _(fence):
        for items in ([please], [please, asked, please]):
            agent = on_openai_agents.agent_with(fence, {"book": book}, script)
            await agents.Runner.run(agent, items, run_config=fenced_run(fence, "trip-7", **new_turn()))
        sent = agent.model.calls[-1].input
        assert [item.get("content") or item.get("output") for item in sent[2:]] == [
            "seat 1 is yours",
            FILLER_REPLY,
            "please",
        ]


@pytest.mark.parametrize("has_session", [True, False])
def test_a_handoff_that_removes_the_tools_gets_no_answer_back_and_keeps_the_notes(has_session):
    book, script = Seats().booking(), Script()

    @in_a_fence(book)
    async def _(fence):
        session = agents.SQLiteSession("trip-7") if has_session else None
        items = []
        for asks in ([books(1)], [books(2), Ask("transfer_to_second", {}, "call_over")]):
            await fence.rollback("trip-7") if items else None
            first = on_openai_agents.agent_with(fence, {"book": book}, Script(*asks))
            second = on_openai_agents.agent_with(fence, {"book": book}, script, "second")
            first.handoffs = [agents.handoff(second, input_filter=remove_all_tools)]
            said = [*([] if has_session else items), {"role": "user", "content": "please"}]
            config = fenced_run(fence, "trip-7", session=session, **new_turn())
            items = (await agents.Runner.run(first, said, session=session, run_config=config)).to_input_list()
        assert (script.times_read("is yours"), script.times_read("taken back")) == (0, 1)


def test_answers_that_are_too_large_for_one_entry_are_stored_one_by_one():
    script = Script(books(1), books(2), books(3))

    @fenced(undo=None, key=None)
    async def book(seat: int) -> str:
        """Book a seat."""
        return str(seat) * 100_000

    @in_a_fence(book)
    async def _(fence):
        for _ in range(3):
            agent = on_openai_agents.agent_with(fence, {"book": book}, script)
            await agents.Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", **new_turn()))
            assert [(answer[0], len(answer)) for answer in script.answers] == [(seat, 100_000) for seat in "123"]


# ---- every framework ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("framework", [on_langchain, on_pydantic_ai, on_openai_agents])
@pytest.mark.parametrize("loss", ["the history", "the answer"])
def test_a_call_that_was_under_way_is_restored_once_and_its_undo_is_told(framework, loss):
    seats, script, driver = Seats(), Script(), framework.Drives("trip-7")
    book = seats.booking(in_doubt="finish", max_timeout=10)

    async def turn_of_a_new_process(cluster):
        async with Fence.open([book], connection=cluster.connect(), tenant=None) as fence:
            await driver.turn(fence, {"book": book}, script)

    async def scene():
        cluster = MemoryCluster()
        async with Fence.open([book], connection=cluster.connect(), tenant=None) as fence:
            await driver.turn(fence, {"book": book}, Script())
            saved = await driver.save()
            with suppress(TimeoutError):
                turn = driver.turn(fence, {"book": book}, Script(books(1, wait=20)))
                await asyncio.wait_for(turn, 2 if loss == "the answer" else None)
            await asyncio.sleep(60)
        if loss == "the history":
            await driver.load(saved)
        for _ in range(2):
            await turn_of_a_new_process(cluster)
            assert (script.times_read("seat 1 is yours"), script.times_read("is done now")) == (1, 0)
        async with Fence.open([book], connection=cluster.connect(), tenant=None) as fence:
            await fence.rollback("trip-7")
        await turn_of_a_new_process(cluster)
        assert script.times_read("taken back") == 1

    run(scene())


@pytest.mark.parametrize("framework", [on_langchain, on_pydantic_ai, on_openai_agents])
def test_the_undo_of_a_call_is_told_after_its_late_answer(framework):
    script, driver = Script(books(1, wait=20)), framework.Drives("trip-7")
    book = Seats().booking(in_doubt="finish", max_timeout=10)

    @in_a_fence(book)
    async def _(fence):
        for _ in range(2):
            await driver.turn(fence, {"book": book}, script)
            await asyncio.sleep(60)
        await fence.rollback("trip-7")
        await driver.turn(fence, {"book": book}, script)
        assert [script.times_read(words) for words in ("is still under way", "is yours", "taken back")] == [1, 1, 1]
