"""The process that forks the lives of doomed_clients.py or doomed_processor.py in tests/support/programs."""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any

REPOSITORY = Path(__file__).parents[3]


class ForkServer:
    """A context manager: at its end no life is left."""

    def __init__(self, directory: Path, module: str = "tests.support.programs.doomed_clients") -> None:
        self._directory = directory
        self._errors = self.path("stderr").open("wb")
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, directory],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            # This tree's code, whatever is installed.
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(REPOSITORY / "processor"), str(REPOSITORY)])},
            text=True,
        )

    def __enter__(self) -> "ForkServer":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(60)
        self._errors.close()

    def path(self, name: str) -> Path:
        """A file of theirs."""
        return self._directory / name

    @property
    def said(self) -> str:
        """The end of what they have said."""
        return self.path("stderr").read_text(errors="replace")[-5_000:]

    def live(self, told: dict[str, Any]) -> int:
        """A life to its end. Returns its exit status, minus the signal where it was killed."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(told) + "\n")
        self._process.stdin.flush()
        status = self._process.stdout.readline()
        assert status, self.said
        return int(status)
