"""Cleanup code runs in a task that is being cancelled. The clients' timeouts must work there too."""

import asyncio

import pytest

from epochfence.clients import Planner, Unknown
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
