"""Long work shares the event loop. The clock here moves only by the work itself."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from epochfence.system import time_slices


@pytest.mark.parametrize("other_step_s", [0, 0.02])
def test_the_work_neither_blocks_another_task_nor_starves_beside_it(other_step_s, monkeypatch):
    clock = SimpleNamespace(now_s=0.0, perf_counter=lambda: clock.now_s)
    monkeypatch.setattr(time_slices, "time", clock)
    other_ran_at_s = []

    def double(number):
        clock.now_s += 0.00001
        return 2 * number

    async def scene():
        work = asyncio.create_task(time_slices.map_items(double, list(range(100_000))))
        while not work.done():
            other_ran_at_s.append(clock.now_s)
            clock.now_s += other_step_s
            await asyncio.sleep(0)
        return work.result()

    assert asyncio.run(scene()) == list(range(0, 200_000, 2))
    waits_s = [later - earlier for earlier, later in pairwise([*other_ran_at_s, clock.now_s])]
    assert max(waits_s) < 2 * other_step_s + 0.001
    assert clock.now_s < 2.1
