"""The probe, `unfenced` and injected faults run the work that a tool returns within its attempt, as the fence does."""

import asyncio
from functools import wraps

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.testing import MemoryFence, probe_blocking, run, unfenced


def decorated(function):
    return wraps(function)(lambda seat: function(seat))


def forgets_await(function):
    async def book(seat: int):
        return function(seat)

    return book


@pytest.fixture
def seats():
    return {}


@pytest.fixture(params=[decorated, forgets_await])
def function(request, seats):
    async def book(seat: int) -> str:
        await asyncio.sleep(0)
        seats[this_call().uuid] = seat
        return this_call().uuid

    return request.param(book)


def test_the_probe_awaits_a_tool_and_an_inner_call(function, seats):
    book = fenced(undo=lambda undo: seats.pop(undo.result or undo.uuid, None), settle=0)(function)

    @fenced(undo=lambda undo: None, settle=0)
    async def outer(seat: int) -> str:
        return await book(seat)

    @fenced(undo=lambda undo: None, settle=0)
    def plain_outer(seat: int) -> str:
        return asyncio.run(book(seat))

    for tool in (book, outer, plain_outer):
        report = probe_blocking(tool, {"seat": 12}, observe=seats.copy)
        assert report.ok, report


def test_an_unfenced_tool_has_its_call(function, seats):
    with unfenced():
        answer = asyncio.run(fenced(undo=None, key=None)(function)(12))
    assert seats == {answer: 12}


def test_an_answer_is_lost_after_the_work(function, seats):
    book = fenced(undo=None, key=None)(function)

    async def main():
        async with MemoryFence.open([book], tenant=None) as fence:
            fence.lose_next_answer(book)
            with fence.step("chat", step=1, tool_call_id="a"), pytest.raises(NotDone):
                await book(12)

    run(main())
    assert list(seats.values()) == [12]
