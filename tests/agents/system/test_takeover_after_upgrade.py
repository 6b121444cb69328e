"""Release 0.4.0 is killed within an `idempotent` undo tool, which had no lease. This version completes the call."""

import signal
import subprocess
import sys

from tests.releases.earlier_version import environment_of, unpack_commit
from tests.support.processes.verbs import environment

PROGRAM = """
import os, signal, sys
from epochfence.agents import Fence, fenced, this_call

@fenced(undo=lambda undo: print("undone"), idempotent=True, timeout=120)
def pay(order: int) -> str:
    print(this_call().idempotency_key, flush=True)
    if sys.argv[1] == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
    return "paid"

with Fence.start([pay], connection="file:log.epochfence") as fence, fence.step("chat", step=1, tool_call_id="a"):
    print(pay(7))
"""


def test_the_open_call_of_a_killed_older_process_gets_another_try(tmp_path):
    def run(mode, variables):
        command = [sys.executable, "-c", PROGRAM, mode]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100)

    old = run("dies", environment_of(unpack_commit("fecc13e", tmp_path / "old")))
    assert old.returncode == -signal.SIGKILL, old.stderr
    new = run("lives", environment())
    assert new.stdout == f"{old.stdout}paid\n", new.stderr
