"""The measurement that each durable peer runs inside its namespaces. It needs only the standard library.

A *lane* is one workflow or conversation. It calls `tool` in a durable step, again and again, until the tool says stop.
So the start and the end of a workflow are not counted.
"""

import asyncio
import fcntl
import json
import os
import socket
import statistics
import struct
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from itertools import pairwise
from pathlib import Path
from typing import TypeVar

from bench.harness.processes import cpu_s_of

AT_ONCE = 100
LOOPBACK = "127.0.0.1"
STEP_TIMEOUT_S = 600
_START_S = 120.0
_SET_FLAGS, _UP = 0x8914, 1
"""SIOCSIFFLAGS and IFF_UP of Linux."""

T = TypeVar("T")
Lane = Callable[[str], Awaitable[int]]
"""Runs the lane with this name, and returns the number of its steps that have ended."""

_runs: dict[str, list[float]] = {}
_stopped: set[str] = set()


async def tool(lane: str) -> bool:
    """Notes the time, and says whether the lane goes on."""
    _runs[lane].append(time.perf_counter())
    return lane not in _stopped


async def when_ready(attempt: Callable[[], Awaitable[T]]) -> T:
    """Try until a server that is starting answers."""
    deadline = time.monotonic() + _START_S
    while True:
        try:
            return await attempt()
        except (OSError, RuntimeError):
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.1)


def _cpu_s() -> float:
    """Of all processes in the namespace: the client, and its server or processor."""
    return cpu_s_of(int(entry.name) for entry in Path("/proc").glob("[0-9]*"))


async def _window(lane: Lane, lanes: int, seconds: float) -> tuple[list[float], float, float]:
    """Run so many lanes. Returns the times of the calls in a warm window, and its seconds and CPU seconds."""
    names = [f"lane-{number}-of-{lanes}" for number in range(lanes)]
    _runs.update({name: [] for name in names})
    running = asyncio.gather(*map(lane, names))
    while not running.done() and not all(_runs[name] for name in names):
        await asyncio.sleep(0.05)
    await asyncio.sleep(seconds / 2)
    began_s, began_cpu_s = time.perf_counter(), _cpu_s()
    await asyncio.sleep(seconds)
    while not running.done() and sum(at >= began_s for name in names for at in _runs[name]) < 3 * lanes:
        await asyncio.sleep(0.25)  # a slow peer needs a longer window
    ended_s, cpu_s = time.perf_counter(), _cpu_s() - began_cpu_s
    _stopped.update(names)
    if await running != [len(_runs[name]) for name in names]:
        raise SystemExit("the tool did not run exactly once for each step")
    return sorted(at for name in names for at in _runs[name] if began_s <= at < ended_s), ended_s - began_s, cpu_s


async def _measure(peer: AbstractAsyncContextManager[Lane], seconds: float) -> None:
    async with peer as lane:
        alone, _, alone_cpu_s = await _window(lane, 1, seconds)
        at_once, at_once_s, at_once_cpu_s = await _window(lane, AT_ONCE, seconds)
        figures = {
            "call_ms": 1000 * statistics.median(later - sooner for sooner, later in pairwise(alone)),
            "calls_per_s": len(at_once) / at_once_s,
            "cpu_ms_alone": 1000 * alone_cpu_s / len(alone),
            "cpu_ms_at_once": 1000 * at_once_cpu_s / len(at_once),
        }
        Path("figures.json").write_text(json.dumps({name: round(value, 3) for name, value in figures.items()}))
        os._exit(0)  # the end of the first process ends all others in the namespace


def main(peer: AbstractAsyncContextManager[Lane]) -> None:
    """Measure the peer in the current folder, and write figures.json there. The argument is the window, in seconds."""
    if os.getpid() != 1 or [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise SystemExit("a durable peer runs only in namespaces of its own: use `python -m bench durable`")
    with socket.socket() as control:
        fcntl.ioctl(control, _SET_FLAGS, struct.pack("16sH22x", b"lo", _UP))
    asyncio.run(_measure(peer, float(sys.argv[1])))
