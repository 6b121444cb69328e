"""Runs that overlap. google_adk_scenes.py has the cases for ADK, and tests/agents/model has the crashes."""

import asyncio
import copy
from contextlib import closing

import pytest

from epochfence.agents import Fence, SupersededError, fenced
from epochfence.agents.history import turns
from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall
from tests.support.frameworks import overlapping_runs, require
from tests.support.frameworks.conversation import books
from tests.support.frameworks.overlapping_runs import HELP, Chat, exclusive, expect_superseded
from tests.support.frameworks.slow_agents import (
    IN_THIS_ENVIRONMENT,
    LangChain,
    LangChainWithInterrupt,
    Model,
    OpenAIAgents,
)
from tests.support.logs.shop import scene


@pytest.mark.parametrize("case", overlapping_runs.CASES)
@pytest.mark.parametrize("framework", IN_THIS_ENVIRONMENT)
def test_overlapping_runs(framework, case):
    require(framework)
    overlapping_runs.play(case, IN_THIS_ENVIRONMENT[framework])


@scene
async def test_the_newer_run_waits_for_a_tool_beyond_the_wait_timeout(shop):
    await overlapping_runs.resend(await Chat.open(shop, timeout=600), old_s=0, tool_s=500)


@pytest.mark.parametrize("delay_s", [3, 7, 20])
@pytest.mark.parametrize("button", ["resend", "edit"])
@scene
async def test_a_call_that_opens_long_after_its_entry(shop, button, delay_s):
    chat = await Chat.open(shop, timeout=60)
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    append = connection.append

    async def delay_openings(event):
        if isinstance(event, ToolCall) and event.tool == "book":
            await asyncio.sleep(delay_s)
        return await append(event)

    connection.append = delay_openings
    chat.fence = await shop.stack.enter_async_context(Fence.open([chat.book], connection=connection, tenant=None))
    run = await chat.start(Model(books(1)))
    await (chat.send(Model(books(1))) if button == "resend" else chat.roll_back())
    await expect_superseded(run)
    assert chat.seats.taken == ([1] if button == "resend" else [])


@pytest.mark.parametrize("options", [{"key": "seat"}, {"resource": str}, {"idempotent": True}, {"undo": None}])
@scene
async def test_a_refused_call_leaves_the_way_free_and_is_not_escalated(shop, options):
    await overlapping_runs.resend(await Chat.open(shop, **options), old_s=2, new_s=2)
    await asyncio.sleep(300)
    assert not shop.for_a_person()


@scene
async def test_a_call_that_waits_for_its_resource_does_not_start(shop):
    chat = await Chat.open(shop, resource=lambda arguments: "plane")
    run = await chat.start(Model(books(1, wait=3), books(2, wait=3)))
    await chat.send(Model())
    await expect_superseded(run)
    assert len(chat.seats.starts) == 1


@pytest.mark.parametrize(("is_fenced", "taken"), [(True, [1, 2]), (False, [])])
@scene
async def test_a_fenced_tool_finishes_its_inner_calls_and_a_transaction_is_undone(shop, is_fenced, taken):
    chat = await Chat.open(shop)

    async def helper(request: str) -> str:
        async with chat.fence.transaction("both"):
            return await chat.book(1, wait=2) + await chat.book(2)

    if is_fenced:
        helper = fenced(undo=None, key=None)(helper)
        chat.fence = await shop.open(helper, chat.book)
    run = await chat.start(Model(HELP), tools=[helper])
    await chat.send(Model())
    await expect_superseded(run)
    assert chat.seats.taken == taken


@scene
async def test_a_step_of_another_conversation_within_a_tool_is_refused_too(shop):
    chat = await Chat.open(shop)

    async def helper(request: str) -> str:
        return await shop.ask(chat.fence, chat.book, 1, conversation="orders")

    run = await chat.start(Model(HELP, thinks_s=2), tools=[helper])
    await chat.send(Model())
    await expect_superseded(run)
    assert not chat.seats.starts


@pytest.mark.parametrize("options", [{}, {"after_turn": None}])
@scene
async def test_a_superseded_tool_cannot_roll_back_the_newer_run(shop, options):
    chat = await Chat.open(shop)

    async def helper(request: str) -> str:
        return str(await chat.fence.rollback("chat", **options))

    run = await chat.start(Model(HELP, thinks_s=2), tools=[helper])
    await chat.send(Model(books(1)))
    await expect_superseded(run)
    assert chat.seats.taken == [1]


@scene
async def test_a_superseded_tool_can_clean_up_its_own_call(shop):
    chat = await Chat.open(shop)

    async def helper(request: str) -> str:
        await chat.book(1, wait=2)
        (call,) = await chat.fence.calls_of("chat")
        return str(await chat.fence.undo(call.call_id))

    run = await chat.start(Model(HELP), tools=[helper])
    await chat.send(Model())
    await expect_superseded(run)
    assert (chat.seats.starts, chat.seats.taken) == ([1], [])


@pytest.mark.parametrize("is_resent", [False, True])
@pytest.mark.parametrize("branch", ["plain", "own callbacks", "copied config"])
@scene
async def test_the_branches_of_one_runnable_are_one_run(shop, is_resent, branch):
    require("langchain")
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.runnables import RunnableParallel

    chat = await Chat.open(shop, LangChain())
    config = {"configurable": {"thread_id": "chat", **exclusive()}}

    def make_branch(model):
        agent = chat.integration.make_agent(chat.fence, [chat.book], model)

        async def with_copy(state, config):
            return await agent.ainvoke(state, copy.deepcopy(config))

        with_callbacks = agent.with_config(callbacks=[BaseCallbackHandler()])
        return {"plain": agent, "own callbacks": with_callbacks, "copied config": with_copy}[branch]

    def invoke(*seats):
        models = {str(seat): Model(books(seat, wait=1), thinks_s=2) for seat in seats}
        agents = {name: make_branch(models[name]) for name in models}
        return asyncio.create_task(RunnableParallel(agents).ainvoke({"messages": ["Please"]}, config))

    first = invoke(1, 2)
    if is_resent:
        await asyncio.sleep(1)
        await invoke(3, 4)
    await (expect_superseded(first) if is_resent else first)
    assert chat.seats.taken == ([3, 4] if is_resent else [1, 2])


@scene
async def test_other_agents_and_refused_rollbacks_supersede_nothing(shop):
    chat = await Chat.open(shop)
    await chat.send(Model(books(1)))
    run = await chat.start(Model(books(2), thinks_s=30), exclusive("m2", "m1"))
    with pytest.raises(UsageError):
        await chat.roll_back("unknown")
    chat.other = await shop.open(chat.book, name="titles")
    await chat.roll_back()
    await chat.send(Model())
    await run
    assert chat.seats.taken == [1, 2]


@scene
async def test_a_second_equal_rollback_supersedes_a_run_that_began_during_the_first(shop):
    async def undo_slowly(undo):
        await asyncio.sleep(4)

    chat = await Chat.open(shop, undo=undo_slowly)
    await chat.send(Model(books(1)))
    first = asyncio.create_task(chat.roll_back())
    await asyncio.sleep(1)
    run = await chat.start(Model(books(2), thinks_s=30), exclusive("m2"))
    await asyncio.gather(first, chat.roll_back(), expect_superseded(run))
    assert chat.seats.starts == [1]


@scene
async def test_the_blocking_forms_raise_too(shop):
    starts = []

    @fenced(undo=None, key=None)
    def book() -> None:
        starts.append("book")

    fence = await shop.open(book)
    old, new = (ToolLoop(fence, "chat", [], [book], **exclusive()) for _ in range(2))

    def overlap():
        old.restore_blocking()
        new.restore_blocking()
        for step in (lambda: old.call_blocking("book", {}, response_id="r", tool_call_id="c"), old.restore_blocking):
            with pytest.raises(SupersededError):
                step()

    await asyncio.to_thread(overlap)
    assert not starts


@pytest.mark.parametrize("options", [{"exclusive": True}, {"turn": "m1", "exclusive": "yes"}])
@scene
async def test_a_wrong_option_is_not_ignored_in_silence(shop, options):
    with pytest.raises(UsageError, match="exclusive"):
        ToolLoop(await shop.open(), "chat", [], [], **options)
    with pytest.raises(UsageError, match="exclusive"):
        turns.create_run_from_options(options)


@scene
async def test_a_conversation_with_calls_and_no_turns_is_not_reported_as_empty(shop):
    chat = await Chat.open(shop)
    await shop.ask(chat.fence, chat.book, 1, conversation="chat")
    with pytest.raises(UsageError):
        await chat.roll_back()


def test_a_late_deny_hides_nothing_if_the_session_has_the_approved_try():
    require("openai_agents")
    from agents import SQLiteSession

    with closing(SQLiteSession("chat")) as session:
        overlapping_runs.play("late deny", OpenAIAgents(session))


# ---- LangGraph ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_resent", [False, True])
@scene
async def test_the_subgraphs_of_a_graph_are_one_run(shop, is_resent):
    require("langchain")
    from tests.support.frameworks.on_langchain import START, MessagesState, StateGraph

    chat = await Chat.open(shop, LangChain())
    graph = StateGraph(MessagesState)
    for seat in (1, 2):
        agent = chat.integration.make_agent(chat.fence, [chat.book], Model(books(seat), thinks_s=2))
        graph.add_node(f"agent {seat}", agent).add_edge(START, f"agent {seat}")
    config = {"configurable": {"thread_id": "chat", **exclusive()}}
    run = asyncio.create_task(graph.compile().ainvoke({"messages": ["Please"]}, config, stream_mode="custom"))
    await asyncio.sleep(1)
    if is_resent:
        await chat.send(Model())
    await (expect_superseded(run) if is_resent else run)
    assert chat.seats.taken == ([] if is_resent else [1, 2])


@pytest.mark.parametrize("old_s", [0.7, 2])
@scene
async def test_retrying_middleware_lets_the_error_pass(shop, old_s):
    require("langchain")
    from langchain.agents.middleware import ModelRetryMiddleware, ToolRetryMiddleware

    chat = await Chat.open(shop, LangChain())
    await overlapping_runs.resend(chat, old_s=old_s, middleware=[ModelRetryMiddleware(), ToolRetryMiddleware()])


@scene
async def test_a_late_deny_within_a_plain_tool_hides_nothing(shop):
    require("langchain")
    chat = await Chat.open(shop)
    model = Model(books(1))
    decide = await LangChainWithInterrupt().ask_for_approval(chat.fence, chat.book, model, exclusive())
    await decide(True)
    await decide(False)
    assert ["book" in request for request in model.requests] == [False, False, True]


@scene
async def test_a_handoff_does_not_vouch_for_the_older_answers_that_it_carries(shop):
    require("langchain")
    from tests.support.frameworks.on_langchain import Command, ToolMessage

    older = ToolMessage("Stopped", tool_call_id="older")

    async def helper(request: str):
        """Hand over."""
        return Command(update={"messages": [older, ToolMessage("handed over", tool_call_id=HELP.tool_call_id)]})

    await LangChain().run(await shop.open(), [helper], Model(HELP), exclusive())
    assert older.response_metadata == {}


@pytest.mark.parametrize(("tool_s", "commits"), [(0, 3), (100, 4)])
@scene
async def test_the_request_after_a_call_reads_a_recent_head_without_a_commit(shop, tool_s, commits):
    chat = await Chat.open(shop, timeout=200)
    await chat.send(Model(books(1, wait=tool_s)))
    call_ids = [found.decision.call_id for found in shop.cluster.decisions(ledgers=True)]
    assert sum(call_id.startswith("~ledger/conversation/") for call_id in call_ids) == commits
