"""A lane of fenced calls, with an undo, a journal and a log in a file. The second argument may be `finish`."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

from bench.calls.durable import lanes
from epochfence.agents import Fence, fenced


async def undo(call: object) -> None:
    """No call is given up, so this never runs."""
    raise SystemExit("a call was undone")


_FINISHES = sys.argv[2:] == ["finish"]


@fenced(
    undo=undo,
    timeout=lanes.STEP_TIMEOUT_S,
    in_doubt="finish" if _FINISHES else "undo",
    idempotent=_FINISHES,
    failed=None,
)
async def step(lane: str) -> bool:
    """The tool. Its False ends the lane, and is no failure."""
    return await lanes.tool(lane)


@asynccontextmanager
async def started() -> AsyncIterator[lanes.Lane]:
    """The fence starts its processor."""
    async with Fence.open([step], connection=f"file:{Path('log').resolve()}", journal="journal.sqlite") as fence:

        async def lane(name: str) -> int:
            for steps in count(1):
                with fence.step(name, step=steps, tool_call_id="call_0"):
                    if not await step(name):
                        break
            return steps

        yield lane


if __name__ == "__main__":
    lanes.main(started())
