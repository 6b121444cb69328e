"""`fence.missed` tells each outcome of a step that has not reached its conversation, and no other."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import Fence
from tests.support.frameworks.conversation import Seats
from tests.support.frameworks.ready_made_page import run_block
from tests.support.logs.shop import scene

DONE = "book(seat=1) was done."


@scene
async def test_a_returned_call_is_told_only_to_a_history_that_has_lost_it(shop):
    fence = await shop.open(book := Seats().booking())
    await shop.ask(fence, book, 1)
    missed = await fence.missed("trip")
    assert missed.text == (await fence.missed("trip", bookmark=missed.bookmark)).text == ""
    (call,) = (await fence.missed("trip")).calls
    assert (call.tool_call_id, call.answer, "earlier" in call.note) == ("a", "seat 1 is yours", True)


@pytest.mark.parametrize("fails", [False, True])
@scene
async def test_the_next_process_is_told_unless_the_fence_has_closed_well(shop, fails):
    book = Seats().booking()
    with suppress(RuntimeError):
        async with Fence.open([book], connection=shop.cluster.connect(), tenant=None) as fence:
            await fence.missed("trip")
            await shop.ask(fence, book, 1)
            if fails:
                raise RuntimeError
    fence = await shop.open(book)
    assert (DONE in (await fence.missed("trip")).text) == fails
    for answered_ids in ([], ["a"]):
        messages = [{"content": "hello"}]
        names = {"conversation": "trip", "bookmark": None, "answered_ids": answered_ids, "messages": messages}
        await run_block("## Any other message format", fence=fence, **names)
        assert (DONE in messages[0]["content"]) == (not answered_ids)


@pytest.mark.parametrize("options", [{}, {"is_known": lambda *_: True}])
@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize("is_cancelled", [False, True])
@scene
async def test_a_running_step_is_told_once_if_it_is_cut_off_later(shop, is_cancelled, in_doubt, options):
    fence = await shop.open(book := Seats().booking(in_doubt=in_doubt))
    step = asyncio.create_task(shop.ask(fence, book, 1, wait=3))
    await asyncio.sleep(1)
    missed = await fence.missed("trip", **options)
    assert (missed.text, step.done()) == ("", False)
    if is_cancelled:
        step.cancel()
    told = ""
    for _ in range(4):
        await asyncio.sleep(1)
        missed = await fence.missed("trip", bookmark=missed.bookmark, **options)
        told += missed.text
    assert told.count("book(") == told.count(" done") == is_cancelled


@pytest.mark.parametrize("options", [{}, {"is_known": lambda *_: False}])
@pytest.mark.parametrize("reads_the_success", [False, True])
@scene
async def test_a_conversation_that_has_waited_for_a_shared_call_is_told_its_undo(shop, reads_the_success, options):
    seats = Seats()
    fence = await shop.open(book := seats.booking(key=lambda args: args["seat"], in_doubt="finish", share_result=True))
    first = asyncio.create_task(shop.ask(fence, book, 1, wait=45, conversation="first"))
    await asyncio.sleep(1)
    assert (await shop.ask(fence, book, 1, wait=45)).is_under_way
    await asyncio.gather(first, asyncio.sleep(60))
    bookmark = None
    if reads_the_success:
        missed = await fence.missed("trip", **options)
        assert "is done now" in missed.text
        bookmark = missed.bookmark
    await fence.undo("key/book/1")
    missed = await fence.missed("trip", bookmark=bookmark, **options)
    assert (seats.taken, missed.text.count("taken back")) == ([], 1)
    assert not (await fence.missed("trip", bookmark=missed.bookmark, **options)).text
