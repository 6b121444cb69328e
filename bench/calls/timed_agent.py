"""An agent that times its fenced calls, in a process of its own. `bench.calls.release_comparison` starts and asks it.

It also runs on the source of an earlier release, so it imports nothing of the bench. Each line of its input names a
conversation, a number of calls, and whether to count their work. It answers with one line: the seconds of each call,
the CPU seconds of all, and the counts.
"""

import asyncio
import json
import sys
import time
from collections import Counter
from types import FrameType
from typing import Any

from epochfence.agents import Fence, fenced
from epochfence.settings import load_settings

_OF_THE_LOOP = {asyncio.BaseEventLoop.create_task.__code__: "tasks", asyncio.BaseEventLoop.call_at.__code__: "timers"}
_OPTIONS: dict[str, dict[str, Any]] = {
    "undo": {},
    "finish": {"in_doubt": "finish", "idempotent": True, "name": "echo_finished"},  # one name would mean an upgrade
    "resource": {"resource": lambda args: f"order/{args['number'] % 10}"},
}


async def serve(connection: dict[str, Any], journal: str, kind: str) -> None:
    """Answer until the input ends. `kind` chooses the options of the tool."""
    runs = 0
    counts: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        """Python also reports it as a call when a coroutine or a generator goes on."""
        if event in ("call", "c_call"):
            counts["function calls"] += 1
        if event == "call" and frame.f_code in _OF_THE_LOOP:
            counts[_OF_THE_LOOP[frame.f_code]] += 1

    async def undo(call: object) -> None:
        raise SystemExit("a call was undone")

    @fenced(undo=undo, timeout=60, **_OPTIONS[kind])
    async def echo(number: int) -> int:
        nonlocal runs
        runs += 1
        return number

    steps: Counter[str] = Counter()
    async with Fence.open([echo], connection=load_settings(**connection), journal=journal, name=None) as fence:
        while line := await asyncio.to_thread(sys.stdin.readline):
            conversation, calls, is_counting = json.loads(line)
            took_s = []
            counts.clear()
            sys.setprofile(count if is_counting else None)
            began_cpu_s = time.process_time()
            for _ in range(calls):
                steps[conversation] += 1
                number = runs + 1
                began_s = time.perf_counter()
                with fence.step(conversation, step=steps[conversation], tool_call_id=f"call_{number}"):
                    answer = await echo(number)
                took_s.append(time.perf_counter() - began_s)
                if answer != number or runs != number:
                    raise SystemExit("the tool did not run exactly once for each call")
            sys.setprofile(None)
            print(json.dumps([took_s, time.process_time() - began_cpu_s, counts]), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(**json.loads(sys.argv[1])))
