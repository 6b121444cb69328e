"""A log in a file at one and at ten times the history: a start, the first undo without a journal, a day's archive, and
the memory of an archive and an import. Each day has the same number of calls. Prints one JSON object:

    python -m bench.calls.year
    python -m bench.calls.year --calls 300000 --no-memory
"""

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from bench.harness import machine
from bench.harness.processes import cpu_s_of
from bench.harness.report import positive
from epochfence.clients import Compensator, MemoryJournal, connect
from epochfence.clients.round_trip import new_id
from epochfence.engine.file import decider
from epochfence.log.file.messages import EventToAppend
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS, Cause, Orphans, Outcome, Policy
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

DAYS = 30, 300
_DAY_MS = 86_400_000
_AT_ONCE = 100


def fill(path: Path, days: int, each_day: int) -> None:
    """A log with the calls of so many past days, at noon of each. The oldest call still waits for its undo."""
    now_ms, ahead_ms = wall_clock_ms() - days * _DAY_MS - _DAY_MS // 2, wall_clock_ms() - decider.since_boot_ms()
    with mock.patch.multiple(decider, wall_clock_ms=lambda: now_ms, since_boot_ms=lambda: now_ms - ahead_ms):
        log = decider.Decider(path, Settings().topic_prefix, Parameters(RETAIN_UNTIL_ARCHIVED_MS), None)
        [owed] = log.decide([_said(_call("owed", now_ms))]).acks
        log.decide([_said(Timeout(new_id(), "owed", 1, owed.offset, Cause.DEADLINE, "bench", now_ms))])
        for day in range(days):
            for start in range(0, each_day, _AT_ONCE):
                call_ids = [f"{day}/{number}" for number in range(start, min(each_day, start + _AT_ONCE))]
                opened = log.decide([_said(_call(one, now_ms)) for one in call_ids]).acks
                log.decide([_said(_result(one, at.offset, now_ms)) for one, at in zip(call_ids, opened, strict=True)])
            now_ms += _DAY_MS
        log.close()


def _call(call_id: str, now_ms: int) -> ToolCall:
    terms = "", 60_000, Policy.COMPENSATE, Orphans.COMPENSATE, 8, "bench", "bench", now_ms
    return ToolCall(new_id(), call_id, "charge", os.urandom(64), *terms)


def _result(call_id: str, incarnation: int, now_ms: int) -> Result:
    return Result(new_id(), call_id, 1, incarnation, new_id(), Outcome.SUCCESS, os.urandom(64), "bench", now_ms)


def _said(event: Event) -> EventToAppend:
    return EventToAppend(
        0, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), event.call_id.encode(), encode_event(event)
    )


async def start_and_undo(path: Path, folder: Path, days: int) -> dict[str, float]:
    """The CPU times are those of this process and of the processor together."""

    def clocks() -> tuple[float, float]:
        processor = fetch_processor_pid(path)
        return time.perf_counter(), time.process_time() + cpu_s_of([] if processor is None else [processor])

    found: dict[str, float] = {}

    def note(name: str, began: tuple[float, float], more_cpu_s: float = 0.0) -> None:
        now_s, cpu_s = clocks()
        found.update({f"{name}, s": now_s - began[0], f"{name}, CPU s": cpu_s - began[1] + more_cpu_s})

    undone, began = asyncio.Event(), clocks()

    async def undo(_: object) -> None:
        undone.set()

    async with connect(f"file:{path}") as connection:
        note("start", began)
        began = clocks()
        async with Compensator(connection, {"charge": undo}, journal=MemoryJournal(), settle_ms=None):
            await undone.wait()
            note("first undo", began)
        began = clocks()
        cpu_s, _ = await asyncio.to_thread(_verb, path, "archive", str(folder), "--older-than", f"{days}d", "--apply")
        note("a day's archive", began, cpu_s)
    return found


def _verb(path: Path, *words: str) -> tuple[float, float]:
    """Run a command. Returns its CPU time in s, and its largest memory in MiB."""
    command = [sys.executable, "-m", "epochfence", *words, "--log", f"file:{path}"]
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        _, status, used = os.wait4(process.pid, 0)
    assert status == 0, command
    return used.ru_utime + used.ru_stime, used.ru_maxrss / (1 << (20 if sys.platform == "darwin" else 10))


def measure(folder: Path, days: int, each_day: int, *, with_memory: bool) -> dict[str, float]:
    """All figures for one history."""
    path, archive = folder / "agent.epochfence", folder / "archive"
    fill(path, days, each_day)
    found = {"calls": days * each_day, "file, MiB": path.stat().st_size / (1 << 20)}
    try:
        found |= asyncio.run(start_and_undo(path, archive, days))
        if with_memory:
            _verb(path, "audit", "export", str(folder / "backup"))
            found["import, CPU s"], found["import, MiB"] = _verb(folder / "restored", "import", str(folder / "backup"))
            whole = _verb(path, "archive", str(archive), "--older-than", "1d", "--apply")
            found["archive of all, CPU s"], found["archive of all, MiB"] = whole
    finally:
        if (processor := fetch_processor_pid(path)) is not None:
            os.kill(processor, signal.SIGTERM)
    return {name: round(value, 2) for name, value in found.items()}


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=positive, default=30_000, help="the calls of the longer history")
    parser.add_argument("--no-memory", action="store_true", help="leave out the import and the archive of all calls")
    options, found, busy = parser.parse_args(), {}, []
    for days in DAYS:
        with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
            busy.append(machine.busy_share())
            each_day = max(1, options.calls // DAYS[-1])
            found[f"{days} days"] = measure(Path(folder), days, each_day, with_memory=not options.no_memory)
    print(json.dumps({**found, "conditions": machine.conditions(busy)}, indent=2))


if __name__ == "__main__":
    main()
