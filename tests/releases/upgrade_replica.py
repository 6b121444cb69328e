"""An agent replica that calls fenced tools until SIGTERM. It runs under this version and under 0.6.0.

    python upgrade_replica.py NAME BOOTSTRAP_OR_FILE PREFIX

The backend is the directory `rows`. Each write creates a new file, so a doubled effect is visible. Each order is a
conversation, and each line of the output is an order and what its caller was told: `done` or `not_done`.
"""

import asyncio
import itertools
import signal
import sys
import uuid
from pathlib import Path

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.settings import load_settings

ROWS = Path("rows")


def insert(order):
    (ROWS / f"{order}.{this_call().uuid}.{uuid.uuid4()}").touch()


def delete(undo):
    for row in ROWS.glob(f"*.{undo.uuid}.*"):
        row.unlink(missing_ok=True)


def find(call):
    return "found" if any(ROWS.glob(f"*.{call.uuid}.*")) else None


@fenced(undo=delete, timeout=60)
async def timely(order: str) -> str:
    insert(order)
    return "booked"


@fenced(undo=delete, timeout=1, settle=0)
async def late(order: str) -> str:
    await asyncio.sleep(2)
    insert(order)
    return "booked"


@fenced(undo=delete, lookup=find, in_doubt="finish", timeout=60, settle=0)
async def lost(order: str) -> str:
    insert(order)
    raise ConnectionResetError


TOOLS = [timely, late, lost]


async def main(name, log, prefix):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    ROWS.mkdir(exist_ok=True)

    async def place_orders(tool):
        for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
            order = f"{name}-{tool.__name__}-{number}"
            with fence.step(order, step=1, tool_call_id="a"):
                try:
                    await tool(order)
                except NotDone:
                    print(order, "not_done", flush=True)
                else:
                    print(order, "done", flush=True)
            await asyncio.sleep(0.2)  # leaves CPU time for the processes that start

    settings = load_settings(**{"log" if log.startswith("file:") else "bootstrap_servers": log}, topic_prefix=prefix)
    async with Fence.open(TOOLS, connection=settings, name=None) as fence:
        await asyncio.gather(*map(place_orders, TOOLS))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:4]))
