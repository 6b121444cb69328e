"""The agent of start.py, which also runs with an earlier release. It needs Linux.

Its argument is a folder. It prints the CPU seconds of itself and its processor, until the answer of its first call.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from bench.harness.processes import cpu_s_of
from epochfence.agents import Fence, fenced
from epochfence.log.file.processor_launcher import fetch_processor_pid


@fenced(undo=lambda undo: None, timeout=120)
async def echo(text: str) -> str:
    return text


async def measure(folder: Path) -> float:
    log = folder / "log"
    async with Fence.open([echo], connection=f"file:{log}", journal=str(folder / "journal")) as fence:
        with fence.step("first", step=0, tool_call_id="call_0"):
            if await echo("first") != "first":
                raise SystemExit("a call has a wrong answer")
        processor = fetch_processor_pid(log)
        assert processor is not None
        return time.process_time() + cpu_s_of([processor])


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(Path(sys.argv[1])))))
