"""The agent of call_cost.py, which also runs with an earlier release. It needs Linux.

Its arguments are a folder, a kind of work and two sizes. It prints the CPU seconds of one call, its processor included.

    calls LANES CALLS        so many conversations at once, each with so many calls
    documents LANES CALLS    the same, with arguments and answers as an API has them
    rollback DEPTH TREES     a rollback of so many chains of nested calls
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from epochfence.agents import Fence, Undo, fenced
from epochfence.log.file.processor_launcher import fetch_processor_pid

_TIMEOUT_S = 600
_WARM_UP_CALLS = 30


async def no_undo(undo: Undo) -> None:
    """An undo."""


@fenced(undo=no_undo, timeout=_TIMEOUT_S)
async def echo(text: str) -> str:
    return text


@fenced(undo=no_undo, timeout=_TIMEOUT_S)
async def place_order(order: dict[str, Any], note: str) -> dict[str, Any]:
    return {"id": note, "status": "accepted", **order}


@fenced(undo=no_undo, timeout=_TIMEOUT_S)
async def nest(name: str, depth: int) -> None:
    if depth > 1:
        await nest(name, depth - 1)


async def call_echo(name: str) -> None:
    if await echo(name) != name:
        raise SystemExit("a call has a wrong answer")


async def call_with_document(name: str) -> None:
    items = [{"sku": f"{name}-{line}", "quantity": line, "price": 9.5} for line in range(5)]
    order = {"customer": {"name": "Café Müller", "city": "Köln"}, "items": items, "is_gift": False}
    if (await place_order(order, note=name))["items"] != items:
        raise SystemExit("a call has a wrong answer")


async def run_lane(fence: Fence, conversation: str, calls: int, call: Callable[[str], Awaitable[None]]) -> None:
    for step in range(calls):
        with fence.step(conversation, step=step, tool_call_id="call_0"):
            await call(f"{conversation}/{step}")


def cpu_s_so_far(processor: int) -> float:
    """The scheduler counts nanoseconds. /proc/PID/stat has only hundredths of a second."""
    threads = Path(f"/proc/{processor}/task").glob("*/schedstat")
    return time.process_time() + sum(int(file.read_text().split()[0]) for file in threads) / 1e9


async def measure(folder: Path, kind: str, width: int, length: int) -> float:
    log, call = folder / "log", call_with_document if kind == "documents" else call_echo
    async with Fence.open([echo, place_order, nest], connection=f"file:{log}", journal=folder / "journal") as fence:
        await run_lane(fence, "warm-up", _WARM_UP_CALLS, call)
        processor = fetch_processor_pid(log)
        assert processor is not None
        if kind == "rollback":
            await fence.rollback("warm-up")
            await run_lane(fence, "nested", length, lambda name: nest(name, width))
        before_s = cpu_s_so_far(processor)
        if kind != "rollback":
            await asyncio.gather(*(run_lane(fence, str(lane), length, call) for lane in range(width)))
        elif len((await fence.rollback("nested")).undone) != width * length:
            raise SystemExit("the rollback has left a call")
        return (cpu_s_so_far(processor) - before_s) / (width * length)


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))))
