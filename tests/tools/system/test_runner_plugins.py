"""The rotation of cases loses none, and a test's CPU time includes the processes that it starts."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.runner import rotation
from tests.support.runner.suites import ONE_PLUGIN, ROOT
from tests.support.runner.timing import list_slowest_files

MATRIX = """
import pytest

ROTATING = pytest.mark.rotating(one_in=2, each="framework")

@pytest.mark.parametrize("seed", [999, *(pytest.param(seed, marks=ROTATING) for seed in range(4))])
@pytest.mark.parametrize("framework", "ab")
def test_it(framework, seed): pass
"""
BUSY_SERVER = """
import atexit, subprocess, sys

def test_it():
    program = "import time\\nwhile time.process_time() < 0.7: pass\\nprint(flush=True)\\ninput()"
    server = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(server.kill)
    server.stdout.readline()
"""


def run_pytest(folder, source, plugin, *options):
    (folder / "test_it.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-v", "-p", f"tests.support.runner.{plugin}", *options]
    variables = os.environ | ONE_PLUGIN | {"PYTHONPATH": str(ROOT)}
    return subprocess.check_output(command, cwd=folder, env=variables, text=True)


def test_each_run_has_the_regression_seeds_and_a_share_for_each_framework(tmp_path, monkeypatch):
    seen = set()
    for number in ("7", "8"):
        monkeypatch.setenv(rotation.VARIABLE, number)
        output = run_pytest(tmp_path, MATRIX, "rotation")
        passed = set(re.findall(r"\[(\w)-(\d+)\] PASSED", output))
        assert "6 passed, 4 deselected" in output
        assert {("a", "999"), ("b", "999")} <= passed
        assert sorted(framework for framework, _ in passed) == list("aaabbb")
        seen |= passed
    assert len(seen) == 10


def test_the_files_of_a_group_take_turns_whole(tmp_path, monkeypatch):
    source = "import pytest\npytestmark = pytest.mark.rotating(files='x')\ndef test_a(): pass\ndef test_b(): pass"
    (tmp_path / "test_other.py").write_text(source)
    runs = []
    for number in ("7", "8"):
        monkeypatch.setenv(rotation.VARIABLE, number)
        runs.append(re.findall(r"(\w+)\.py::\w+ PASSED", run_pytest(tmp_path, source, "rotation")))
    assert sorted(runs) == [["test_it"] * 2, ["test_other"] * 2]


@pytest.mark.parametrize("count", [1, 3, rotation.ONE_IN, 23])
def test_consecutive_shares_cover_all_cases_and_none_is_empty(count, monkeypatch):
    names = set(map(str, range(count)))
    shares = []
    for number in range(41, 41 + rotation.ONE_IN):
        monkeypatch.setenv(rotation.VARIABLE, str(number))
        shares.append(rotation.choose(names))
    assert all(shares)
    assert set().union(*shares) == names


def test_every_case_runs_without_a_number(monkeypatch, tmp_path):
    monkeypatch.setenv(rotation.VARIABLE, rotation.derive_from_commit(tmp_path))
    assert rotation.choose("abcdef") == set("abcdef")
    monkeypatch.delenv(rotation.VARIABLE)
    assert rotation.choose("abcdef") == set("abcdef")


def test_a_misspelled_rotation_is_refused(monkeypatch):
    monkeypatch.setenv(rotation.VARIABLE, "al")
    with pytest.raises(pytest.UsageError, match="a number or all"):
        rotation.choose("abc")


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_file_is_charged_for_a_server_that_still_runs(tmp_path):
    run_pytest(tmp_path, BUSY_SERVER, "timing", "--junitxml=probe.xml")
    _, row = list_slowest_files([tmp_path / "probe.xml"])
    cpu_s, _, suite, file = row.split()
    assert (suite, file) == ("probe", "test_it.py")
    assert int(cpu_s) >= 1
