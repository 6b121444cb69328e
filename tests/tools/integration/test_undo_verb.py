"""Rollbacks across processes and `epochfence undo`, on a log in a file and on a broker."""

import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.logs import file_log
from tests.support.processes.verbs import ROOT, command_line, environment

pytestmark = pytest.mark.rotating(files="operations")


class Trip:
    def __init__(self, folder, variables):
        self.name, self.folder = folder.name, folder
        self._options = {"env": environment() | variables, "cwd": ROOT, "text": True}

    def _agent(self, *steps):
        return [sys.executable, "-m", "tests.support.programs.trip_agent", str(self.folder), *steps]

    def run(self, command):
        return subprocess.run(command, capture_output=True, timeout=120, check=False, **self._options)

    def agent(self, *steps):
        return self.run(self._agent(*steps))

    def undo(self, *words):
        return self.run(command_line("undo", *words))

    @contextmanager
    def serving(self, *steps):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(self._agent(*steps, "serves"), **pipes, **self._options) as process:
            assert process.stdout.readline() == "ready\n"
            yield

    @property
    def seats(self):
        return (self.folder / "seats").read_text().split()


@pytest.fixture(params=["file", pytest.param("broker", marks=pytest.mark.integration)])
def trip(request, tmp_path):
    if request.param == "broker":
        sandbox = request.getfixturevalue("fenced").sandbox
        yield Trip(
            tmp_path, {"EPOCHFENCE_BOOTSTRAP_SERVERS": sandbox.bootstrap, "EPOCHFENCE_TOPIC_PREFIX": sandbox.prefix}
        )
        sandbox.check()
        return
    try:
        yield Trip(tmp_path, {"EPOCHFENCE_LOG": file_log.address(tmp_path)})
        assert file_log.proof_of(tmp_path / "agent.epochfence").holds
    finally:
        file_log.end_processors(tmp_path / "agent.epochfence")


def test_the_next_process_finishes_a_rollback_that_was_killed(trip):
    died = trip.agent("books", "fails-in-transaction", "rolls-back", "dies-in-undo")
    assert died.returncode == -signal.SIGKILL, died.stderr
    assert trip.seats == ["flight"]
    assert trip.agent().returncode == 0
    assert trip.seats == []


def test_a_person_sees_a_rollback_first_and_a_running_agent_does_it(trip):
    first = f"step/{trip.name}/1/a/0"
    with trip.serving("books", "mails"):
        shown = trip.undo("--conversation", trip.name, "--after", first)
        assert (shown.returncode, shown.stdout.splitlines()) == (
            1,
            [
                f'cannot be undone: step/{trip.name}/2/a/0 {trip.name}/mail {{"to": "guest"}} (no undo)',
                f'to undo: step/{trip.name}/1/a/2 {trip.name}/book {{"leg": "car"}}',
                f'to undo: step/{trip.name}/1/a/1 {trip.name}/book {{"leg": "hotel"}}',
            ],
        )
        assert "a later call has changed the resource" in trip.undo(first).stdout
        assert trip.seats == ["flight", "hotel", "car"]
        done = trip.undo("--conversation", trip.name, "--after", first, "--apply", "--json")
        assert [json.loads(line)["state"] for line in done.stdout.splitlines()] == ["cannot be undone", *["undone"] * 2]
        assert trip.seats == ["flight"]
    alone = trip.undo(first, "--apply", "--wait", "1")
    assert (alone.returncode, "no process has begun the undo" in alone.stdout, trip.seats) == (1, True, ["flight"])
    assert "Start the agent or proxy" in alone.stderr
    assert "audit timeline" not in alone.stderr
    trip.agent()
    assert trip.seats == []
    unknown = trip.undo("--conversation", "another", "--apply")
    assert (unknown.returncode, "no calls found in the conversation" in unknown.stderr) == (2, True)
