"""An agent that books a trip in a folder, for tests that kill it.

    python -m tests.support.programs.trip_agent FOLDER STEP…

The log is that of the settings. Each booking adds a line to the file `seats`, and its undo writes the old lines back.
"""

import os
import signal
import sys
from pathlib import Path

from epochfence import Fence, fenced

folder, steps = Path(sys.argv[1]), sys.argv[2:]
seats = folder / "seats"


def put_back(undo):
    seats.write_text(undo.before)
    if "dies-in-undo" in steps and undo.args["leg"] == "hotel":
        os.kill(os.getpid(), signal.SIGKILL)


@fenced(undo=put_back, resource=lambda args: str(seats), before=lambda args: seats.read_text(), timeout=8, settle=0)
def book(leg: str) -> str:
    seats.write_text(f"{seats.read_text()}{leg}\n")
    return leg


@fenced(undo=None, key=None)
def mail(to: str) -> None: ...


with Fence.start([book, mail], name=folder.name, journal=folder / "journal", tenant=None) as fence:
    seats.touch()
    if "books" in steps:
        with fence.step(folder.name, step=1, tool_call_id="a"):
            for leg in ("flight", "hotel", "car"):
                book(leg)
    if "mails" in steps:
        with fence.step(folder.name, step=2, tool_call_id="a"):
            mail("guest")
    if "fails-in-transaction" in steps:
        try:
            with fence.transaction(folder.name):
                book("train")
                raise KeyError
        except KeyError as error:
            print(*error.__notes__)
    if "rolls-back" in steps:
        print(fence.rollback_blocking(folder.name))
    if "serves" in steps:
        print("ready", flush=True)
        sys.stdin.read()
