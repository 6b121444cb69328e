"""The command line in processes of their own, as a person would use it."""

import contextlib
import fcntl
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGE_VARIABLE = "EPOCHFENCE_TEST_PACKAGE"
"""The directory that holds the package which these processes run; without it, this tree's source."""
HELD_SETTINGS: dict[str, str] = {}
"""Variables for every program, which the fixture `held_rules` fills."""


def command_line(*arguments: str) -> list[str]:
    """`epochfence …` of this tree, with this interpreter."""
    return [sys.executable, "-m", "epochfence", *arguments]


def environment() -> dict[str, str]:
    """The environment without settings of this project, so that a test says all of its own.

    And with buffered output, as a person has it: an output that is shown too late must not look prompt here.
    """
    ours = ("EPOCHFENCE_", "PYTHONUNBUFFERED")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    package = os.environ.get(PACKAGE_VARIABLE) or str(ROOT / "processor")
    paths = [package, *filter(None, [kept.get("PYTHONPATH")])]
    return {**kept, **HELD_SETTINGS, "PYTHONPATH": os.pathsep.join(paths)}


def run_verb(*arguments: str, stdin: bytes = b"", timeout_s: float = 60.0) -> "subprocess.CompletedProcess[bytes]":
    """Run a verb to its end, with its output caught."""
    return subprocess.run(
        command_line(*arguments),
        input=stdin,
        capture_output=True,
        timeout=timeout_s,
        env=environment(),
        check=False,
    )


def start_verb(*arguments: str) -> "subprocess.Popen[bytes]":
    """Start a verb, with pipes to talk to it. To see to its end is the caller's."""
    return subprocess.Popen(
        command_line(*arguments),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
    )


def on_a_terminal(columns: int, *arguments: str, **variables: str) -> str:
    """What a verb shows on a terminal of so many columns, without the colours and what only moves the cursor."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 50, columns, 0, 0))
    kept = {name: value for name, value in environment().items() if name not in ("COLUMNS", "LINES")}
    process = subprocess.Popen(
        command_line(*arguments),
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=subprocess.DEVNULL,
        env={**kept, "TERM": "xterm", **variables},
    )
    os.close(theirs)
    shown = b""
    with contextlib.suppress(OSError):  # as Linux says that the other side is closed
        while chunk := os.read(ours, 65_536):
            shown += chunk
    os.close(ours)
    process.wait(60)
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", shown.decode()).replace("\r\n", "\n")
