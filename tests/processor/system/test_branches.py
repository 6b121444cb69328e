"""The branch coverage of `protocol/` is 100 %, and what is not reached is named."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def branches(*tests: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.support.runner.branches", *tests]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_every_branch_of_the_protocol_is_run() -> None:
    ran = branches()
    assert ran.returncode == 0, ran.stdout


def test_a_branch_that_nobody_runs_is_named() -> None:
    ran = branches("tests/processor/unit/protocol/test_admission.py")
    assert ran.returncode == 2
    assert "protocol/fold.py" in ran.stdout
