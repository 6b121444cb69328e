"""A thread waits for a coroutine in the event loop of another thread."""

import asyncio
import inspect

import pytest

from epochfence.system.event_loops import event_loop, find_running_loop, wait_for_coroutine


class ClosedError(Exception):
    pass


async def own_loop():
    return find_running_loop()


def test_the_work_runs_in_the_other_loop():
    with event_loop() as loop:
        assert wait_for_coroutine(own_loop(), loop, closed_error=ClosedError) is loop
    assert find_running_loop() is None


def test_an_error_of_the_work_is_not_taken_for_a_closed_loop():
    async def fail():
        raise RuntimeError("of the work")

    with event_loop() as loop, pytest.raises(RuntimeError, match="of the work"):
        wait_for_coroutine(fail(), loop, closed_error=ClosedError)


def test_a_closed_loop_raises_the_given_error_and_closes_the_work():
    loop = asyncio.new_event_loop()
    loop.close()
    work = own_loop()
    with pytest.raises(ClosedError):
        wait_for_coroutine(work, loop, closed_error=ClosedError)
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED


def test_work_that_its_loop_cancels_raises_the_given_error():
    async def be_cancelled():
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    with event_loop() as loop, pytest.raises(ClosedError):
        wait_for_coroutine(be_cancelled(), loop, closed_error=ClosedError)
