"""A fence opens no database and reads no schema on its event loop. Some development servers forbid that."""

import subprocess
import sys

import pytest

from tests.support.processes.verbs import environment

PROGRAM = """
import asyncio, contextlib, sys
from epochfence import Fence, NotDone, fenced

def report(event, arguments):
    is_io = event == "sqlite3.connect" or (event == "open" and str(arguments[0]).endswith(".avsc"))
    if is_io and asyncio._get_running_loop():
        print(event, arguments[0])

async def release(undo):
    undone.set()

@fenced(undo=release, key="seat", settle=0)
async def book(seat: int) -> None:
    raise ConnectionResetError

async def main(journal=None):
    async with Fence.open([book], connection="file:log", journal=journal, close_timeout=2, tenant=None):
        with contextlib.suppress(NotDone):
            await book(12)
        await undone.wait()
    print("undone")

undone = asyncio.Event()
sys.addaudithook(report)
asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("journal", [[], ["journal"]])
def test_from_the_opening_to_the_first_undo(tmp_path, journal):
    command = [sys.executable, "-c", PROGRAM, *journal]
    assert subprocess.check_output(command, cwd=tmp_path, env=environment(), text=True, timeout=120) == "undone\n"
