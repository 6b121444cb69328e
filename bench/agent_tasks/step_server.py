"""The background process of a stepwise run. The player's command is in a folder of its own, away from the results."""

import asyncio
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.agent_tasks import socket_client
from bench.agent_tasks.product import build_environment
from bench.agent_tasks.run import RunOptions, open_run
from bench.agent_tasks.sockets import listen
from bench.agent_tasks.stepwise import StepInterpreter, format_instructions
from bench.agent_tasks.task import Json

_MAX_LIFETIME_S = 12 * 3600


def start(folder: Path, arguments: list[str]) -> None:
    """Run `serve` with these arguments in the background, and wait until it takes steps."""
    with (folder / "server.log").open("wb") as log:
        server = subprocess.Popen(
            [sys.executable, "-m", "bench.agent_tasks", "serve", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=build_environment(),
            start_new_session=True,
        )
    while not (folder / "player").exists():
        if server.poll() is not None:
            raise SystemExit(f"the server has exited: see {folder / 'server.log'}")
        time.sleep(0.1)


def read_instructions(folder: Path, part: int, part_count: int) -> str:
    total = int((folder / "task-count").read_text("utf-8"))
    return format_instructions((folder / "player").readlink() / "play", total, part, part_count)


def finish(folder: Path) -> None:
    """Have the run judged, and its server exit."""
    if not (folder / "results.json").exists():
        socket_client.send((folder / "player").readlink() / "socket", {"finish": True})


async def serve(options: RunOptions) -> None:
    finish_requested = asyncio.Event()
    judged = asyncio.Event()
    answered = asyncio.Event()

    async def answer(request: Json) -> str:
        if "steps" in request:
            return await interpreter.execute(request["steps"])
        finish_requested.set()
        await judged.wait()
        answered.set()
        return "Finished."

    with TemporaryDirectory(prefix="") as name:
        play = Path(name) / "play"
        play.write_text("#!/usr/bin/env python3\n" + Path(socket_client.__file__).read_text("utf-8"), "utf-8")
        play.chmod(0o700)
        async with open_run(options) as episodes:
            interpreter = StepInterpreter(episodes)
            with closing(await listen(play.with_name("socket"), answer)), suppress(TimeoutError):
                (options.folder / "task-count").write_text(str(len(episodes)), "utf-8")
                (options.folder / "player").symlink_to(play.parent)
                await asyncio.wait_for(finish_requested.wait(), _MAX_LIFETIME_S)
    judged.set()
    if finish_requested.is_set():
        await answered.wait()
