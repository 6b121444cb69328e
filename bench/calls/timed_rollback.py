"""The agent of rollback.py. It imports nothing of the bench, so it also runs with an earlier release.

Its argument is the number of calls. It prints one line of JSON.
"""

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

from epochfence import Fence, fenced
from epochfence.agents import Undo


async def no_undo(undo: Undo) -> None:
    """An undo."""


@fenced(undo=no_undo)
async def nothing(number: int) -> None:
    """A tool."""


async def measure(folder: str, calls: int) -> dict[str, float]:
    """Make so many calls in one conversation, and roll it back. The memory is the peak of this process."""
    async with Fence.open([nothing], connection=f"file:{folder}/log", journal=f"{folder}/journal") as fence:
        for number in range(calls):
            with fence.step("bench", step=number, tool_call_id="call_0"):
                await nothing(number)
        before = time.perf_counter()
        cpu_before = time.process_time()
        report = await fence.rollback("bench")
        took_s = time.perf_counter() - before
        cpu_s = time.process_time() - cpu_before
    assert len(report.undone) == calls
    status = Path("/proc/self/status").read_text()  # ru_maxrss would include the peak of the parent
    peak_mib = int(status.partition("VmHWM:")[2].split()[0]) / 1024
    return {"calls": calls, "seconds": round(took_s, 2), "cpu_seconds": round(cpu_s, 2), "peak_mib": round(peak_mib)}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as name:
        print(json.dumps(asyncio.run(measure(name, int(sys.argv[1])))))
