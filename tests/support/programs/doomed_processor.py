"""The processor of a log in a file, killed where it is told: for crashes between any two lines.

    python -m tests.support.programs.doomed_processor DIRECTORY

It reads lives from standard input: see fork_loop.py.
"log" is the file. "kill": "server.py:120", "time": 2 kills the life with SIGKILL before it executes that line for the
second time. Without a "kill", the file "lines" gets every line that the life has come to.

The file "begun" is made when a life has the lock. A life ends when no client is there any more.
"""

import json
import os
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from epochfence.engine.file import decider, partition, run, server, table
from epochfence.engine.file.run import run_file_processor
from epochfence.log.file import database, processor_lock
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.settings import Settings
from tests.support.programs.fork_loop import fork_lives, names_by_path

MODULES = names_by_path(decider, partition, run, server, table, database, processor_lock)
LINGER_S = 0.3


class Fate:
    """Follows each line that the processor executes."""

    def __init__(self, kill: str | None, time: int) -> None:
        self._kill, self._left = kill, time
        self.lines: set[str] = set()

    def called(self, frame: FrameType, event: str, argument: Any) -> Any:
        """See sys.settrace."""
        return self._executes if frame.f_code.co_filename in MODULES else None

    def _executes(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            line = f"{MODULES[frame.f_code.co_filename]}:{frame.f_lineno}"
            self.lines.add(line)
            if line == self._kill:
                self._left -= 1
                if not self._left:
                    os.kill(os.getpid(), signal.SIGKILL)
        return self._executes


def live(directory: Path, told: dict[str, Any]) -> None:
    """One life."""
    path = Path(told["log"])
    taken = ProcessorLock.try_acquire(path)
    assert taken is not None, "another processor is there"
    (directory / "begun").touch()
    fate = Fate(told.get("kill"), told.get("time", 1))
    sys.settrace(fate.called)
    run_file_processor(
        path, taken, ProcessorOptions.from_settings(Settings()), lambda partitions: None, lambda: False, LINGER_S
    )
    sys.settrace(None)
    if told.get("kill") is None:
        (directory / "lines").write_text(json.dumps(sorted(fate.lines)))


if __name__ == "__main__":
    fork_lives(live, sys.argv[1], life_max_s=120)
