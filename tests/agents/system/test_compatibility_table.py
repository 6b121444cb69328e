"""Imperfect programs under backend faults keep the rules of `tests/support/compatibility/judge.py`."""

import subprocess
import sys

import pytest

from tests.support.processes.verbs import ROOT, environment

pytestmark = pytest.mark.rotating(files="frameworks and servers")

TIMEOUT_S = 300


@pytest.mark.cold_start
@pytest.mark.timeout(TIMEOUT_S + 60)
def test_no_row_violates_a_rule_beyond_the_known_limits() -> None:
    """The table has its own process, because it patches `threading` and its programs leave coroutines unawaited."""
    command = [sys.executable, "-m", "tests.support.compatibility"]
    table = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=TIMEOUT_S)
    if table.returncode:
        pytest.fail(f"{table.stdout}{table.stderr}To play one row: make compatibility ROWS=<row>", pytrace=False)
