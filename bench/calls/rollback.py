"""The time and the memory of a rollback whose undos do nothing, on a log in a file.

It prints one line of JSON for each size, and exits with 1 if 1,000 calls take longer than 15 s. With --against, this
tree and a commit take turns, each time in a new process. It then exits with 1 if this tree is slower by over a tenth.

    python -m bench rollback    # the section of the page
    python -m bench.calls.rollback [1000 10000]
    python -m bench.calls.rollback 1000 --against 5ed45c3
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import epochfence
from bench.harness import machine
from bench.harness.earlier_release import RELEASE, compiled_package, unpack
from bench.harness.processes import ROOT
from bench.harness.report import Cell, count, figure, positive, table

SIZES = (1_000, 10_000)
LIMIT_S_A_CALL = 0.015
LIMIT_BESIDE_A_COMMIT = 1.1
_SECTION_CALLS = 250
_THIS = Path(epochfence.__file__).parents[1]


def measure_in(package: Path, calls: int) -> dict[str, float]:
    """Measure with the package in this folder, in a process of its own."""
    variables = {**os.environ, "PYTHONPATH": str(package)}
    command = [sys.executable, "-m", "bench.calls.timed_rollback", str(calls)]
    ended = subprocess.run(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, check=False)
    if not ended.stdout:
        raise SystemExit(f"the rollback with the package in {package} has failed")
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
                measured = measure_in(tree / "processor", calls)
                seconds[name].append(measured["seconds"])
                print(json.dumps({"source": name, **measured}), flush=True)
    ratio = statistics.median(seconds["this tree"]) / max(statistics.median(seconds[commit]), 0.1)
    print(json.dumps({"calls": calls, "ratio": round(ratio, 2)}))
    return ratio


def section(rounds: int, few: bool) -> str | None:
    """For the page: the package that this program has imported, beside the last release. None on a busy machine."""
    calls = 20 if few else _SECTION_CALLS
    packages = [(RELEASE, compiled_package()), ("this version", _THIS)]
    measured: dict[str, list[dict[str, float]]] = {name: [] for name, _ in packages}
    busy = []
    for _ in range(rounds):
        busy.append(machine.busy_share())
        for name, package in packages:
            measured[name].append(measure_in(package, calls))
        packages.reverse()
    if not machine.was_quiet(busy):
        return None
    rows: list[list[Cell]] = []
    for name, own in measured.items():
        ratio = figure(now["seconds"] / then["seconds"] for now, then in zip(own, measured[RELEASE], strict=True))
        seconds, cpu_s, peak_mib = (figure(one[key] for one in own) for key in ("seconds", "cpu_seconds", "peak_mib"))
        rows.append([name, seconds, ratio, cpu_s, peak_mib])
    head = ["rollback", "time, s", "ratio", "agent's CPU, s", "agent's memory, MiB"]
    return f"{table(head, rows)}\n{count(rounds, 'round')} of {calls:,} calls. {machine.conditions(busy)}"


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
        measured = measure_in(_THIS, calls)
        print(json.dumps(measured), flush=True)
        is_quick &= measured["seconds"] <= calls * LIMIT_S_A_CALL
    raise SystemExit(0 if is_quick else 1)


if __name__ == "__main__":
    main()
