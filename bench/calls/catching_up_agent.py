"""The agent of catch_up.py. Its arguments are the broker, the topic prefix and a number of calls.

It prints one line of JSON, with all times in seconds.
"""

import asyncio
import json
import sys
import time
import uuid
from collections.abc import Awaitable, Callable

from epochfence.agents import Fence, fenced
from epochfence.settings import load_settings


@fenced(undo=None, key=None, timeout=120)
async def notify(text: str) -> None:
    """A tool without an undo, which may run during the catch-up."""


@fenced(undo=lambda undo: None, timeout=120)
async def book(text: str) -> None:
    """A tool with an undo, which waits for the end of the catch-up."""


async def time_call(fence: Fence, tool: Callable[[str], Awaitable[None]]) -> float:
    text = uuid.uuid4().hex
    began_s = time.perf_counter()
    with fence.step(text, step=1, tool_call_id="call_0"):
        await tool(text)
    return time.perf_counter() - began_s


async def measure(bootstrap: str, prefix: str, calls: int) -> dict[str, list[float]]:
    settings = load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix)
    async with Fence.open([notify, book], connection=settings, name=None) as fence:
        waiting = asyncio.create_task(time_call(fence, book))
        first_s = await time_call(fence, notify)
        during = [await time_call(fence, notify) for _ in range(2)]
        while not waiting.done():
            during.append(await time_call(fence, notify))
        after = [await time_call(fence, notify) for _ in range(calls)]
        return {"first": [first_s], "first with an undo": [await waiting], "during": during, "after": after}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(sys.argv[1], sys.argv[2], int(sys.argv[3])))))
