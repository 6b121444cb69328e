"""The CPU time of `--help` and of a first answer on a file, beside the last release.

python -m bench start
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.harness import beside_release
from bench.harness.processes import ROOT, cpu_s_of_children


def _run(package: Path, *arguments: str) -> bytes:
    command = [sys.executable, "-m", *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=beside_release.environment(package))


def measure(package: Path) -> dict[str, float]:
    """CPU milliseconds, by the names of the rows."""
    before_s = cpu_s_of_children()
    _run(package, "epochfence", "--help")
    help_s = cpu_s_of_children() - before_s
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-", ignore_cleanup_errors=True) as folder:
        answer_s = json.loads(_run(package, "bench.calls.starting_agent", folder))
    return {"`epochfence --help`": 1000 * help_s, "until a first answer": 1000 * answer_s}


def section(rounds: int, few: bool) -> str:
    """For the page. The first run of each package writes its bytecode, and is not counted."""
    for package in beside_release.packages().values():
        measure(package)
    return beside_release.section("CPU, ms", [measure], rounds)
