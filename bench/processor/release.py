"""The processor beside that of the last release, both compiled: on fenced calls, and at a start with many closed calls.

It is the section `release` of the page:

    python -m bench release
"""

import time
from dataclasses import replace
from pathlib import Path

from bench.harness import earlier_release, machine, made_table
from bench.harness.contestants import Contestant, ours, released
from bench.harness.processes import running
from bench.harness.report import Cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.workload import FENCED, SMALL
from bench.processor.throughput import Run, bench

_EVENTS = 300_000
_CALLS = 300_000

Figures = dict[str, list[float | None]]
"""A figure of each round, by the name of the program."""


def contestants() -> list[Contestant]:
    """One worker of each, the release first."""
    return [replace(released(1), name=earlier_release.RELEASE), replace(ours(1), name="this version")]


def start(who: Contestant, stage: Stage, directory: Path) -> tuple[float, int]:
    """The seconds until it is ready, and its bytes of memory then. They are 0 where there is no /proc."""
    began_s = time.monotonic()
    with running(who.name, who.command(stage, directory), directory, who.readies, who.environment) as process:
        return time.monotonic() - began_s, process.resident_bytes() or 0


def starts(who: list[Contestant], calls: int, rounds: int, bootstrap: str, directory: Path) -> tuple[Figures, Figures]:
    """The seconds of a start with so many closed calls, and the bytes that each call adds to an empty processor."""
    empty, full = new_stage("release", bootstrap), new_stage("release", bootstrap)
    made_table.write(empty, 0, closed=True, body_bytes=SMALL.body_bytes)
    made_table.write(full, calls, closed=True, body_bytes=SMALL.body_bytes)
    empty_bytes = {one.name: start(one, empty, directory)[1] for one in who}
    measured: dict[str, list[tuple[float, int]]] = {one.name: [] for one in who}
    for _ in range(rounds):
        for one in who:
            measured[one.name].append(start(one, full, directory))
            print(f"start, {one.name}: {measured[one.name][-1][0]:.1f} s", flush=True)
    seconds: Figures = {name: [ready_s for ready_s, _ in own] for name, own in measured.items()}
    sizes: Figures = {name: [(size - empty_bytes[name]) / calls for _, size in own] for name, own in measured.items()}
    return seconds, sizes


def row(what: str, figures: Figures) -> list[Cell]:
    """The figures of the release and of this version, and the second one divided by the first, round by round."""
    earlier, now = figures.values()
    ratios = [mine / theirs if mine and theirs else None for theirs, mine in zip(earlier, now, strict=True)]
    return [what, figure(earlier), figure(now), figure(ratios)]


def _of_runs(runs: list[Run], field: str) -> Figures:
    names = dict.fromkeys(run.who for run in runs)
    return {name: [getattr(run, field) for run in runs if run.who == name] for name in names}


def section(rounds: int, few: bool) -> str:
    """For the page."""
    who = contestants()
    events, calls = (_EVENTS // 25, _CALLS // 25) if few else (_EVENTS, _CALLS)
    with broker() as (bootstrap, directory):
        runs = bench([(one, FENCED) for one in who], events, rounds, bootstrap, directory)
        seconds, sizes = starts(who, calls, rounds, bootstrap, directory)
        busy = [*(run.busy_share for run in runs), machine.busy_share()]
    rows = [row("fenced calls, CPU µs/event", _of_runs(runs, "cpu_us_per_event"))]
    if machine.was_quiet(busy):
        rows.append(row("fenced calls, warm events/s", _of_runs(runs, "events_per_s")))
        rows.append(row(f"start with {calls:,} closed calls, s", seconds))
    rows.append(row("memory of a closed call, bytes", sizes))
    said = f"{count(rounds, 'round')} of {events:,} events. {machine.conditions(busy)}"
    return f"{table(['one worker', *(one.name for one in who), 'ratio'], rows)}\n{said}"
