"""A log in a file: the time of a fenced call that does nothing, how many run in a second, and the time of a start.

One client, and the processor that it starts. Prints one JSON object. Run by `make bench`; by hand:

    python -m bench.file_log --calls 100000
"""

import argparse
import asyncio
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from bench import machine, report
from bench.client_latency import quantiles
from epochfence.clients import Committed, Planner, connect
from epochfence.clients.handlers import ToolRun
from epochfence.engine.file.decider import Decider
from epochfence.log.file.messages import Said
from epochfence.log.file.starting import processor_at
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event, Result, ToolCall
from epochfence.protocol.vocabulary import Orphans, Outcome, Policy
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

ONE_BY_ONE = 1_000
AT_ONCE = 100
ROUNDS = 7
_BATCH = 1_000
_SYNCS = 200


async def nothing(run: ToolRun) -> bytes:
    """A tool."""
    return b""


def fill(path: Path, calls: int) -> None:
    """A log with so many calls that are committed."""
    decider = Decider(path, Settings().topic_prefix, Parameters(), None)
    now_ms = time.time_ns() // 1_000_000
    for start in range(0, calls, _BATCH):
        call_ids = [f"call-{number}" for number in range(start, min(calls, start + _BATCH))]
        opened = decider.decide([_said(_call(one, now_ms)) for one in call_ids])
        decider.decide(
            [
                _said(Result(f"r{one}", one, 1, taken.offset, f"e{one}", Outcome.SUCCESS, b"y" * 64, "bench", now_ms))
                for one, taken in zip(call_ids, opened.taken, strict=True)
            ]
        )
    decider.close()


def _call(call_id: str, now_ms: int) -> ToolCall:
    policies = Policy.COMPENSATE, Orphans.REPORT
    return ToolCall(f"o{call_id}", call_id, "bench", b"x" * 64, "", 60_000, *policies, 8, "gateway", "bench", now_ms)


def _said(event: Event) -> Said:
    return Said(0, INPUT_TOPICS.index(TOPIC_OF_EVENT[type(event)]), event.call_id.encode(), encode_event(event))


def sync_ms(folder: Path) -> float:
    """The median time of a sync of the disk, which a decision takes at least."""
    took = []
    with (folder / "synced").open("wb", buffering=0) as file:
        for _ in range(_SYNCS):
            file.write(b"x" * 8192)
            began = time.perf_counter()
            os.fsync(file.fileno())
            took.append(time.perf_counter() - began)
    return round(statistics.median(took) * 1000, 2)


async def measure(path: Path) -> dict[str, Any]:
    """Calls on the log at `path`, which a processor has to be started for."""
    began = time.perf_counter()
    async with (
        connect(f"file:{path}") as connection,
        Planner(connection, "bench", compensated_elsewhere=True) as planner,
    ):
        start_s = time.perf_counter() - began
        took = []
        for _ in range(ONE_BY_ONE):
            before = time.perf_counter()
            assert isinstance(await planner.run(nothing), Committed)
            took.append(time.perf_counter() - before)

        async def some() -> None:
            for _ in range(ONE_BY_ONE // 20):
                assert isinstance(await planner.run(nothing), Committed)

        rates = []
        for _ in range(ROUNDS):
            before = time.perf_counter()
            await asyncio.gather(*(some() for _ in range(AT_ONCE)))
            rates.append(round(AT_ONCE * (ONE_BY_ONE // 20) / (time.perf_counter() - before)))
        processor = processor_at(path)
        assert processor is not None
        memory_kib = int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(processor)]))
        os.kill(processor, signal.SIGKILL)
        before = time.perf_counter()
        assert isinstance(await planner.run(nothing), Committed)
        after_kill_s = time.perf_counter() - before
    return {
        "start_s": round(start_s, 2),
        "call_ms": quantiles(took),
        "calls_per_s": statistics.median(rates),
        "rounds_calls_per_s": rates,
        "memory_bytes": memory_kib << 10,
        "after_kill_s": round(after_kill_s, 2),
    }


def bench(sizes: list[int]) -> list[dict[str, Any]]:
    """A row for each number of calls that the log has before."""
    rows = []
    for calls in sizes:
        with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
            path = Path(folder) / "agent.epochfence"
            fill(path, calls)
            row = {"calls": calls, "file_bytes": path.stat().st_size, "sync_ms": sync_ms(Path(folder))}
            rows.append({**row, **asyncio.run(measure(path))})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, action="append", help="in the log before; 0 and 100,000 if left out")
    parser.add_argument("--write", action="store_true", help="into docs/performance.md")
    given = parser.parse_args()
    rows = bench(given.calls or [0, 100_000])
    print(json.dumps(rows))
    if given.write:
        report.write_file(rows, machine.described())


if __name__ == "__main__":
    main()
