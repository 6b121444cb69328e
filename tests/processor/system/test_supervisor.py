"""Signals to a parent and its workers as terminals, init systems and `kill -9` send them: real processes, no broker."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from epochfence.engine.process import supervisor
from tests.support.waiting import until

PARENT = """
import sys
from pathlib import Path
from epochfence.engine.process import supervisor
supervisor._SIGNAL_DEBOUNCE_S = float(sys.argv[2])
child = lambda slot: [sys.executable, "-c", Path("child.py").read_text(), slot]
sys.exit(supervisor.supervise(sys.argv[1].split(), child, supervisor.StopFlag()))
"""
CHILD = """
import os, sys, time
from pathlib import Path
from epochfence.engine.process import supervisor
supervisor._SIGNAL_DEBOUNCE_S = 0.0  # so that only its parent keeps a second signal from ending it
stopping, slot = supervisor.StopFlag(is_child=True), sys.argv[1]
Path(slot + ".pid.new").write_text(str(os.getpid()))
Path(slot + ".pid.new").rename(slot + ".pid")
while not stopping():
    time.sleep(0.01)
Path(slot + ".draining").touch()
while not Path("may-leave").exists():
    time.sleep(0.01)
Path(slot + ".drained").touch()
"""
SLOTS = ("a", "b")


class Family:
    """A parent with two workers, each of which has to drain before it leaves."""

    def __init__(self, folder: Path, same_request_s: float) -> None:
        self.folder = folder
        (folder / "child.py").write_text(CHILD)
        self.parent = subprocess.Popen(
            [sys.executable, "-c", PARENT, " ".join(SLOTS), str(same_request_s)],
            cwd=folder,
            start_new_session=True,  # the group is the test's to signal
            stderr=subprocess.DEVNULL,
        )
        try:
            until(lambda: self.have("pid"))
        except BaseException:
            self.parent.kill()
            raise
        self.workers = [int((folder / f"{slot}.pid").read_text()) for slot in SLOTS]

    def have(self, what: str) -> bool:
        return all((self.folder / f"{slot}.{what}").exists() for slot in SLOTS)

    def let_leave(self) -> None:
        (self.folder / "may-leave").touch()

    def workers_are_gone(self) -> bool:
        # One that has ended may wait for a process that takes its exit code.
        return not any(Path(f"/proc/{pid}/exe").exists() for pid in self.workers)


@pytest.fixture
def family(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Family]:
    family = Family(tmp_path, getattr(request, "param", 60.0))
    yield family
    family.let_leave()
    family.parent.kill()
    family.parent.wait()
    until(family.workers_are_gone)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_that_everybody_gets_several_times_lets_the_workers_drain(family: Family, number: int) -> None:
    os.killpg(family.parent.pid, number)
    until(lambda: family.have("draining"))
    for pid in (*family.workers, family.parent.pid) * 2:
        os.kill(pid, number)
    assert family.parent.poll() is None
    family.let_leave()
    assert family.parent.wait(30) == 0
    assert family.have("drained")


def test_workers_drain_and_leave_when_their_parent_is_killed(family: Family) -> None:
    family.parent.kill()
    until(lambda: family.have("draining"))
    family.let_leave()
    until(family.workers_are_gone)
    assert family.have("drained")


@pytest.mark.parametrize("family", [0.0], indirect=True)
def test_a_person_who_asks_again_later_ends_all_at_once(family: Family) -> None:
    family.parent.send_signal(signal.SIGINT)
    until(lambda: family.have("draining"))
    family.parent.send_signal(signal.SIGINT)
    assert family.parent.wait(30) == 128 + signal.SIGINT
    until(family.workers_are_gone)
    assert not family.have("drained")


ENDS = [sys.executable, "-c", "raise SystemExit(3)"]


CRASHES_AT_EXIT = """
import atexit, os, signal, sys
from epochfence import errors
from epochfence.engine.process.supervisor import report_failure_to_parent
atexit.register(os.kill, os.getpid(), signal.SIGKILL)
with report_failure_to_parent():
    raise getattr(errors, sys.argv[1])(" ".join(sys.argv[2:]))
"""


@pytest.mark.parametrize(("error", "code"), [("UsageError", 2), ("LogError", 4), ("FencedError", 5)])
def test_a_crash_during_its_exit_does_not_hide_a_workers_fatal_error(error: str, code: int) -> None:
    starts, deadline_s = [sys.executable, "-c", CRASHES_AT_EXIT, error], time.monotonic() + 60
    assert supervisor.supervise(["a"], lambda slot: starts, lambda: time.monotonic() > deadline_s) == code


def test_a_worker_is_told_how_often_its_store_has_failed_recently(capfd: pytest.CaptureFixture[str]) -> None:
    child, now_s = supervisor._WorkerProcess("a", [sys.executable, "-c", CRASHES_AT_EXIT, "StoreError"]), 0.0
    for uptime_s in (1, 1, 3_600, 1):
        child.poll(now_s := now_s + 10)
        child.process.wait(60)
        now_s += uptime_s
        assert child.poll(now_s) == 3
    assert re.findall(r"--store-failures (\d)", capfd.readouterr().err) == ["1", "2", "1"]


def test_a_worker_starts_again_after_a_cluster_was_gone_for_days(monkeypatch: pytest.MonkeyPatch) -> None:
    class Ended:
        def __init__(self, *_: Any, **__: Any) -> None:
            self.poll = lambda: 3

    monkeypatch.setattr(subprocess, "Popen", Ended)
    child, now_s, starts = supervisor._WorkerProcess("a", ENDS), 0.0, 0
    while starts < 2_000:
        now_s += 4.0
        starts += child.poll(now_s) == 3
    assert now_s <= 2 * 2_000 * 4.0, "the wait did not grow beyond its limit"


def test_a_machine_that_can_start_no_process_for_a_moment_ends_no_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    start, refusals = subprocess.Popen, [BlockingIOError(11, "Resource temporarily unavailable")] * 2

    def refused(*arguments: Any, **options: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return start(*arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", refused)
    child, now_s = supervisor._WorkerProcess("a", ENDS), 0.0
    while child.process is None:
        child.poll(now_s := now_s + 1.0)
    assert child.process.wait(30) == 3
    assert refusals == []
    assert child.poll(now_s) == 3
