"""On a system without fork and fcntl, an import or a verb gives the advice."""

import subprocess
import sys

from tests.support.processes.verbs import environment

AS_ON_WINDOWS = """
import asyncio, concurrent.futures.thread, importlib, os, random, sys
sys.modules.update(fcntl=None, resource=None)
del os.fork, os.register_at_fork
import epochfence.protocol.fold, epochfence.wire.codec
for name in ("clients", "agents.fence", "testing.memory", "mcp_proxy.pipe", "broker", "log.file.database"):
    try:
        importlib.import_module(f"epochfence.{name}")
    except ImportError as error:
        print(error)
from epochfence.cli.main import main
sys.argv = ["epochfence", "run"]
main()
"""


def test_each_entrance_names_the_way_out():
    done = subprocess.run([sys.executable, "-c", AS_ON_WINDOWS], env=environment(), capture_output=True, text=True)
    lines = (done.stdout + done.stderr).splitlines()
    assert (done.returncode, len(lines)) == (2, 7), lines
    assert all("On Windows, use WSL" in line for line in lines)
