"""Callers that share a request of the read barrier."""

import asyncio
from types import SimpleNamespace

from epochfence.clients.read_barrier import ReadBarrier
from epochfence.testing import run


def test_callers_outlast_a_cancelled_request_and_go_on_in_one_turn_of_the_loop():
    requests = []

    async def ask_for_ends():
        requests.append("ends")
        await asyncio.sleep(1)
        return {0: 5}

    async def scene():
        barrier = ReadBarrier(ask_for_ends)
        barrier.advance(SimpleNamespace(read_to={0: 5}, caught_up=True))
        first, *others = [asyncio.create_task(barrier.wait()) for _ in range(50)]
        await asyncio.sleep(0.5)
        first.cancel()
        await others[1]
        assert (all(other.done() for other in others), len(requests)) == (True, 2)

    run(scene())
