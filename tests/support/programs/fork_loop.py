"""The main loop of a program that a test kills again and again. processes/fork_server.py is its other end."""

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any


def names_by_path(*modules: ModuleType) -> dict[str, str]:
    """The files in which a life can be killed."""
    return {str(module.__file__): Path(str(module.__file__)).name for module in modules}


def fork_lives(live: Callable[[Path, dict[str, Any]], None], directory: str, life_max_s: int) -> None:
    """Fork a process for each JSON line of standard input, so that a life costs no imports.

    The answer is the exit status of the life, or minus its signal. SIGALRM ends a life that hangs.
    """
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            status = 1
            signal.alarm(life_max_s)
            try:
                live(Path(directory), json.loads(line))
                status = 0
            finally:
                sys.settrace(None)
                if status:
                    sys.excepthook(*sys.exc_info())
                sys.stderr.flush()
                os._exit(status)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
