"""The processor beside that of the last release, both compiled: on several inputs, and at a start with many calls.

It is the section `release` of the page:

    python -m bench release
"""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from bench.harness import earlier_release, machine, made_table
from bench.harness.backlog import Backlog, fill
from bench.harness.beside_release import THIS_VERSION, Figures, row
from bench.harness.contestants import Contestant, ours, released, without_sha
from bench.harness.processes import running
from bench.harness.report import Cell, count, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.workload import FENCED, LARGE, SMALL
from bench.processor.throughput import work_off

_EVENTS = {SMALL: 300_000, FENCED: 200_000, LARGE: 60_000}
_CALLS = 300_000


def contestants() -> list[Contestant]:
    """One worker of each, the release first."""
    return [replace(released(1), name=earlier_release.RELEASE), replace(ours(1), name=THIS_VERSION)]


def measure_cpu_us(backlog: Backlog, who: Contestant, directory: Path) -> float | None:
    """For each event, from the moment when the worker is ready."""
    backlog.stage.clear_outputs()
    first, *_, last = work_off(backlog, who, directory)
    return None if first.cpu_s is None or last.cpu_s is None else (last.cpu_s - first.cpu_s) / backlog.events * 1e6


def compare_cpu(who: list[Contestant], backlogs: list[Backlog], rounds: int, directory: Path) -> Figures:
    """Both run at once, each on its own copy of the inputs, so that a change of the machine's speed meets both."""
    figures: Figures = {one.name: [] for one in who}
    for _ in range(rounds):
        with ThreadPoolExecutor() as threads:
            for one, cpu_us in zip(who, threads.map(measure_cpu_us, backlogs, who, [directory] * 2), strict=True):
                figures[one.name].append(cpu_us)
                print(f"{backlogs[0].mix.name}, {one.name}: {cpu_us or 0:.1f} µs of CPU an event", flush=True)
    return figures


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


def section(rounds: int, few: bool) -> str:
    """For the page."""
    who, share = contestants(), 25 if few else 1
    rows: list[list[Cell]] = []
    with broker() as (bootstrap, directory):
        busy = [machine.busy_share()]
        for mix, events in _EVENTS.items():
            backlogs = [fill(new_stage("release", bootstrap), mix, events // share) for _ in who]
            rows.append(row(f"{mix.name}, CPU µs/event", compare_cpu(who, backlogs, rounds, directory)))
            if mix is SMALL and machine.can_hide_sha_instructions():
                figures = compare_cpu(list(map(without_sha, who)), backlogs, rounds, directory)
                rows.append(row("the same with the SHA instructions hidden", figures))
        seconds, sizes = starts(who, _CALLS // share, rounds, bootstrap, directory)
        busy.append(machine.busy_share())
    if machine.was_quiet(busy):
        rows.append(row(f"start with {_CALLS // share:,} closed calls, s", seconds))
    rows.append(row("memory of a closed call, bytes", sizes))
    said = f"{count(rounds, 'round')}. {machine.conditions(busy, if_busy='so trust only the ratios')}"
    return f"{table(['one worker', *(one.name for one in who), 'ratio'], rows)}\n{said}"
