"""A sub-agent books a seat, and then its model fails. Whoever tries again must know of the booking."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from agents import Agent, Runner, RunState, function_tool
from langchain.agents import create_agent
from langchain.agents.middleware import (
    ModelCallLimitMiddleware,
    ModelRetryMiddleware,
    ToolRetryMiddleware,
    wrap_model_call,
    wrap_tool_call,
)
from langchain_core.messages import ToolMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from pydantic_ai import ModelRetry

from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from epochfence.agents.openai_agents import fenced_run
from epochfence.errors import LateRetryError
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import on_langchain, on_openai_agents, on_pydantic_ai
from tests.support.frameworks.conversation import Seats, books, new_turn, on_thread
from tests.support.logs.shop import scene

DAY_MS = 86_400_000
PLEASE = {"messages": ["please"]}


class Model(Script):
    """Asks for its tool until it reads that the work is done. With `fails`, its next reply after that is an error."""

    def __init__(self, name, arguments, *, fails=False):
        super().__init__()
        self.tool, self.arguments, self.fails, self.requests = name, arguments, fails, 0

    def reply(self, answers, texts):
        super().reply(answers, texts)
        self.requests += 1
        assert self.requests < 10
        if not any(map(self.times_read, ("is yours", "helped", "was done"))):
            return Ask(self.tool, self.arguments, f"call_{self.tool}_{self.requests}")
        if self.fails:
            self.fails = False
            raise ConnectionError("the provider is down")
        return "helped"


def clerk(*, fails=True):
    return Model("book", books(1).arguments, fails=fails)


def manager():
    return Model("helper", {"input": "a seat"})


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("fails", [False, True])
@scene
async def test_openai_agents_turns_the_failure_into_a_result(shop, fails, depth):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    agent, managers = on_openai_agents.agent_with(fence, {"book": book}, clerk(fails=fails)), []
    for _ in range(depth):
        managers.append(manager())
        agent = Agent("manager", model=on_openai_agents.follows(managers[-1]), tools=[agent.as_tool("helper", "Help.")])
    await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **new_turn()))
    assert seats.taken == [1]
    assert [model.times_read("was done") for model in managers] == [fails, 0][:depth]


@scene
async def test_openai_agents_times_the_tool_out(shop):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)

    @function_tool(timeout=20)
    async def helper(input: str) -> None:
        await book(1)
        await asyncio.sleep(60)

    agent = on_openai_agents.agent_with(fence, {"helper": helper}, manager())
    await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **new_turn()))
    assert seats.taken == [1]


@pytest.mark.parametrize("is_returned", [False, True])
@scene
async def test_pydantic_ai_asks_its_model_to_retry(shop, is_returned):
    seats, inner = Seats(), clerk()
    book = seats.booking()
    fence = await shop.open(book)

    async def helper(input: str) -> str:
        try:
            return (await on_pydantic_ai.agent_with(fence, {"book": book}, inner).run(input)).output
        except ConnectionError as error:
            if is_returned:
                return "Please try again"
            raise ModelRetry("the helper is away") from error

    agent = on_pydantic_ai.agent_with(fence, {"helper": helper}, manager())
    await agent.run("please", conversation_id="trip", metadata=new_turn())
    assert seats.taken == [1]


def build_langchain_manager(fence, book, middleware, inner):
    async def helper(input: str) -> str:
        """Help."""
        await on_langchain.agent_with(fence, {"book": book}, inner, checkpointer=False).ainvoke(PLEASE)
        return "helped"

    options = {"middleware": middleware, "checkpointer": InMemorySaver()}
    return on_langchain.agent_with(fence, {"helper": helper}, manager(), **options)


@pytest.mark.parametrize("max_retries", [0, 1])
@pytest.mark.parametrize("order", [1, -1], ids=["fence first", "retry first"])
@scene
async def test_langchain_retries_the_tool_or_reports_its_failure(shop, order, max_retries):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    middleware = [FenceMiddleware(fence), ToolRetryMiddleware(max_retries=max_retries)][::order]
    await build_langchain_manager(fence, book, middleware, clerk()).ainvoke(PLEASE, on_thread())
    assert seats.taken == [1]


@wrap_tool_call
async def hide_errors(request, handler):
    try:
        return await handler(request)
    except Exception:  # noqa: BLE001
        return ToolMessage("Please try again", tool_call_id=request.tool_call["id"])


@pytest.mark.parametrize("order", [1, -1], ids=["fence first", "fence last"])
@scene
async def test_a_middleware_hides_the_failure(shop, order):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    middleware = [FenceMiddleware(fence), hide_errors][::order]
    await build_langchain_manager(fence, book, middleware, clerk()).ainvoke(PLEASE, on_thread())
    assert seats.taken == [1]


class BadRequestError(Exception):
    status_code = 400


@wrap_model_call
async def refuse_restored_calls(request, handler):
    if any(getattr(message, "tool_calls", None) for message in request.messages):
        raise BadRequestError
    return await handler(request)


def build_forgiving_manager(fence, sub_agent, saver):
    async def helper(input: str) -> str:
        """Help."""
        with suppress(ConnectionError):
            return (await sub_agent.ainvoke(PLEASE))["messages"][-1].text
        return "Please try again"

    model = manager()
    return on_langchain.agent_with(fence, {"helper": helper}, model, checkpointer=saver), model


@scene
async def test_a_tool_hides_the_failure_of_a_model_node(shop):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    sub_agent = on_langchain.DrivesOwnGraph("trip").agent_for(fence, {"book": book}, clerk())
    agent, _ = build_forgiving_manager(fence, sub_agent, InMemorySaver())
    await agent.ainvoke(PLEASE, on_thread())
    assert seats.taken == [1]


@scene
async def test_a_tool_hides_the_failure_of_the_request_after_a_refused_history(shop):
    seats, saver, config = Seats(), InMemorySaver(), on_thread()
    book = seats.booking()
    fence = await shop.open(book)
    build_sub_agent = partial(on_langchain.agent_with, fence, {"book": book}, checkpointer=False)
    agent, _ = build_forgiving_manager(fence, build_sub_agent(clerk(fails=False)), saver)
    await agent.ainvoke(PLEASE, config, interrupt_before=["tools"])
    before_tools = {"configurable": config["configurable"] | (await agent.aget_state(config)).config["configurable"]}
    await agent.ainvoke(None, config, interrupt_after=["tools"])

    sub_agent = build_sub_agent(clerk(), middleware=[FenceMiddleware(fence), refuse_restored_calls])
    agent, model = build_forgiving_manager(fence, sub_agent, saver)
    await agent.ainvoke(None, before_tools)
    assert (seats.taken, model.times_read("try again"), model.times_read("was done")) == ([1], 1, 1)


@pytest.mark.parametrize("order", [1, -1], ids=["fence first", "fence last"])
@pytest.mark.parametrize("middleware", [ModelRetryMiddleware(max_retries=0), ModelCallLimitMiddleware(run_limit=1)])
@scene
async def test_a_middleware_replies_in_place_of_a_sub_agents_model(shop, middleware, order):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    options = {"middleware": [FenceMiddleware(fence), middleware][::order], "checkpointer": False}
    sub_agent = on_langchain.agent_with(fence, {"book": book}, clerk(), **options)
    agent, _ = build_forgiving_manager(fence, sub_agent, InMemorySaver())
    await agent.ainvoke(PLEASE, on_thread())
    assert seats.taken == [1]


@pytest.mark.parametrize("config", [None, {"configurable": {"thread_id": "own"}}])
@scene
async def test_a_sub_agent_may_end_with_the_result_of_a_tool(shop, config):
    book, outer = Seats().booking(), manager()
    fence = await shop.open(book)
    tools = [tool(return_direct=True)(book)]
    sub_agent = create_agent(on_langchain.Follows(script=clerk()), tools, middleware=[FenceMiddleware(fence)])

    async def helper(input: str) -> str:
        """Help."""
        return (await sub_agent.ainvoke(PLEASE, config))["messages"][-1].text

    await on_langchain.agent_with(fence, {"helper": helper}, outer).ainvoke(PLEASE, on_thread())
    assert outer.answers == ["seat 1 is yours"]


@scene
async def test_a_sub_agent_that_waits_for_an_approval_has_not_failed(shop):
    book, outer, ids = Seats().booking(), manager(), new_turn()
    fence = await shop.open(book)

    @function_tool(needs_approval=True)
    async def mail() -> str:
        return "sent"

    inner = Script(books(1), Ask("mail", {}, "call_mail"))
    helper = on_openai_agents.agent_with(fence, {"book": book, "mail": mail}, inner)
    tools = [helper.as_tool("helper", "Help.", custom_output_extractor=lambda result: asyncio.sleep(0, "helped"))]
    agent = Agent("manager", model=on_openai_agents.follows(outer), tools=tools)
    state = (await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **ids))).to_state()
    state.approve(*state.get_interruptions())
    await Runner.run(agent, state, run_config=fenced_run(fence, "trip", **ids))
    assert (outer.answers, outer.times_read("was done")) == (["helped"], 0)


async def ask_langchain(fence, tools, model, is_sub_agent=False):
    agent = on_langchain.agent_with(fence, tools, model)
    return (await agent.ainvoke(PLEASE, None if is_sub_agent else on_thread()))["messages"][-1].text


async def ask_pydantic_ai(fence, tools, model, is_sub_agent=False):
    ids = {} if is_sub_agent else {"conversation_id": "trip", "metadata": new_turn()}
    return (await on_pydantic_ai.agent_with(fence, tools, model).run("please", **ids)).output


async def ask_openai_agents(fence, tools, model, is_sub_agent=False, has_config=True):
    config = fenced_run(fence, "trip", **{} if is_sub_agent else new_turn()) if has_config or not is_sub_agent else None
    return (
        await Runner.run(on_openai_agents.agent_with(fence, tools, model), "please", run_config=config)
    ).final_output


ASKS = [ask_langchain, ask_pydantic_ai, ask_openai_agents, partial(ask_openai_agents, has_config=False)]


@pytest.mark.parametrize("fault", [None, "the model fails", "the time is up"])
@pytest.mark.parametrize("ask", ASKS)
@scene
async def test_a_tool_returns_an_excuse_when_its_sub_agent_has_not_replied(shop, ask, fault):
    seats, outer = Seats(), manager()
    book = seats.booking()
    fence = await shop.open(book)

    async def reserve(seat: int, wait: float = 0) -> str:
        """Book a seat."""
        answer = await book(seat)
        await asyncio.sleep(60 if fault == "the time is up" else 0)
        return answer

    inner = Model("reserve", books(1).arguments, fails=fault == "the model fails")

    async def helper(input: str) -> str:
        """Help."""
        with suppress(ConnectionError, TimeoutError):
            return await asyncio.wait_for(ask(fence, {"reserve": reserve}, inner, is_sub_agent=True), 30)
        return "Please try again"

    await ask(fence, {"helper": helper}, outer)
    assert (seats.taken, outer.times_read("was done")) == ([1], fault is not None)


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("ask", [ask_langchain, ask_pydantic_ai, ask_openai_agents])
@scene
async def test_one_sub_agents_reply_does_not_stand_for_anothers(shop, ask, is_parallel, hangs):
    seats, outer = Seats(), manager()
    book = seats.booking()
    fence = await shop.open(book)

    async def reserve(seat: int, wait: float) -> str:
        """Book a seat."""
        answer = await book(seat)
        await asyncio.sleep(wait)
        return answer

    async def delegate(seat, wait):
        with suppress(TimeoutError):
            model = Script(Ask("reserve", {"seat": seat, "wait": wait}, f"call_{seat}"))
            return await asyncio.wait_for(ask(fence, {"reserve": reserve}, model, is_sub_agent=True), 30)

    async def helper(input: str) -> str:
        """Help."""
        first, second = delegate(1, 60 if hangs else 0), delegate(2, 1)
        replies = await asyncio.gather(first, second) if is_parallel else [await first, await second]
        return "helped" if all(replies) else "Please try again"

    await ask(fence, {"helper": helper}, outer)
    assert (sorted(seats.taken), outer.times_read("book(seat=1) was done")) == ([1, 2], hangs)


@pytest.mark.parametrize("fails", [False, True])
@scene
async def test_a_sub_agent_hears_of_the_calls_of_its_own_sub_agent(shop, fails):
    seats, inner, middle, outer = Seats(), clerk(fails=fails), manager(), manager()
    book = seats.booking()
    fence = await shop.open(book)

    def build_manager(model, sub_agent):
        @function_tool
        async def helper(input: str) -> str:
            return (await Runner.run(sub_agent, input, run_config=fenced_run(fence, "trip"))).final_output

        return Agent("manager", model=on_openai_agents.follows(model), tools=[helper])

    agent = build_manager(outer, build_manager(middle, on_openai_agents.agent_with(fence, {"book": book}, inner)))
    await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **new_turn()))
    assert (seats.taken, middle.times_read("was done"), outer.answers) == ([1], fails, ["helped"])


@scene
async def test_a_sub_agent_passes_on_the_excuse_of_its_own_tool(shop):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    inner = clerk()

    @tool(return_direct=True)
    async def helper(input: str) -> str:
        """Help."""
        with suppress(ConnectionError):
            return await ask_langchain(fence, {"book": book}, inner, is_sub_agent=True)
        return "Please try again"

    middle = create_agent(on_langchain.Follows(script=manager()), [helper], middleware=[FenceMiddleware(fence)])
    agent, _ = build_forgiving_manager(fence, middle, InMemorySaver())
    await agent.ainvoke(PLEASE, on_thread())
    assert seats.taken == [1]


@pytest.mark.parametrize("order", [1, -1], ids=["fence first", "fence last"])
@scene
async def test_a_retried_model_request_of_a_sub_agent_needs_no_note(shop, order):
    book = Seats().booking()
    fence = await shop.open(book)
    middleware = [FenceMiddleware(fence), ModelRetryMiddleware()][::order]
    sub_agent = on_langchain.agent_with(fence, {"book": book}, clerk(), middleware=middleware)
    agent, outer = build_forgiving_manager(fence, sub_agent, InMemorySaver())
    await agent.ainvoke(PLEASE, on_thread())
    assert outer.answers == ["helped"]


@pytest.mark.parametrize("is_blocking", [False, True])
@scene
async def test_another_replica_hears_of_the_booking_behind_a_stored_error(shop, is_blocking):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    event_loop = asyncio.get_running_loop()

    async def helper() -> str:
        await book(1)
        raise ConnectionError

    def helper_blocking() -> str:
        return asyncio.run_coroutine_threadsafe(helper(), event_loop).result()

    messages = [{"role": "user", "content": "please"}]
    loop = ToolLoop(fence, "trip", messages, {"helper": helper_blocking if is_blocking else helper}, turn="m1")
    await loop.restore()
    call = partial(asyncio.to_thread, loop.call_blocking) if is_blocking else loop.call
    with pytest.raises(ConnectionError):
        await call("helper", {}, response_id="r1", tool_call_id="c1")
    request = {"id": "c1", "type": "function", "function": {"name": "helper", "arguments": "{}"}}
    messages.append({"role": "assistant", "tool_calls": [request]})
    messages.append({"role": "tool", "tool_call_id": "c1", "content": "Please try again"})

    loop = ToolLoop(await shop.open(seats.booking()), "trip", messages, [helper], turn="m1")
    for _ in range(2):
        await loop.restore()
    assert str(messages).count("was done") == 1


@pytest.mark.parametrize("outer", [ToolRetryMiddleware(), hide_errors], ids=["retry", "hide"])
@scene(retention_ms=DAY_MS)
async def test_langchain_does_not_turn_a_late_retry_into_a_result(shop, outer):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    agent = build_langchain_manager(fence, book, [outer, FenceMiddleware(fence)], clerk(fails=False))
    config = on_thread()
    await agent.ainvoke(PLEASE, config)
    [before_tools] = [state async for state in agent.aget_state_history(config) if state.next == ("tools",)]
    await shop.pass_hours(72)
    with pytest.raises(LateRetryError):
        await agent.ainvoke(None, {"configurable": config["configurable"] | before_tools.config["configurable"]})
    assert seats.taken == [1]


@scene(retention_ms=DAY_MS)
async def test_openai_agents_does_not_turn_a_late_retry_into_a_result(shop):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)
    helper = on_openai_agents.agent_with(fence, {"book": book}, clerk(fails=False))
    delegate = helper.as_tool("helper", "Help.", needs_approval=True)
    agent, ids = Agent("manager", model=on_openai_agents.follows(manager()), tools=[delegate]), new_turn()
    stored = (await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **ids))).to_state().to_json()

    async def approve():
        state = await RunState.from_json(agent, stored)
        state.approve(*state.get_interruptions())
        await Runner.run(agent, state, run_config=fenced_run(fence, "trip", **ids))

    await approve()
    await shop.pass_hours(72)
    with pytest.raises(LateRetryError):
        await approve()
    assert seats.taken == [1]


@scene(retention_ms=DAY_MS)
async def test_a_tool_cannot_swallow_a_late_retry(shop):
    seats = Seats()
    book = seats.booking()
    fence = await shop.open(book)

    async def helper() -> str:
        with suppress(Exception):
            return await book(1)
        return "Please try again"

    async def delegate():
        loop = ToolLoop(fence, "trip", [{"role": "user", "content": "please"}], [helper], turn="m1")
        await loop.call("helper", {}, response_id="r1", tool_call_id="r1")

    await delegate()
    await shop.pass_hours(72)
    with pytest.raises(LateRetryError):
        await delegate()
    assert seats.taken == [1]


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("max_turns", [1, 5])
@scene
async def test_the_reply_of_one_sub_agent_does_not_stand_for_another(shop, is_parallel, max_turns):
    fence = await shop.open(book := Seats().booking())

    async def run_clerk(seat, max_turns):
        with suppress(Exception):
            agent = on_openai_agents.agent_with(fence, {"book": book}, Script(books(seat)))
            await Runner.run(agent, f"seat {seat}", max_turns=max_turns)

    @function_tool
    async def helper(input: str) -> str:
        runs = [run_clerk(1, max_turns), run_clerk(2, 5)]
        for run in [asyncio.gather(*runs)] if is_parallel else runs:
            await run
        return "helped"

    agent = on_openai_agents.agent_with(fence, {"helper": helper}, model := manager())
    await Runner.run(agent, "please", run_config=fenced_run(fence, "trip", **new_turn()))
    assert bool(model.times_read("was done")) == (max_turns == 1)
