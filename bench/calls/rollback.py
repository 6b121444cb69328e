"""The time and the memory of a rollback whose undos do nothing, on a log in a file.

It prints one line of JSON for each size, and exits with 1 if 1,000 calls take longer than 15 s. With --against, this
tree and a commit take turns, each time in a new process. It then exits with 1 if this tree is slower by over a tenth.

    python -m bench.calls.rollback [1000 10000]
    python -m bench.calls.rollback 1000 --against b1735d7
"""

import argparse
import asyncio
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.earlier_release import unpack
from bench.harness.processes import ROOT
from bench.harness.report import positive
from epochfence import Fence, fenced
from epochfence.agents import Undo

SIZES = (1_000, 10_000)
LIMIT_S_A_CALL = 0.015
LIMIT_BESIDE_A_COMMIT = 1.1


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
        cpu_before = time.process_time()
        report = await fence.rollback("bench")
        took_s = time.perf_counter() - before
        cpu_s = time.process_time() - cpu_before
    assert len(report.undone) == calls
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"calls": calls, "seconds": round(took_s, 1), "cpu_seconds": round(cpu_s, 1), "peak_mib": round(peak_mib)}


def measure_in(tree: Path, calls: int) -> dict[str, float]:
    """Measure with the source of a tree, in a process of its own."""
    variables = {**os.environ, "PYTHONPATH": str(tree / "processor")}
    command = [sys.executable, "-m", "bench.calls.rollback", str(calls)]
    ended = subprocess.run(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, check=False)
    if not ended.stdout:
        raise SystemExit(f"the rollback with the source in {tree} has failed")
    return dict(json.loads(ended.stdout))


def compare(commit: str, calls: int, rounds: int) -> float:
    """Print each round. Returns the median time of this tree, divided by that of the commit."""
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
        unpack(commit, Path(folder))
        trees = [("this tree", ROOT), (commit, Path(folder))]
        seconds: dict[str, list[float]] = {name: [] for name, _ in trees}
        for _ in range(rounds):
            trees.reverse()
            for name, tree in trees:
                measured = measure_in(tree, calls)
                seconds[name].append(measured["seconds"])
                print(json.dumps({"source": name, **measured}), flush=True)
    ratio = statistics.median(seconds["this tree"]) / max(statistics.median(seconds[commit]), 0.1)
    print(json.dumps({"calls": calls, "ratio": round(ratio, 2)}))
    return ratio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", type=positive, default=SIZES)
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--rounds", type=positive, default=3, help="of --against")
    given = parser.parse_args()
    if given.against:
        ratios = [compare(given.against, calls, given.rounds) for calls in given.calls]
        raise SystemExit(0 if max(ratios) <= LIMIT_BESIDE_A_COMMIT else 1)
    is_quick = True
    for calls in given.calls:
        with tempfile.TemporaryDirectory() as folder:
            measured = asyncio.run(measure(folder, calls))
        print(json.dumps(measured), flush=True)
        is_quick &= measured["seconds"] <= calls * LIMIT_S_A_CALL
    raise SystemExit(0 if is_quick else 1)


if __name__ == "__main__":
    main()
