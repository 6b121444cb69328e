"""A gateway and a compensator that are killed where they are told: for crashes between any two lines.

    python -m tests.support.programs.doomed_clients DIRECTORY

It reads lives from standard input: see fork_loop.py.
The lives of one `name` have one journal, one log and one world:

    NAME.journal   what the clients remember
    NAME.log       the cluster in memory (tests/support/logs/kept_cluster.py); with "settings", a real one or a file
    NAME.world     a line for each thing that was done ("reserve CALL EPOCH") or undone ("release CALL EPOCH")
    NAME.enough    with "settings": while it is there, a life that is not killed comes to its end

"kill": "gateway.py:120", "after": "_claim_start" kills the life with SIGKILL before it executes that line, the first
time after it has entered that function (null: from the beginning). Without a "kill", NAME.lines gets every such point
that the life has come to.
"""

import asyncio
import json
import os
import signal
import sys
import threading
from pathlib import Path
from types import FrameType
from typing import Any

import structlog

from epochfence.clients import compensator, dispatch_loop, gateway, undo_sender
from epochfence.clients.compensator import CompensationRun, Compensator
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.opening import connect
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal import batch_writer, completed_undos, file, statements
from epochfence.clients.journal.file import FileJournal
from epochfence.clients.planner import Planner
from epochfence.settings import load_settings
from epochfence.testing import run as run_in_virtual_time
from tests.support.logs.kept_cluster import KeptCluster
from tests.support.programs.fork_loop import fork_lives, names_by_path

MODULES = names_by_path(
    dispatch_loop, compensator, gateway, file, batch_writer, statements, completed_undos, undo_sender
)
FUNCTIONS = ("_claim_start", "_report_outcome", "_compensate", "_save")
"""What a kill may come after."""
LONG_MS = 600_000


class Fate:
    """Follows each line that the clients execute, in every thread."""

    def __init__(self, kill: str | None, after: str | None) -> None:
        self._kill = kill
        self._after = after
        self._entered: set[str | None] = {None}
        self.points: set[tuple[str | None, str]] = set()

    def begin(self) -> None:
        """From now on."""
        threading.settrace(self._called)
        sys.settrace(self._called)

    def _called(self, frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_code.co_filename not in MODULES:
            return None
        if frame.f_code.co_name in FUNCTIONS:
            self._entered.add(frame.f_code.co_name)
        return self._executes

    def _executes(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            line = f"{MODULES[frame.f_code.co_filename]}:{frame.f_lineno}"
            if self._kill is None:
                self.points |= {(after, line) for after in self._entered}
            elif line == self._kill and self._after in self._entered:
                os.kill(os.getpid(), signal.SIGKILL)
        return self._executes


class World:
    """What a tool does is done at once, and no crash undoes it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch()

    def note(self, *words: object) -> None:
        """Something was done."""
        with self._path.open("a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    def has(self, call_id: str) -> bool:
        """Whether the effect of the call is there."""
        lines = [line.split() for line in self._path.read_text().splitlines()]
        return [what for what, whose, _ in lines if whose == call_id][-1:] == ["reserve"]


def clients(connection: Connection, directory: Path, name: str) -> tuple[ToolGateway, Compensator]:
    """A tool that is not idempotent, and a compensation that looks for the effect."""
    world = World(directory / f"{name}.world")

    async def reserve(tool_run: ToolRun) -> bytes:
        world.note("reserve", tool_run.call_id, tool_run.token.epoch)
        if tool_run.arguments == b"breaks":
            raise OSError("the connection broke after the request was sent")
        return b"yours"

    def release(undo_run: CompensationRun) -> None:
        if world.has(undo_run.call_id):
            world.note("release", undo_run.call_id, undo_run.token.epoch)

    journal = FileJournal(directory / f"{name}.journal")
    at_work = ToolGateway(connection, {name: reserve}, journal=journal, runner=name)
    return at_work, Compensator(connection, {name: release}, journal=journal, settle_ms=None, name=name)


async def live_in_memory(directory: Path, name: str) -> None:
    """One life with two calls of its own, until every call has come to its end."""
    cluster = KeptCluster(directory / f"{name}.log")
    async with cluster.connect() as connection:
        at_work, undoes = clients(connection, directory, name)
        async with at_work, undoes:
            planner = Planner(connection)
            for arguments in (b"works", b"breaks"):
                await planner.open(name, arguments, runner=name, timeout_ms=LONG_MS)
            async with asyncio.timeout(LONG_MS / 1000):
                while not cluster.at_rest():
                    await asyncio.sleep(1)
            await asyncio.sleep(2 * dispatch_loop.SAVE_INTERVAL_S)


async def live_on_log(directory: Path, name: str, settings: dict[str, str]) -> None:
    """One life, until NAME.enough is there."""
    async with connect(load_settings(**settings)) as connection:
        at_work, undoes = clients(connection, directory, name)
        async with at_work, undoes:
            while not (directory / f"{name}.enough").exists():
                await asyncio.sleep(0.01)


def live(directory: Path, told: dict[str, Any]) -> None:
    """One life."""
    fate = Fate(told.get("kill"), told.get("after"))
    fate.begin()
    if "settings" in told:
        asyncio.run(live_on_log(directory, told["name"], told["settings"]))
    else:
        run_in_virtual_time(live_in_memory(directory, told["name"]))
    if told.get("kill") is None:
        (directory / f"{told['name']}.lines").write_text(json.dumps(sorted(fate.points, key=str)))


if __name__ == "__main__":
    # Standard output is for the answers.
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    fork_lives(live, sys.argv[1], life_max_s=200)
