"""A finishing call whose process gets `kill -9` before a request, on a file and on a broker.

Another process repeats the step. The test takes every seventh request, CI a rotating third of those, and `make kills`
takes all.
"""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support.logs import file_log
from tests.support.processes.verbs import ROOT, environment
from tests.support.programs.finishing_agent import SCENES, effects
from tests.support.runner import rotation
from tests.support.servers.fenced import Fenced

pytestmark = pytest.mark.rotating(files="programs")

EVERY = int(os.environ.get("EPOCHFENCE_KILL_EVERY", "7"))
_AT_ONCE = 6


def live(log: str, variables: dict[str, str], folder: Path, scene: str, kill_at: int) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "tests.support.programs.finishing_agent", log, str(folder), scene, str(kill_at)]
    options = {"cwd": ROOT, "env": environment() | variables, "capture_output": True, "text": True, "timeout": 200}
    return subprocess.run(command, check=False, **options)


def play(log: str, variables: dict[str, str], root: Path, run: tuple[str, int]) -> int:
    """Raises if the backend differs from the answer. Returns the number of requests of the last process."""
    scene, kill_at = run
    folder = root / f"{list(SCENES).index(scene)}-{kill_at}"
    folder.mkdir()
    ended = live(log, variables, folder, scene, kill_at)
    if ended.returncode == -signal.SIGKILL:
        ended = live(log, variables, folder, scene, -1)
    assert ended.returncode == 0, ended.stderr
    told, requests = json.loads(ended.stdout.splitlines()[-1])
    options = SCENES[scene][0]
    landings = [json.loads(path.read_text())[1] or 0 for path in folder.glob("*.request")]
    time.sleep(max(0, max(landings, default=0) - time.time()))  # the backend's clock, not a guess
    stand = len(effects(folder, scene))
    if told == "sent" or "lookup" in options or "idempotent" in options:
        assert (told, stand) == ("sent", 1), (run, ended.stderr)
    elif "undo" in options:
        assert ("was not done" in told, stand) == (True, 0), (run, told, ended.stderr)
    else:
        assert ("It is not known" in told, len(landings) <= 1) == (True, True), (run, told)
    return requests


def play_all(log: str, variables: dict[str, str], root: Path) -> None:
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        requests = pool.map(partial(play, log, variables, root), [(scene, -1) for scene in SCENES])
        runs = [(scene, at) for scene, count in zip(SCENES, requests, strict=True) for at in range(count)]
        chosen = rotation.choose(map(str, runs[::EVERY]), one_in=3)
        kills = [run for run in runs if str(run) in chosen]
        print(f"{len(list(pool.map(partial(play, log, variables, root), kills)))} kills")


def test_on_a_log_in_a_file(tmp_path: Path) -> None:
    try:
        play_all(file_log.address(tmp_path), {}, tmp_path)
        assert file_log.proof_of(tmp_path / "agent.epochfence").holds
    finally:
        file_log.end_processors(tmp_path / "agent.epochfence")


@pytest.mark.integration
def test_on_a_broker(fenced: Fenced, tmp_path: Path) -> None:
    play_all("", fenced.variables, tmp_path)
    fenced.sandbox.check()
