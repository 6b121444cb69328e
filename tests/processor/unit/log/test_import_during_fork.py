"""A thread may import the fence while another one forks, as in the proxy's daemon when it starts a server."""

import subprocess
import sys

from tests.support.processes.verbs import environment

PROGRAM = """
import os, subprocess
from importlib import import_module

MODULE = "epochfence.log.file.sqlite_fork_lock"
os.register_at_fork(before=lambda: import_module(MODULE))
for _ in range(2):
    subprocess.run(["true"], preexec_fn=lambda: None)
    with import_module(MODULE).sqlite_fork_guard:
        print("used")
"""


def test_sqlite_can_be_used_after_a_fork_that_began_before_the_import():
    said = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment(), text=True, timeout=30)
    assert said.split() == ["used", "used"]
