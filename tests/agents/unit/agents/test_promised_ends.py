"""A conversation that has read that an outcome is unknown hears the end once, whatever becomes of a repeat."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from tests.support.logs.shop import scene

ENDS = {"success": ("is done now", ") was done."), "given up": ("no effect of it stands",), "undo": ("taken back",)}


@pytest.mark.parametrize(
    ("opener", "order"),
    [
        ("trip", "ask cancel"),
        ("trip", "ask read cancel"),
        ("trip", "lose read cancel"),
        ("trip", "cancel ask"),
        ("other", "ask read cancel read"),
        ("other", "cancel ask"),
    ],
)
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("caller", ["step", "model"])
@scene
async def test_the_end_of_a_keyed_call_is_told_despite_a_cancelled_repeat(shop, caller, end, opener, order):
    async def nothing(call):
        pass

    checked = {"undo": None, "lookup": nothing, "settle": 40}

    @fenced(
        timeout=5,
        key="seat",
        share_result=True,
        **checked if end == "given up" else {"undo": nothing, "in_doubt": "finish"},
    )
    async def book(seat: int) -> str:
        await asyncio.sleep(4 if end == "given up" else 45)
        if end == "given up":
            raise TimeoutError
        return "booked"

    fence = await shop.open(book, wait_timeout_ms=2000)
    bookmark = None

    async def ask(name):
        if caller == "model":
            return await ToolLoop(fence, "trip", [], [book], turn="m1").call(
                "book", {"seat": 1}, response_id=name, tool_call_id=name
            )
        with fence.step("trip", step=name, tool_call_id=name):
            return str((await asyncio.gather(book(1), return_exceptions=True))[0])

    async def read():
        nonlocal bookmark
        missed = await fence.missed("trip", bookmark=bookmark, is_known=lambda name, tool: name == "ask")
        bookmark = missed.bookmark
        return missed.text

    other = asyncio.create_task(shop.ask(fence, book, 1, conversation="other") if opener == "other" else read())
    await asyncio.sleep(1)
    told = ""
    for action in order.split():
        with suppress(TimeoutError):
            text = await asyncio.wait_for(read() if action == "read" else ask(action), 1 if action == "cancel" else 99)
            told += "" if action == "lose" else text
    assert "not known" in told
    await asyncio.gather(other, asyncio.sleep(300))
    if end == "undo":
        await fence.undo("key/book/1")
    told += await read() + await read()
    assert sum(map(told.count, ENDS[end])) == 1, told
