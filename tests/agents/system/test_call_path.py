"""How much of the source a reader meets who follows one successful call."""

import subprocess
import sys
from pathlib import Path

from epochfence import calls

MAX_FILES_ON_PATH = 94
MAX_FILES_AT_TOP_OF_CALLS = 30


def test_a_successful_call_runs_through_few_files():
    command = [sys.executable, "-m", "tests.support.call_path"]
    traced = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True)

    files = [line.partition(":")[0] for line in traced.stdout.splitlines()[:-1]]
    assert {"agents/decorator.py", "calls/lifecycle.py", "clients/connections/file.py"} <= set(files)
    assert len(files) <= MAX_FILES_ON_PATH, traced.stdout


def test_the_top_level_of_the_call_runtime_is_small():
    assert len(list(Path(calls.__file__).parent.glob("*.py"))) <= MAX_FILES_AT_TOP_OF_CALLS
