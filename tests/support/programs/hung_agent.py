"""An agent that closes beside a hung plain tool and a hung plain undo. Its effects are the files `*.effect`.

    python hung_agent.py async|blocking|atexit|blocked-loop|next

It prints `hung`, and closes after a line of input. `next` is the healthy replica that comes after it.
"""

import asyncio
import logging
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from epochfence import Fence, NotDone, fenced
from epochfence.agents import FenceAwayError

MODE = sys.argv[1]
hung = threading.Semaphore(0)


def hang():
    hung.release()
    threading.Event().wait()


def remove(undo):
    if MODE != "next":
        hang()
    Path(f"{undo.args['name']}.effect").unlink(missing_ok=True)


@fenced(undo=remove, timeout=3, settle=0, key="name")
def write(name: str) -> None:
    Path(f"{name}.effect").touch()
    if name == "tool":
        hang()
    raise TimeoutError


def call(fence, name):
    with fence.step(name, step=1, tool_call_id="a"), suppress(NotDone, FenceAwayError):
        write(name)


def get_stuck(fence):
    for name in ("tool", "undo"):
        threading.Thread(target=call, args=[fence, name], daemon=MODE in ("atexit", "blocked-loop")).start()
        hung.acquire()
    print("hung", flush=True)
    input()


async def main():
    async with Fence.open([write], close_timeout=1, name=None, tenant=None) as fence:
        await asyncio.to_thread(get_stuck, fence)


logging.basicConfig(level=logging.INFO)
if MODE == "async":
    asyncio.run(main())
elif MODE == "next":
    with Fence.start([write], name=None, tenant=None):
        while list(Path().glob("*.effect")):
            time.sleep(0.05)
else:
    fence = Fence.start([write], close_timeout=1, name=None, tenant=None)
    get_stuck(fence)
    if MODE == "blocked-loop":
        fence._bridge.call_soon(hang)
    if MODE != "atexit":
        fence.close()
