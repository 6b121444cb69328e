"""An agent that times its fenced calls, in a process of its own. `bench.calls.agent_latency` starts and asks it.

It also runs on the source of an earlier release, so it imports nothing of the bench. Each line of its input names a
conversation and a number of calls. It answers with one line: the seconds of each call, and the CPU seconds of all.
"""

import asyncio
import json
import sys
import time
from collections import Counter
from typing import Any

from epochfence.agents import Fence, fenced
from epochfence.settings import load_settings


async def serve(connection: dict[str, Any], journal: str, with_resource: bool) -> None:
    """Answer until the input ends."""
    runs = 0

    async def undo(call: object) -> None:
        raise SystemExit("a call was undone")

    options = {"resource": lambda args: f"order/{args['number'] % 10}"} if with_resource else {}

    @fenced(undo=undo, timeout=60, **options)
    async def echo(number: int) -> int:
        nonlocal runs
        runs += 1
        return number

    steps: Counter[str] = Counter()
    async with Fence.open([echo], connection=load_settings(**connection), journal=journal) as fence:
        while line := await asyncio.to_thread(sys.stdin.readline):
            conversation, calls = json.loads(line)
            took, began_cpu_s = [], time.process_time()
            for _ in range(calls):
                steps[conversation] += 1
                number, before = steps.total(), time.perf_counter()
                with fence.step(conversation, step=steps[conversation], tool_call_id=f"call_{number}"):
                    answer = await echo(number)
                took.append(time.perf_counter() - before)
                if answer != number or runs != number:
                    raise SystemExit("the tool did not run exactly once for each call")
            print(json.dumps([took, time.process_time() - began_cpu_s]), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(**json.loads(sys.argv[1])))
