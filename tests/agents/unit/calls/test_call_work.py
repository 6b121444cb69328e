"""The work for a call that answers in time. It is counted and not timed, so other programs do not change it."""

import asyncio
from unittest import mock

import pytest

from epochfence.agents import Fence, fenced
from epochfence.testing import MemoryCluster, run

CALLS = 50


@pytest.mark.parametrize("seats", [range(CALLS), [7] * CALLS], ids=["different calls", "equal calls"])
@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
def test_a_call_needs_three_events_and_three_tasks(in_doubt, seats):
    cluster, reserved = MemoryCluster(), []

    @fenced(undo=lambda call: None, in_doubt=in_doubt, idempotent=True)
    async def reserve(seat: int) -> int:
        reserved.append(seat)
        return len(reserved)

    async def ask(fence, step, seat):
        with fence.step("trip", step=step, tool_call_id="call_0"):
            return await reserve(seat)

    async def scene():
        loop = asyncio.get_running_loop()
        async with cluster.connect() as connection, Fence.open([reserve], connection=connection, tenant=None) as fence:
            await ask(fence, "first", -1)
            with (
                mock.patch.object(cluster, "append", wraps=cluster.append) as events,
                mock.patch.object(loop, "create_task", wraps=loop.create_task) as tasks,
            ):
                answers = [await ask(fence, step, seat) for step, seat in enumerate(seats)]
        return answers, [round(counter.call_count / CALLS) for counter in (events, tasks)]

    assert run(scene()) == (list(range(2, CALLS + 2)), [3, 3])
    assert reserved == [-1, *seats]
