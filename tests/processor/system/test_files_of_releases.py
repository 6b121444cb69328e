"""A log file and an export that a release has written open with nothing missing, and the same program continues.

0.1.0 had no file log. tests/processor/integration/test_rolling_upgrade.py and
tests/processor/replay/test_golden_histories.py read its topics.
"""

import json
import subprocess
import sys

import pytest

from tests.releases import earlier_version
from tests.releases.rolling_upgrade import agent
from tests.support.logs.file_log import address, end_processors, proof_of
from tests.support.processes.verbs import ROOT, environment
from tests.support.requests import released_steps

RELEASES = {name: commit for name, commit in vars(earlier_version).items() if name.startswith("VERSION_")}
CALLS = 18  # enough for the program's third round, whose calls are undone


@pytest.mark.rotating
@pytest.mark.parametrize("release", RELEASES)
def test_every_decision_is_read_and_the_log_continues(release, tmp_path):
    old = earlier_version.environment_of(earlier_version.unpack_commit(RELEASES[release], tmp_path / "old"))
    new = environment()
    log = address(tmp_path)
    path = tmp_path / "agent.epochfence"

    def run_program(name, variables):
        try:
            with agent(name, tmp_path, log, "epochfence.", variables) as running:
                running.wait_for(CALLS)
                return running.stop()
        finally:
            end_processors(path)

    def run_command(variables, *arguments):
        command = [sys.executable, "-m", "epochfence", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, timeout=120)

    def read_decisions(variables, source):
        return list(map(json.loads, run_command(variables, "decisions", "--json", "--log", source).splitlines()))

    def list_changed_fields(source):
        pairs = zip(expected, read_decisions(new, source), strict=True)
        return {field for before, after in pairs for field in before if after[field] != before[field]}

    # The release writes a log and exports it.
    outcomes = run_program("old", old)
    assert set(outcomes.values()) == {"Committed", "Compensated"}
    expected = read_decisions(old, log)
    assert len(expected) >= 2 * len(outcomes)  # each call has opened and ended
    run_command(old, "audit", "export", "backup", "--log", log)

    # This version reads both.
    assert list_changed_fields(log) == set()
    run_command(new, "import", "backup", "--log", "file:restored")
    assert list_changed_fields("file:restored") <= {"checkpoint"}  # an import has new topic ids

    # The program continues on this version.
    outcomes |= run_program("new", new)
    proof = proof_of(path)
    assert proof.findings == []
    assert proof.counts["calls"] == len(outcomes)


@pytest.mark.rotating
@pytest.mark.parametrize("release", RELEASES)
def test_its_calls_with_hidden_values_are_recognized(release, tmp_path):
    def count_payments(variables):
        command = [sys.executable, "-m", "tests.support.requests.released_steps", address(tmp_path)]
        try:
            return subprocess.check_output(command, cwd=ROOT, env=variables, text=True, timeout=120).count("paid")
        finally:
            end_processors(tmp_path / "agent.epochfence")

    old = earlier_version.environment_of(earlier_version.unpack_commit(RELEASES[release], tmp_path / "old"))
    assert count_payments(old) == 2 * len(released_steps.ORDERS)  # each order is paid by a step, and under a key
    assert count_payments(environment()) == 0, "this version has run a call again"
    assert count_payments(environment() | {"EPOCHFENCE_DIGEST_KEYS": "new"}) == 0, "a new key has run a call again"
