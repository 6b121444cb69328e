"""The agent of start.py, which also runs with an earlier release. It needs Linux.

Its arguments are a folder and the calls of each concurrent lane. It prints the CPU seconds of itself and its processor.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from bench.harness.processes import cpu_s_of
from epochfence.agents import Fence, fenced

try:
    from epochfence.log.file.processor_launcher import fetch_processor_pid
except ModuleNotFoundError:  # 0.6.0 and earlier
    from epochfence.log.file.starting import processor_at as fetch_processor_pid

_LANES = 100


@fenced(undo=lambda undo: None, timeout=120)
async def echo(text: str) -> str:
    return text


async def run_lane(fence: Fence, conversation: str, calls: int) -> None:
    for step in range(calls):
        text = f"{conversation}/{step}"
        with fence.step(conversation, step=step, tool_call_id="call_0"):
            if await echo(text) != text:
                raise SystemExit("a call has a wrong answer")


def cpu_s_so_far(log: Path) -> float:
    processor = fetch_processor_pid(log)
    assert processor is not None
    return time.process_time() + cpu_s_of([processor])


async def measure(folder: Path, calls: int) -> dict[str, float]:
    log = folder / "log"
    async with Fence.open([echo], connection=f"file:{log}", journal=str(folder / "journal")) as fence:
        await run_lane(fence, "first", 1)
        first_s = cpu_s_so_far(log)
        await asyncio.gather(*(run_lane(fence, str(lane), calls) for lane in range(_LANES)))
        call_s = (cpu_s_so_far(log) - first_s) / (_LANES * calls)
    return {"until a first answer": first_s, f"a call, {_LANES} at once": call_s}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(Path(sys.argv[1]), int(sys.argv[2])))))
