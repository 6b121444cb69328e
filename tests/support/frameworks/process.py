"""An agent's program, which is killed where it is told.

    python -m tests.support.frameworks.process FRAMEWORK FOLDER LOG KILL

The first one begins a conversation; the next ones go on with it. FOLDER holds all that outlives a process: what the
framework keeps, the fence's journal, and the seats that are taken. KILL is "before", "inside" or "after" the tool, or
"never". The last line that it prints is what the model was told, as JSON.
"""

import asyncio
import json
import os
import signal
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

from epochfence.agents import Fence, Undo, this_call
from epochfence.settings import load_settings
from tests.support.frameworks import conversation_on
from tests.support.frameworks.conversation import Seats


def die() -> None:
    """Without a word."""
    os.kill(os.getpid(), signal.SIGKILL)


class KeptSeats(Seats):
    """A file for each seat that is taken."""

    def __init__(self, folder: Path, kill: str) -> None:
        super().__init__()
        self.folder = folder
        self.kill = kill

    def _of(self, key: str) -> Path:
        return self.folder / f"{sha256(key.encode()).hexdigest()}.seat"

    async def take(self, seat: int, wait: float, fails: bool) -> str:
        if self.kill == "before":
            die()
        self._of(this_call().idempotency_key).write_text(str(seat))
        if self.kill == "inside":
            die()
        return f"seat {seat} is yours"

    async def free(self, undo: Undo) -> None:
        self._of(undo.key).unlink(missing_ok=True)


def die_with_the_answer(fence: Fence) -> None:
    """The tool's answer is on record, and the framework has not heard it."""
    around = fence.around

    async def answered(*args: Any, **named: Any) -> None:
        await around(*args, **named)
        die()

    fence.around = answered  # type: ignore[method-assign]


async def main(framework: str, folder: Path, log: str, kill: str) -> None:
    """See the module. `log`: an address, and for a cluster the prefix of the topics."""
    address, _, prefix = log.partition("#")
    settings = address if not prefix else load_settings(bootstrap_servers=address, topic_prefix=prefix)
    begun = folder / "begun"
    timeout = 30 if kill == "after" else 3  # a busy machine may need some seconds for a call that ends in time
    conversation = conversation_on(framework, KeptSeats(folder, kill), folder=folder, timeout=timeout, name=framework)
    async with Fence.open(
        [conversation.book], connection=settings, journal=folder / "journal", name=None, tenant=None
    ) as fence:
        if kill == "after":
            die_with_the_answer(fence)
        asks = [("call_0", {"seat": 12})]
        if begun.exists() and conversation.resumes_runs:
            told = await conversation.resume(fence, "done")
        else:
            begun.touch()
            told = await conversation.turn(fence, asks, "done")
        print(json.dumps(told), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:]))
