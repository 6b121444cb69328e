"""Agents whose process is killed before, in and after a fenced tool, and goes on in another process: in each framework,
on a log in a file and on a broker. One effect at most."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.frameworks import FRAMEWORKS
from tests.support.logs import file_log
from tests.support.runner.suites import ROOT
from tests.support.servers.fenced import Fenced

pytestmark = pytest.mark.rotating(files="programs")

each_kill = pytest.mark.parametrize("kill", ["before", "inside", "after"])
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)


def live(framework: str, folder: Path, log: str, kill: str) -> subprocess.CompletedProcess[str]:
    """One process of an agent."""
    command = [sys.executable, "-m", "tests.support.frameworks.process", framework, str(folder), log, kill]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)


def killed_and_resumed(framework: str, folder: Path, log: str, kill: str) -> None:
    """Raises where there are two effects, or one of which the model was told something else."""
    died = live(framework, folder, log, kill)
    assert died.returncode == -signal.SIGKILL, died.stderr
    resumed = live(framework, folder, log, "never")
    assert resumed.returncode == 0, resumed.stderr
    (told,) = json.loads(resumed.stdout.splitlines()[-1])
    seats = list(folder.glob("*.seat"))
    if kill == "after" or "is yours" in told:  # a model whose message was lost asks again
        assert "seat 12 is yours" in told
        assert len(seats) == 1
    else:
        assert "was not done" in told
        assert seats == []


@pytest.mark.rotating
@each_kill
@each_framework
def test_on_a_log_in_a_file(framework: str, kill: str, tmp_path: Path) -> None:
    log = tmp_path / "agent.epochfence"
    try:
        killed_and_resumed(framework, tmp_path, file_log.address(tmp_path), kill)
        assert file_log.proof_of(log).holds
    finally:
        file_log.end_processors(log)


@pytest.mark.rotating
@pytest.mark.integration
@pytest.mark.cold_start  # the second process must find the call with another hash seed
@each_framework
def test_on_a_broker(fenced: Fenced, framework: str, tmp_path: Path) -> None:
    log = f"{fenced.sandbox.bootstrap}#{fenced.sandbox.prefix}"
    killed_and_resumed(framework, tmp_path, log, "inside")
    fenced.sandbox.check()
