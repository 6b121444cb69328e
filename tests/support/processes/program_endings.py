"""Programs with a fence that end, or die, in the ways of real programs. A file named `seat` is their effect."""

import subprocess
import sys
import time
from pathlib import Path

from tests.support.processes.verbs import environment

_LATE_BOOKING = """
import asyncio, atexit, multiprocessing, pathlib, sys, threading, time
from epochfence.agents import Fence, NotDone, fenced

seat, is_given_up = pathlib.Path("seat"), threading.Event()

def release(undo):
    seat.unlink(missing_ok=True)

async def release_in_a_thread(undo):
    await asyncio.to_thread(release, undo)

@fenced(undo={undo}, key=None, timeout=2, settle=0)
def book(number: int) -> str:
    is_given_up.wait()
    time.sleep(0.5)
    seat.touch()
    print("landed", flush=True)
    return "booked"

def start():
    return Fence.start([book], journal="journal", name=pathlib.Path.cwd().name, tenant=None)

def ask(fence):
    with fence.step(str(pathlib.Path.cwd()), step=1, tool_call_id="a"):
        try:
            book(12)
        except NotDone:
            print("given up", flush=True)
    is_given_up.set()

def ask_after_main(fence):
    threading.main_thread().join()
    ask(fence)

{ending}
"""

ENDINGS = {
    "closed by atexit": ("release", "fence = start(); atexit.register(fence.close); ask(fence)"),
    "never closed": ("release_in_a_thread", "ask(start())"),
    "used after the main thread": ("release", "threading.Thread(target=ask_after_main, args=[start()]).start()"),
    "in a child": ("release", "multiprocessing.get_context('fork').Process(target=lambda: ask(start())).start()"),
}

REPLICA = """
import os, pathlib, signal, sys, time
from epochfence.agents import Fence, fenced

seat = pathlib.Path("seat")

@fenced(undo=lambda undo: seat.unlink(missing_ok=True), timeout=3, settle=1, deferred=True)
def book(number: int) -> str:
    seat.touch()
    os.kill(os.getpid(), signal.SIGKILL)

with Fence.start([book], name=pathlib.Path.cwd().name, tenant=None) as fence:
    if sys.argv[1] == "dies":
        with fence.step(str(pathlib.Path.cwd()), step=1, tool_call_id="a"):
            book(12)
    print("open", flush=True)
    sys.stdin.read()
"""
TIMEOUT_S = 3


def run(program: str, folder: Path, log: dict[str, str], *arguments: str) -> "subprocess.CompletedProcess[str]":
    """Run a program to its end. `log`: the variables that name the log."""
    command, env = [sys.executable, "-c", program, *arguments], environment() | log
    return subprocess.run(
        command, cwd=folder, env=env, input="", capture_output=True, text=True, timeout=100, check=False
    )


def check_late_effect_is_undone(ending: str, folder: Path, log: dict[str, str]) -> None:
    undo, last_lines = ENDINGS[ending]
    ended = run(_LATE_BOOKING.format(undo=undo, ending=last_lines), folder, log)
    assert (ended.returncode, ended.stdout) == (0, "given up\nlanded\n"), ended.stderr
    assert "Traceback" not in ended.stderr
    assert not (folder / "seat").exists()


def seconds_from_deadline_to_undo(folder: Path, log: dict[str, str]) -> float:
    """One of two replicas is killed in its tool. The processor has its default settings."""
    command, pipe, seat = [sys.executable, "-c", REPLICA, "lives"], subprocess.PIPE, folder / "seat"
    with subprocess.Popen(command, cwd=folder, env=environment() | log, stdin=pipe, stdout=pipe) as other:
        assert other.stdout.readline() == b"open\n"
        run(REPLICA, folder, log, "dies")
        deadline_s = seat.stat().st_mtime + TIMEOUT_S
        while seat.exists() and time.time() < deadline_s + 20:
            time.sleep(0.05)
        return time.time() - deadline_s
