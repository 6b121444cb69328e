"""A log in a file: the time of a fenced call that does nothing, how many run in a second, and the time of a start.

One client, and the processor that it starts.

    python -m bench file
"""

import asyncio
import os
import signal
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.report import Cell, count, figure, table
from epochfence.clients import Committed, Planner, ToolRun, connect
from epochfence.engine.file.decider import Decider
from epochfence.log.file.messages import EventToAppend
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event, Result, ToolCall
from epochfence.protocol.vocabulary import Orphans, Outcome, Policy
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

ONE_BY_ONE = 1_000
AT_ONCE = 100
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
                for one, taken in zip(call_ids, opened.acks, strict=True)
            ]
        )
    decider.close()


def _call(call_id: str, now_ms: int) -> ToolCall:
    policies = Policy.COMPENSATE, Orphans.REPORT
    return ToolCall(f"o{call_id}", call_id, "bench", b"x" * 64, "", 60_000, *policies, 8, "gateway", "bench", now_ms)


def _said(event: Event) -> EventToAppend:
    return EventToAppend(
        0, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), event.call_id.encode(), encode_event(event)
    )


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


async def measure(path: Path, calls: int) -> dict[str, float]:
    """Calls on the log at `path`, which a processor has to be started for."""
    began = time.perf_counter()
    async with (
        connect(f"file:{path}") as connection,
        Planner(connection, "bench", compensated_elsewhere=True) as planner,
    ):
        start_s = time.perf_counter() - began
        took = []
        for _ in range(calls):
            before = time.perf_counter()
            assert isinstance(await planner.run(nothing), Committed)
            took.append(time.perf_counter() - before)

        async def some() -> None:
            for _ in range(calls // 10):
                assert isinstance(await planner.run(nothing), Committed)

        before = time.perf_counter()
        await asyncio.gather(*(some() for _ in range(AT_ONCE)))
        rate = AT_ONCE * (calls // 10) / (time.perf_counter() - before)
        processor = fetch_processor_pid(path)
        assert processor is not None
        memory_kib = int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(processor)]))
        os.kill(processor, signal.SIGKILL)
        before = time.perf_counter()
        assert isinstance(await planner.run(nothing), Committed)
        after_kill_s = time.perf_counter() - before
    return {
        "start, s": start_s,
        "call p50, ms": quantiles(took)["p50"],
        "p99, ms": quantiles(took)["p99"],
        f"calls/s, {AT_ONCE} at once": rate,
        "call after `kill -9` of the processor, s": after_kill_s,
        "processor's memory, MiB": memory_kib / 1024,
    }


def section(rounds: int, few: bool) -> str | None:
    """For the page: a row for an empty log, and one for a full log. None on a busy machine."""
    rows: list[list[Cell]] = []
    busy = []
    found: dict[int, list[dict[str, float]]] = {0: [], 2_000 if few else 100_000: []}
    for calls, mine in found.items():
        for _ in range(rounds):
            with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
                path = Path(folder) / "agent.epochfence"
                fill(path, calls)
                busy.append(machine.busy_share())
                disk = {"file, MiB": path.stat().st_size / (1 << 20), "one sync of the disk, ms": sync_ms(Path(folder))}
                mine.append({**disk, **asyncio.run(measure(path, ONE_BY_ONE // (20 if few else 1)))})
    if not machine.was_quiet(busy):
        return None
    names = list(found[0][0])
    for calls, mine in found.items():
        rows.append([calls, *(figure(one[name] for one in mine) for name in names)])
    return f"{table(['calls in the log', *names], rows)}\n{count(rounds, 'round')}. {machine.conditions(busy)}"
