"""The time and the memory of a rollback whose undos do nothing, on a log in a file.

It prints one line of JSON for each size, and exits with 1 if 1,000 calls take longer than 15 s.

    python -m bench.calls.rollback [1000 10000]
"""

import argparse
import asyncio
import json
import resource
import tempfile
import time

from bench.harness.report import positive
from epochfence import Fence, fenced
from epochfence.agents import Undo

SIZES = (1_000, 10_000)
LIMIT_S_A_CALL = 0.015


async def no_undo(undo: Undo) -> None:
    """An undo."""


@fenced(undo=no_undo)
async def nothing(number: int) -> None:
    """A tool."""


async def measure(folder: str, calls: int) -> dict[str, float]:
    """Make so many calls in one conversation, and roll it back. The memory is the peak of this process so far."""
    async with Fence.open([nothing], connection=f"file:{folder}/log", journal=f"{folder}/journal") as fence:
        for number in range(calls):
            with fence.step("bench", step=number, tool_call_id="call_0"):
                await nothing(number)
        before = time.perf_counter()
        report = await fence.rollback("bench")
        took_s = time.perf_counter() - before
    assert len(report.undone) == calls
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"calls": calls, "seconds": round(took_s, 1), "peak_mib": round(peak_mib)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", type=positive, default=SIZES)
    is_quick = True
    for calls in parser.parse_args().calls:
        with tempfile.TemporaryDirectory() as folder:
            measured = asyncio.run(measure(folder, calls))
        print(json.dumps(measured), flush=True)
        is_quick &= measured["seconds"] <= calls * LIMIT_S_A_CALL
    raise SystemExit(0 if is_quick else 1)


if __name__ == "__main__":
    main()
