"""The CPU time of `--help`, of a first answer and of concurrent calls on a file, beside the last release.

python -m bench start
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import epochfence
from bench.harness import machine
from bench.harness.earlier_release import RELEASE, compiled_package
from bench.harness.processes import ROOT, cpu_s_of_children
from bench.harness.report import count, table
from bench.processor.release import row

_CALLS_OF_A_LANE = 10


def _run(package: Path, *arguments: str) -> bytes:
    environment = {**os.environ, "PYTHONPATH": str(package), "PYTHONDONTWRITEBYTECODE": ""}
    return subprocess.check_output([sys.executable, "-m", *arguments], cwd=ROOT, env=environment)


def measure(package: Path, calls_of_a_lane: int) -> dict[str, float]:
    """CPU seconds, by the names of the rows."""
    before_s = cpu_s_of_children()
    _run(package, "epochfence", "--help")
    help_s = cpu_s_of_children() - before_s
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-", ignore_cleanup_errors=True) as folder:
        of_agent = json.loads(_run(package, "bench.calls.starting_agent", folder, str(calls_of_a_lane)))
    return {"`epochfence --help`": help_s, **of_agent}


def section(rounds: int, few: bool) -> str:
    """For the page. The first run of each package writes its bytecode, and is not counted."""
    packages = {RELEASE: compiled_package(), "this version": Path(epochfence.__file__).parents[1]}
    for package in packages.values():
        measure(package, 1)
    busy = []
    measured: dict[str, list[dict[str, float]]] = {name: [] for name in packages}
    for _ in range(rounds):
        busy.append(machine.busy_share())
        for name, package in packages.items():
            measured[name].append(measure(package, 1 if few else _CALLS_OF_A_LANE))
    rows = [
        row(what, {name: [1000 * cpu_s[what] for cpu_s in own] for name, own in measured.items()})
        for what in measured[RELEASE][0]
    ]
    return f"{table(['CPU, ms', *packages, 'ratio'], rows)}\n{count(rounds, 'round')}. {machine.conditions(busy)}"
