"""Injected faults and direct calls, as a user's tests have them."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence, UndoKeepsFailingError, run, unfenced
from tests.support.tool_defaults import fenced_with_defaults

FAULTS = {"delay_next": 1, "lose_next_request": 0, "lose_next_answer": 1}
"""Each fault, with the requests that reach the backend."""


class Seats:
    def __init__(self, **options):
        self.held = {}
        self.requests = 0
        options = {"undo": lambda undo: self.held.pop(undo.uuid, None), "settle": 600, **options}
        self.book = fenced_with_defaults(**options)(self.book)
        self.book_plain = fenced_with_defaults(**options)(self.write)

    def write(self, seat: int) -> str:
        self.requests += 1
        self.held[this_call().uuid] = seat
        return "booked"

    async def book(self, seat: int) -> str:
        return self.write(seat)


def step(fence, number=1):
    return fence.step("trip", step=number, tool_call_id="a")


@pytest.mark.parametrize("fault", FAULTS)
def test_only_the_next_call_meets_the_fault_and_is_undone(fault):
    seats = Seats()

    async def scene():
        async with MemoryFence.open([seats.book], tenant=None) as fence:
            getattr(fence, fault)(seats.book)
            with step(fence), pytest.raises(NotDone):
                await seats.book(1)
            with step(fence, 2):
                await seats.book(2)
        return fence

    fence = run(scene())
    assert (list(seats.held.values()), seats.requests, fence.alerts) == ([2], FAULTS[fault] + 1, [])
    assert not [record for record in fence.cluster.records() if record.tool == "book" and not record.closed]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_finishing_call_survives_the_fault(fault):
    seats = Seats(in_doubt="finish", idempotent=True)

    async def scene():
        async with MemoryFence.open([seats.book], tenant=None) as fence:
            getattr(fence, fault)("book")
            with step(fence):
                return await seats.book(1)

    assert run(scene()) == "booked"
    assert list(seats.held.values()) == [1]


def test_a_plain_tool_is_late_on_the_real_clock_and_gets_its_options_back():
    seats = Seats(undo=None, key=lambda args: args["seat"])
    with unfenced(), MemoryFence.start([seats.book_plain], timeout=0.5, settle=0, tenant=None) as fence:
        fence.delay_next(seats.book_plain)
        with pytest.raises(NotDone):
            seats.book_plain(1)
    assert list(seats.held.values()) == [1]
    assert {story.tool for story in fence.alerts} == {"write"}
    assert seats.book_plain.__fenced__.timeout_ms == 30_000


@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_broken_undo_fails_the_test_with_its_exception(rolls_back):
    seats = Seats(undo=lambda undo: undo.args["saet"])

    async def scene():
        async with MemoryFence.open([seats.book], tenant=None) as fence:
            if not rolls_back:
                fence.lose_next_answer(seats.book)
            with step(fence):
                await asyncio.gather(seats.book(1), return_exceptions=True)
            if rolls_back:
                await fence.rollback("trip")

    with pytest.raises(UndoKeepsFailingError, match=r"KeyError\('saet'\)"):
        run(scene())


def test_a_fault_that_meets_no_call_fails_the_test():
    fence = MemoryFence.start([Seats().book], tenant=None)
    with pytest.raises(UsageError, match=r"not a tool of this fence.*book"):
        fence.delay_next("boko")
    fence.delay_next("book")
    with pytest.raises(AssertionError, match=r"delay_next\(book\)"):
        fence.close()


def test_unfenced_tools_are_ordinary_functions_in_all_threads():
    seats = Seats(key=lambda args: args["seat"])

    @fenced(undo=None, key=None)
    def fail():
        seats.book_plain(1)
        this_call().heartbeat()
        raise LookupError(threading.current_thread().name)

    with unfenced(), ThreadPoolExecutor() as pool:
        assert asyncio.run(seats.book(1)) == pool.submit(seats.book_plain, 1).result() == "booked"
        with pytest.raises(LookupError, match=threading.current_thread().name):
            fail()
    assert list(seats.held.values()) == [1, 1, 1]
    with pytest.raises(UsageError, match="unfenced"):
        fail()
