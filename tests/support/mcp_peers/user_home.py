"""A user with directories of their own, who starts the proxy without a config."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.mcp_peers import mcp_server
from tests.support.mcp_peers.mcp_client import Client, log_in_file
from tests.support.processes.verbs import command_line, environment
from tests.support.waiting import until


class User:
    """A user without a config."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.data = folder, folder / "data"
        self.variables = {"XDG_STATE_HOME": str(folder / "state"), **log_in_file(folder)}

    def client(self) -> Client:
        return Client(command_line("mcp", "--", sys.executable, mcp_server.__file__, str(self.data)), **self.variables)

    def verb(self, *words: str) -> "subprocess.CompletedProcess[str]":
        variables = environment() | self.variables
        return subprocess.run(
            command_line(*words), env=variables, capture_output=True, text=True, timeout=60, check=False
        )

    def kill_daemons(self) -> None:
        for note in self.folder.glob("state/epochfence/mcp/*/keeper.json"):
            pid = json.loads(note.read_text())["pid"]
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            until(lambda pid=pid: not Path(f"/proc/{pid}/fd").exists(), "the daemon to be gone")
            note.unlink()
