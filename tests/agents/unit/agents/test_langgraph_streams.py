"""After a Stop, LangGraph stores a repaired history, and streams only what is new."""

import asyncio

import pytest

from epochfence.agents.adapter import without_notes
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks import require
from tests.support.frameworks.conversation import Seats, books, on_thread
from tests.support.logs.shop import scene


@pytest.mark.parametrize("modes", [["updates"], ["updates", "messages"]])
@pytest.mark.parametrize("graph", ["Drives", "DrivesOwnGraph", "DrivesOwnNodes"])
@scene
async def test_updates_have_no_old_message_and_no_text_of_the_fence(shop, graph, modes):
    require("langchain")
    from tests.support.frameworks import on_langchain

    fence = await shop.open(book := Seats().booking())
    driver = getattr(on_langchain, graph)("trip")
    await driver.turn(fence, {"book": book}, Script(books(1)))
    await fence.rollback("trip")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(driver.turn(fence, {"book": book}, Script(books(2, wait=2))), 1)

    shown = []
    async for mode, event in driver.agent.astream(
        {"messages": ["Well?"]}, on_thread("trip", **driver.begin_turn()), stream_mode=modes
    ):
        if mode == "updates":
            shown += [(one.type, one.text) for update in event.values() for one in update["messages"]]
    assert shown == [("ai", ""), ("tool", "seat 2 is yours"), ("ai", "done")]

    stored = (await driver.save()).values["messages"][4:]
    assert "taken back" in stored[0].text
    assert [without_notes(one.text) for one in stored] == ["please", "", "seat 2 is yours", "", "Well?", "done"]
