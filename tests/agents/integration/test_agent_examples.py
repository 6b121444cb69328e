"""The agents among the examples run as a reader would run them: on a log in a file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.frameworks import python_with_google_adk
from tests.support.logs import file_log
from tests.support.runner.suites import ROOT

EXAMPLES = sorted((ROOT / "examples" / "agents").glob("on_*.py"))


def run(program: Path, folder: Path, *options: str) -> str:
    """What it prints."""
    python = python_with_google_adk() if program.stem == "on_google_adk" else sys.executable
    environment = os.environ | {"EPOCHFENCE_LOG": file_log.address(folder)}
    try:
        done = subprocess.run(
            [python, str(program), *options],
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    finally:
        file_log.end_processors(folder / "agent.epochfence")
    assert done.returncode == 0, done.stderr
    assert file_log.proof_of(folder / "agent.epochfence").holds
    return done.stdout


@pytest.mark.rotating(one_in=3)
@pytest.mark.parametrize("program", EXAMPLES, ids=lambda path: path.stem)
def test_the_seat_that_came_too_late_is_free_again(program: Path, tmp_path: Path) -> None:
    said = run(program, tmp_path)
    assert "seat 12 is yours" in said
    assert "book was not done: it did not answer in time" in said
    assert said.splitlines()[-1] == "held: 12"
