"""The round trips, function calls and searches of a `ToolLoop` turn. They also hold on a busy machine.

python -m bench counts
"""

import asyncio
import statistics
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any, get_args
from unittest.mock import patch

from bench.harness.contestants import ours
from bench.harness.processes import running
from bench.harness.report import Cell, table
from bench.harness.stage import Stage, broker, new_stage
from bench.turns.chats import Kept, LoopChat, answer_call, fenced_book, new_id, reply_with_calls
from bench.turns.latency import WITH_IDS
from epochfence import __version__
from epochfence.agents import Fence
from epochfence.clients import Connection, connect
from epochfence.clients.ledgers import Ledgers
from epochfence.engine.hot_path import get_hot_path_mode

_SAMPLES = 5
_WINDOWED_SAMPLES = 11
"""The first two turns still have a long reply in their window, and a background timer can add work to any other."""
_CALLS_OF_A_REPLY = 20
_SEARCHES = ("_fetch_decision", "_fetch_tool_call", "_fetch_decisions_before", "_fetch_decisions_near")
_DECISIONS_BETWEEN_TURNS = 100
"""Too many for one search to find the entries of two turns."""
_DECISIONS_UNTIL_OLD = 4_500
"""More than a new connection reads into its cache."""

Counts = dict[str, int]


async def work_of(action: Callable[[], Awaitable[None]], sample_count: int = _SAMPLES) -> tuple[int, int]:
    """The median socket writes and function calls of the event loop's thread. On a file, a write is a round trip."""
    samples: list[Counter[str]] = []

    def count(frame: FrameType, event: str, function: Any) -> None:
        if event == "call":
            samples[-1]["calls"] += 1
        elif event == "c_call" and getattr(function, "__qualname__", "") == "socket.send":
            samples[-1]["writes"] += frame.f_code.co_name != "_write_to_self"

    for _ in range(sample_count):
        samples.append(Counter())
        sys.setprofile(count)
        try:
            await action()
        finally:
            sys.setprofile(None)
    writes, calls = (statistics.median_low(sample[name] for sample in samples) for name in ("writes", "calls"))
    return writes, calls


async def round_trips(chat: LoopChat, calls: int) -> int:
    await chat.turn(1)
    writes, _ = await work_of(lambda: chat.turn(calls))
    return writes


async def _work_of_turn(chat: LoopChat, earlier_calls: int) -> int:
    for _ in range(earlier_calls // _CALLS_OF_A_REPLY):
        await chat.turn(_CALLS_OF_A_REPLY)
    _, function_calls = await work_of(lambda: chat.turn(1), _WINDOWED_SAMPLES)
    return function_calls


async def _work_of_later_call(chat: LoopChat, earlier_turns: int) -> int:
    for _ in range(earlier_turns):
        await chat.turn(1)
    turn = new_id()
    loop, messages = chat.begin(turn)
    assert loop is not None
    await loop.restore()
    seats = [new_id() for _ in range(_SAMPLES + 1)]
    messages.append(reply_with_calls(seats))

    async def next_call() -> None:
        messages.append(await answer_call(loop, seats.pop(0), turn))

    await next_call()
    _, function_calls = await work_of(next_call)
    return function_calls


async def on_file(path: Path, few: bool) -> Counts:
    counts = {}
    async with Fence.open([fenced_book], connection=f"file:{path}") as fence:
        counts["round trips, no call"] = await round_trips(LoopChat(fence), 0)
        counts["round trips, one call"] = await round_trips(LoopChat(fence), 1)
        for calls in (20, 40 if few else 1_000):
            work = await _work_of_turn(LoopChat(fence, "window"), calls)
            counts[f"function calls, windowed turn after {calls:,} calls"] = work
        for turns in (2, 4 if few else 200):
            work = await _work_of_later_call(LoopChat(fence), turns)
            counts[f"function calls, a reply's later call after {turns} turns"] = work
    return counts


async def _add_other_decisions(connection: Connection, decisions: int) -> None:
    ledgers = Ledgers(connection, "bench", answer_timeout_ms=120_000)
    await asyncio.gather(*(ledgers.head(new_id()) for _ in range(decisions)))


async def _searches_of_turn(connection: Connection, chat: LoopChat) -> int:
    with ExitStack() as stack:
        spies = [
            stack.enter_context(patch.object(connection, name, wraps=getattr(connection, name))) for name in _SEARCHES
        ]
        await chat.turn(1)
    return sum(spy.call_count for spy in spies)


async def on_kafka(stage: Stage, few: bool) -> Counts:
    """The searches of a new fence for the next turn of an old chat: the most for any way to keep its history."""
    lengths = (2, 4) if few else (10, 40)
    async with (
        connect(stage.settings) as connection,
        Fence.open([fenced_book], connection=connection, name=None) as fence,
    ):
        chats = [(length, LoopChat(fence, kept)) for length in lengths for kept in get_args(Kept)]
        for number in range(max(lengths)):
            await asyncio.gather(*(chat.turn(1) for length, chat in chats if number < length))
            await _add_other_decisions(connection, _DECISIONS_BETWEEN_TURNS)
        await _add_other_decisions(connection, _DECISIONS_UNTIL_OLD)
    counts: Counts = {}
    async with (
        connect(stage.settings) as connection,
        Fence.open([fenced_book], connection=connection, name=None) as fence,
    ):
        for length, chat in chats:
            chat.fence = fence
            searches = await _searches_of_turn(connection, chat)
            print(f"{searches} searches after {length} calls, history: {chat.kept}", flush=True)
            name = f"searches, resuming after {length} calls"
            counts[name] = max(searches, counts.get(name, 0))
    return counts


def measure(bootstrap: str, directory: Path, few: bool) -> dict[str, Counts]:
    """The counts, under the name that earlier results have for a chat with turn ids."""
    stage = new_stage("counts", bootstrap, partitions=1)
    with running("processor", ours(1).command(stage, directory), directory):
        counts = asyncio.run(on_file(directory / new_id(), few))
        counts |= asyncio.run(on_kafka(stage, few))
    return {WITH_IDS: counts}


def section(rounds: int, few: bool) -> str:
    """For the page. Counts need no rounds."""
    with broker() as (bootstrap, directory):
        counts = measure(bootstrap, directory, few)
    rows: list[list[Cell]] = [[name, *(own[name] for own in counts.values())] for name in counts[WITH_IDS]]
    return f"{table(['count', *counts], rows)}\nCounted with epochfence {__version__}, hot path {get_hot_path_mode()}."
