"""`recall_call` says of a call what the note about it says."""

import asyncio
from contextlib import suppress

from epochfence.agents.history.call_descriptions import _short_id
from epochfence.agents.recall import recall_tool
from tests.support.logs.shop import scene


@scene
async def test_a_call_whose_transaction_is_being_undone_is_not_recalled_as_done(shop):
    fence, kill = await shop.mortal(add := shop.tool())
    with suppress(Exception), fence.step("trip", step=1, tool_call_id="a"):
        async with fence.transaction("bundle", timeout=20):
            await add("a")
            await add("b")
            kill()
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def slow_undo(undo):
        has_begun.set()
        await may_end.wait()
        shop.rows[undo.args["row"]] = undo.before

    async def recall_the_first():
        first = next(seen for seen in await fence._bridge.runtime.calls_of("trip") if seen.call.call_id == shop.ids[0])
        with fence.step("trip", step=2, tool_call_id="b"):
            return await recall_tool(fence)(_short_id(first))

    fence, _ = await shop.replica(undo=slow_undo)
    await has_begun.wait()
    assert "is being undone" in await recall_the_first()
    may_end.set()
    await asyncio.sleep(600)
    assert ("has been undone" in await recall_the_first(), shop.changed) == (True, {})


@scene
async def test_a_call_that_was_given_up_is_recalled_as_absent_only_after_its_undo(shop):
    may_end = asyncio.Event()

    async def slow_undo(undo):
        await may_end.wait()
        shop.rows[undo.args["row"]] = undo.before

    async def recall():
        (seen,) = await fence._bridge.runtime.calls_of("trip")
        with fence.step("trip", step=2, tool_call_id="b"):
            return await recall_tool(fence)(_short_id(seen))

    fence, add = await shop.replica(undo=slow_undo)
    await shop.ask(fence, add, "a", lands=1, step="lost")
    assert (await recall()).endswith("was called, and has no answer.")
    may_end.set()
    await asyncio.sleep(600)
    assert (await recall()).endswith("was called, and has no answer. No effect of it stands.")
    assert shop.changed == {}
