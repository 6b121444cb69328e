"""After `fence.forget`, no model hears of a conversation's earlier calls, and they stay in effect."""

import asyncio
from importlib import import_module

import pytest

from epochfence.agents import NotDone, fenced_irreversible
from epochfence.agents.not_arrived import not_arrived_tool
from epochfence.agents.take_back import take_back_tool
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks.conversation import Seats, books
from tests.support.logs.shop import scene

FRAMEWORKS = ["langchain", "openai_agents", "pydantic_ai"]


def new_history(framework):
    return import_module(f"tests.support.frameworks.on_{framework}").Drives("trip")


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("is_undone_later", [False, True])
@scene
async def test_a_deleted_call_is_not_restored_but_a_later_one_is(shop, framework, is_undone_later):
    seats = Seats()
    tools = {"book": seats.booking()}
    fence = await shop.open(tools["book"])
    await new_history(framework).turn(fence, tools, Script(books(1)))
    await fence.forget("trip")
    history = new_history(framework)
    await history.turn(fence, tools, first := Script())
    if is_undone_later:
        await fence.undo((await fence.calls_of("trip"))[0].call_id)
    await history.turn(fence, tools, second := Script(books(2)))
    await new_history(framework).turn(fence, tools, after_a_crash := Script())
    for script in (first, second, after_a_crash):
        assert script.times_read("seat 1") == script.times_read("seat=1") == 0
    assert after_a_crash.times_read("seat 2 is yours") == 1
    assert (1 in seats.taken) != is_undone_later


@scene
async def test_an_edit_spares_the_deleted_calls_and_a_whole_rollback_does_not(shop):
    seats = Seats()
    tools = {"book": seats.booking()}
    fence = await shop.open(tools["book"])
    await new_history("langchain").turn(fence, tools, Script(books(1)))
    await fence.forget("trip")
    assert (await fence.rollback("trip", after_turn=None)).undone == []
    await new_history("langchain").turn(fence, tools, Script(books(2)))
    await fence.rollback("trip", after_turn=None)
    assert list(seats.taken) == [1]
    await fence.rollback("trip")
    assert not seats.taken


@scene
async def test_the_built_in_tools_list_no_deleted_call(shop):
    @fenced_irreversible(key=None)
    async def send(text: str) -> str:
        if text == "lost secret":
            raise ConnectionResetError
        return "sent"

    fence = await shop.open(send)
    lists = [lambda: take_back_tool(fence)(0), lambda: not_arrived_tool(fence, [send])("")]
    with fence.step("trip", step=1, tool_call_id="a"):
        await send("secret")
        with pytest.raises(NotDone):
            await send("lost secret")
        await asyncio.sleep(60)
        assert ["secret" in await listed() for listed in lists] == [True, True]
        await fence.forget("trip")
        assert ["secret" in await listed() for listed in lists] == [False, False]
    assert len(await fence.in_doubt("trip")) == 1
