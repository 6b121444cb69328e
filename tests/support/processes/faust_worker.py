"""A real `faust worker` in a process of its own, on a sandbox of a cluster."""

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType

from tests.support.processes.verbs import environment
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
_STOP_TIMEOUT_S = 30.0
_WAIT_S = 90.0


class FaustWorker:
    """The worker of the app in a module. As a context manager it starts, and is gone at the end.

    The module is looked for in `directory` and in this repository. Standard output and error go to files there.
    """

    def __init__(self, sandbox: Sandbox, module: str, directory: Path, **variables: str) -> None:
        self._variables = variables
        self._sandbox, self._module, self._directory = sandbox, module, directory
        self.stdout, self.stderr = directory / f"{module}.stdout", directory / f"{module}.stderr"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "FaustWorker":
        env = environment() | self._variables
        env["PYTHONPATH"] = os.pathsep.join([str(self._directory), str(ROOT), env["PYTHONPATH"]])
        env |= {
            "EPOCHFENCE_BOOTSTRAP_SERVERS": self._sandbox.bootstrap,
            "EPOCHFENCE_TOPIC_PREFIX": self._sandbox.prefix,
        }
        command = [sys.executable, "-m", "faust", "-A", self._module, "worker", "--without-web", "--loglevel", "info"]
        with self.stdout.open("ab") as out, self.stderr.open("ab") as err:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, cwd=self._directory, env=env
            )
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._process is not None
        self.terminate()
        try:
            self._process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()

    def terminate(self) -> None:
        """SIGTERM."""
        assert self._process is not None
        self._process.terminate()

    def kill(self) -> None:
        """SIGKILL."""
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    def lines(self) -> list[str]:
        """What it has printed, whole JSON lines only: Faust prints a banner too."""
        printed = self.stdout.read_text("utf-8")
        return [line for line in printed[: printed.rfind("\n") + 1].splitlines() if line.startswith("{")]

    def wait_lines(self, count: int) -> list[str]:
        """Wait until it has printed so many lines."""
        until(lambda: len(self.lines()) >= count or self._has_left(), f"{count} lines of {self._module}", _WAIT_S)
        assert len(self.lines()) >= count, self.said()[-4_000:]
        return self.lines()

    def wait_exit(self) -> int:
        """Wait until it leaves by itself. Returns the exit code."""
        until(self._has_left, f"{self._module} leaves", _WAIT_S)
        assert self._process is not None
        return self._process.returncode

    def _has_left(self) -> bool:
        assert self._process is not None
        return self._process.poll() is not None

    def said(self) -> str:
        """Its log."""
        return self.stderr.read_text("utf-8", "replace")
