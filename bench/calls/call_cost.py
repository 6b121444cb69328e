"""The CPU time of a fenced call on a file, and of its rollback, beside the last release. It includes the processor's.

python -m bench calls
"""

import json
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.harness import beside_release
from bench.harness.processes import ROOT


class Work(NamedTuple):
    """The arguments of busy_agent.py."""

    kind: str
    width: int
    length: int


ROWS = {
    "a call alone": Work("calls", 1, 300),
    "100 at once": Work("calls", 100, 20),
    "2,000 at once": Work("calls", 2_000, 2),
    "with documents, alone": Work("documents", 1, 300),
    "with documents, 100 at once": Work("documents", 100, 10),
    "a rollback, nested 3 deep": Work("rollback", 3, 20),
    "a rollback, nested 30 deep": Work("rollback", 30, 2),
}


def measure(name: str, work: Work, package: Path) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-", ignore_cleanup_errors=True) as folder:
        command = [sys.executable, "-m", "bench.calls.busy_agent", folder, *map(str, work)]
        cpu_s = json.loads(subprocess.check_output(command, cwd=ROOT, env=beside_release.environment(package)))
    return {name: 1000 * cpu_s}


def section(rounds: int, few: bool) -> str:
    """For the page."""
    rows = {name: Work(work.kind, min(work.width, 3), 2) if few else work for name, work in ROWS.items()}
    return beside_release.section("CPU ms for each call", [partial(measure, *row) for row in rows.items()], rounds)
