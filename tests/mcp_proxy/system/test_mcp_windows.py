"""Several windows with one server command, as real processes: each behaves as it does without the proxy."""

import os
import random
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.releases.earlier_version import unpack_commit
from tests.support.mcp_peers import workshop_server
from tests.support.mcp_peers.mcp_client import Client, words
from tests.support.mcp_peers.user_home import User
from tests.support.processes.verbs import command_line
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="frameworks and servers")


class Desk(User):
    def __init__(self, folder):
        super().__init__(folder)
        self.windows = []
        self.data.mkdir()
        (self.data / "source").write_text("first")

    def open(self, *options, proxy=True, shell=":", before=(), **variables):
        command = [*before, sys.executable, workshop_server.__file__, str(self.data), *options]
        command = command_line("mcp", "--", *command) if proxy else command
        self.windows.append(Client(["sh", "-c", f'{shell}; exec "$@"', "sh", *command], **self.variables | variables))
        return self.windows[-1].__enter__()

    def begin_build(self, window, gate):
        number = window.begin("build", gate=gate)
        until((self.data / f"{gate}.started").exists, "the build", 60)
        return number

    def builds(self):
        return sorted((self.data / "builds").read_text().split()) if (self.data / "builds").exists() else []


@pytest.fixture
def desk(tmp_path):
    desk = Desk(tmp_path)
    yield desk
    for window in desk.windows:
        window.die()
    desk.kill_daemons()


def kill_tree(window, how):
    rows = subprocess.check_output(["ps", "-A", "-o", "pid=,ppid="], text=True).splitlines()
    tree = [window._process.pid]
    for parent in tree:
        tree += [int(pid) for pid, its_parent in map(str.split, rows) if int(its_parent) == parent]
    for pid in reversed(tree):
        with suppress(ProcessLookupError):
            os.kill(pid, how)
    window._process.wait()


def work(desk, seed, proxy):
    """Returns all answers and all builds. The model asks again after a refusal."""
    rng, answers, builds = random.Random(seed), [], 0
    windows = [desk.open(proxy=proxy), desk.open(proxy=proxy)]
    steps = [(action, side) for action in ("add", "add", "kill", "rebuild") for side in (0, 1)]
    rng.shuffle(steps)
    for step, (action, side) in enumerate([*steps, ("add", 0), ("add", 1)]):
        window, gate = windows[side], f"gate-{proxy}-{step}"
        if action == "add":
            answers.append(window.call("add", item=rng.choice("ab")))
        elif action == "kill":
            kill_tree(window, rng.choice([signal.SIGTERM, signal.SIGKILL]))
            windows[side] = desk.open(proxy=proxy)
        else:
            window.call("edit", text=f"old{step}")
            params = {"requestId": desk.begin_build(window, gate), "reason": "Request timed out"}
            window.say({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": params})
            window.call("edit", text=f"new{step}")
            (desk.data / gate).touch()
            answer = window.call("build", gate=gate)
            answers.append(window.call("build", gate=gate) if answer.get("isError") else answer)
            builds += 2
            until(lambda builds=builds: len(desk.builds()) >= builds, "both builds")
    return answers, desk.builds()


@pytest.mark.parametrize("seed", range(2))
def test_two_windows_with_kills_and_rebuilds_get_the_same_as_without_the_proxy(desk, seed):
    direct = work(desk, seed, proxy=False)
    (desk.data / "builds").unlink()
    assert work(desk, seed, proxy=True) == direct


def test_a_server_inherits_from_its_own_client(desk):
    (desk.data / "typer.py").write_text("raise SystemExit('a module of the server')")
    shell = f"umask 027; ulimit -n 300; exec 7<{desk.data}/source"
    before = ["nice", "-n", "1", "env", f"PYTHONPATH={desk.data}"]
    desk.open()
    direct, proxied = (
        desk.open(proxy=proxy, shell=shell, before=before).call("inheritance") for proxy in (False, True)
    )
    assert proxied == direct


def test_each_window_writes_its_own_log_and_no_secret_is_stored(desk):
    for name in ("apples", "plums"):
        (desk.folder / name).mkdir()
        window = desk.open("--token", "hunter2", shell=f"cd {desk.folder / name}", EPOCHFENCE_LOG="file:own.epochfence")
        window.call("add", item=f"{name} hunter2")
    for name in ("apples", "plums"):
        found = desk.verb("audit", "find", "plums", "--log", f"file:{desk.folder / name}/own.epochfence")
        assert ("add succeeded" in found.stdout) is (name == "plums")
    assert [file for file in desk.folder.rglob("*") if file.is_file() and b"hunter2" in file.read_bytes()] == []


def test_a_server_that_the_old_one_locks_out_says_how_to_end_that(desk):
    desk.begin_build(hung := desk.open("--lock"), "never")
    hung.die()
    said = desk.open("--lock").answer(1)["error"]["message"]
    pid = int(re.search(r"call of build has not answered.*`kill -9 -(\d+)`", said)[1])
    os.killpg(pid, signal.SIGKILL)
    until(lambda: not Path(f"/proc/{pid}").exists(), "its end")
    assert "earlier instance" not in words(desk.open("--lock").call("add", item="a"))


def test_a_call_of_a_lost_machine_is_not_repeated_unwarned_on_another(desk):
    other = desk.open(XDG_STATE_HOME=str(desk.folder / "other" / "state"))
    try:
        desk.begin_build(desk.open(), "gate")
        desk.kill_daemons()
        (desk.data / "gate").touch()
        assert "was not run again" in words(other.call("build", gate="gate"))
        assert words(other.call("build", gate="gate")) == "built first"
    finally:
        User(desk.folder / "other").kill_daemons()


def test_the_undelivered_calls_of_release_0_4_are_taken_over(desk, tmp_path_factory):
    released = {"PYTHONPATH": str(unpack_commit("fecc13e", tmp_path_factory.mktemp("released")))}
    window = desk.open(**released)
    desk.begin_build(window, "done")
    desk.begin_build(window, "lost")
    window.die()
    desk.open(**released)  # by now the daemon has seen the first window end
    (desk.data / "done").touch()
    until(lambda: any(desk.folder.rglob("untold/*.json")), "the state file")
    desk.kill_daemons()
    window = desk.open()
    read = words(window.call("build", gate="done"))
    read += "" if "is in doubt" in read else words(window.call("build", gate="lost"))
    assert (read[:11], "has not said whether" in read, desk.builds()) == ("built first", True, ["first"])
    assert not any(desk.folder.rglob("untold/*.json"))


def test_a_restart_waits_for_the_end_of_a_server_that_outlives_its_launcher(desk):
    desk.open("--lock", "--stay").die()
    assert words(desk.open("--lock", "--stay").call("add", item="a")) == "a"
