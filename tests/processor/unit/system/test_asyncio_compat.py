"""Cleanup code runs in a task that is being cancelled. The clients' timeouts must work there too."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from epochfence.clients import Planner, Unknown
from epochfence.system.tasks import timeout
from epochfence.testing import MemoryCluster, run


def outcomes_of_cleanup(*cancelled_after_s):
    """An agent is cancelled, and its cleanup makes a call to a cluster that does not answer."""
    cluster, outcomes = MemoryCluster(), []

    async def agent(planner):
        try:
            await asyncio.Event().wait()
        finally:
            outcomes.append(await planner.call("release", timeout_ms=1_000))

    async def scene():
        async with cluster.connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
            cluster.stop_processor()
            task = asyncio.create_task(agent(planner))
            for seconds in cancelled_after_s:
                await asyncio.sleep(seconds)
                task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    run(scene())
    return [type(outcome) for outcome in outcomes]


def test_a_call_in_the_cleanup_of_a_cancelled_task_gets_its_outcome():
    assert outcomes_of_cleanup(1) == [Unknown]


def test_a_second_cancellation_ends_that_call():
    assert outcomes_of_cleanup(1, 1) == []


async def end_of_block(limit, takes_s, cancel_after_s=None, earlier_cancellations=0):
    """(the error or None, the seconds until the end, the task's count of cancellations)."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()

    async def block():
        task = asyncio.current_task()
        for _ in range(earlier_cancellations):
            task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        if cancel_after_s is not None:
            loop.call_at(began_s + cancel_after_s, task.cancel)
        error = None
        try:
            async with limit():
                await asyncio.sleep(takes_s)
        except (TimeoutError, asyncio.CancelledError) as raised:
            error = type(raised)
        return error, pytest.approx(loop.time() - began_s, abs=1e-6), task.cancelling()

    return await asyncio.create_task(block())


@pytest.mark.parametrize("limit_s", [None, -1, 0, 0.1, 60])
@pytest.mark.parametrize("takes_s", [0, 0.01, 0.3, 100])
@pytest.mark.parametrize("cancel_after_s", [None, 0.2, 60])
def test_a_block_ends_as_under_the_timeout_of_asyncio(limit_s, takes_s, cancel_after_s):
    ours = run(end_of_block(partial(timeout, limit_s), takes_s, cancel_after_s))
    error, took_s, cancellations = run(end_of_block(partial(asyncio.timeout, limit_s), takes_s, cancel_after_s))
    assert ours == (error, took_s.expected, cancellations)


def test_a_limit_expires_in_a_task_that_was_cancelled_before():
    assert run(end_of_block(partial(timeout, 5), 10, earlier_cancellations=1)) == (TimeoutError, 5, 1)
