"""Runs tests/support/programs/hung_agent.py on any log."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

from tests.support.processes.verbs import ROOT, environment

COMMAND = [sys.executable, str(ROOT / "tests/support/programs/hung_agent.py")]


@contextmanager
def frozen(pid):
    """The process answers nothing in this block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def close_hung_agent(mode, folder, variables, during_close):
    """Check that the agent exits sooner than any of the default waits, and return its log."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*COMMAND, mode], cwd=folder, env=environment() | variables, text=True, **pipes) as agent:
        try:
            assert agent.stdout.readline() == "hung\n"
            with during_close():
                _, logged = agent.communicate("\n", timeout=9)
        finally:
            agent.kill()
    assert agent.returncode == 0, logged
    assert "close_timeout is over" in logged
    assert "Traceback" not in logged, logged
    assert "asyncio" not in logged, logged
    return logged


def recover(folder, variables):
    """Check that the next replica removes both effects."""
    assert len(list(folder.glob("*.effect"))) == 2
    subprocess.run([*COMMAND, "next"], cwd=folder, env=environment() | variables, timeout=100, check=True)
    assert not list(folder.glob("*.effect"))
