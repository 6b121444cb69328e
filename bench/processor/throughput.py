"""How many events a second: a backlog on one broker, worked off by each contestant in turn, round by round.

All of them read the same inputs and write the same topic. They are measured from outside, by the last stable offset of
`decisions`. Only the second half of a run counts, so that a JVM is warm. CPU time is that of the contestant's
processes, and is the steadier figure on a machine that others use too. After each run all its decisions are checked.

    python -m bench.processor.throughput [--mix small] [--rounds 3] [--only epochfence] [--settings] [--parts]
"""

import argparse
import json
import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from bench.harness import machine, registry
from bench.harness.backlog import Backlog, fill
from bench.harness.contestants import (
    WITH_REGISTRY,
    WITHOUT_SHA,
    Contestant,
    kafka_streams,
    ours,
    pass_through,
    profiled,
    with_registry,
    without_sha,
)
from bench.harness.processes import running
from bench.harness.report import Cell, cell, count, figure, full_range, positive, table
from bench.harness.stage import broker, new_stage
from bench.harness.watching import Look, second_half, wait_until_decided
from bench.harness.workload import FENCED, HUGE, LARGE, REGISTERED, SMALL, Mix
from bench.processor import agreement

MIXES = {"small": SMALL, "large": LARGE, "huge": HUGE, "fenced": FENCED}
EVENTS = {SMALL: 2_000_000, LARGE: 800_000, HUGE: 40_000, FENCED: 500_000}
"""The JVM is warm after half of these. With HUGE it would need 13 GB of inputs, so Kafka Streams does not take part.
It knows no ledgers, so it does not take part with FENCED either."""
_WARM_UP_RUNS = 3
"""A new broker uses more CPU in its first runs, which would put the first contestant at a disadvantage."""

Entry = tuple[Contestant, Mix]
Rounds = dict[str, list[float]]
"""By the name of a contestant: its figure in each round. It is empty if there is no such figure."""


@dataclass(frozen=True)
class Run:
    """One contestant working off one backlog once. The figures are those of the second half."""

    who: str
    mix: str
    events: int
    events_per_s: float
    cpu_us_per_event: float | None
    busy_share: float
    """Of the cores, with other work, just before the run."""


def work_off(backlog: Backlog, who: Contestant, directory: Path) -> list[Look]:
    """The stage's outputs must be empty. Raises SystemExit if it does not get through, or if its outputs are wrong."""
    with running(who.name, who.command(backlog.stage, directory), directory, 1, who.environment) as process:
        looks = wait_until_decided(backlog.stage, process, backlog.events)
    backlog.check(who.name, who.decides)
    return looks


def count_events(backlog: Backlog, first: Look, last: Look) -> float:
    """From a look until the run's last one. Markers of transactions are offsets too."""
    return (last.offset - first.offset) * backlog.events / last.offset


def measure(backlog: Backlog, who: Contestant, directory: Path) -> Run:
    backlog.stage.clear_outputs()
    busy = machine.busy_share()
    first, last = second_half(work_off(backlog, who, directory))
    counted = count_events(backlog, first, last)
    cpu_us = None if first.cpu_s is None or last.cpu_s is None else (last.cpu_s - first.cpu_s) / counted * 1e6
    return Run(who.name, backlog.mix.name, backlog.events, counted / (last.at_s - first.at_s), cpu_us, busy)


def bench(entries: list[Entry], events: int, rounds: int, bootstrap: str, directory: Path) -> list[Run]:
    """All runs: the contestants one after the other, round by round, each on so many events of its mix."""
    mixes = dict.fromkeys(mix for _, mix in entries)
    backlogs = {mix: fill(new_stage("bench", bootstrap), mix, events) for mix in mixes}
    first_mix = next(iter(mixes))
    if events >= EVENTS[first_mix]:  # a shorter run is not warm anyway
        for _ in range(_WARM_UP_RUNS):
            uncounted = measure(backlogs[first_mix], ours(2), directory)
            print(f"warm-up: {describe(uncounted)}", flush=True)
    runs = []
    for who, mix in entries * rounds:
        runs.append(measure(backlogs[mix], who, directory))
        print(describe(runs[-1]), flush=True)
    return runs


def describe(run: Run) -> str:
    """A line for a person who waits."""
    cpu = "" if run.cpu_us_per_event is None else f", {run.cpu_us_per_event:.1f} µs of CPU an event"
    return f"{run.mix}, {run.who}: {run.events_per_s:,.0f}/s{cpu}, other load {run.busy_share:.0%}"


def contestants(mix: Mix) -> list[Contestant]:
    """Those of the page, in the order of a round. Each program has a worker or a thread for each of two cores."""
    if mix is SMALL:
        hidden = [without_sha(ours(2))] if machine.can_hide_sha_instructions() else []
        return [pass_through(), ours(2), *hidden, kafka_streams(2)]
    if mix is LARGE:
        return [ours(2), kafka_streams(2)]
    return [pass_through(), ours(2)]


def all_contestants(mix: Mix) -> list[Contestant]:
    """Also with one worker or thread, and with the commit interval of Kafka Streams."""
    streams = [kafka_streams(1), kafka_streams(2)] if mix in (SMALL, LARGE) else []
    return [pass_through(), ours(1), ours(2), ours(2, 1_000), *streams]


def other_settings() -> list[Contestant]:
    """Kafka Streams with the settings of the page, and with one of them changed."""
    changes: list[dict[str, Any]] = [{}, {"commit_interval_ms": 100}, {"cache": True}, {"collector": "G1"}]
    return [replace(kafka_streams(1, **change), name=f"Kafka Streams, 1 thread {change}") for change in changes]


def section(mix: Mix, rounds: int, few: bool) -> str:
    """For the page. First the decisions of the two programs are compared field by field."""
    with broker() as (bootstrap, directory):
        if mix is not HUGE:
            agreement.demand(new_stage("agreement", bootstrap), mix, agreement.EVENTS, directory)
        entries = [(who, mix) for who in contestants(mix)]
        runs = bench(entries, EVENTS[mix] // (50 if few else 1), rounds, bootstrap, directory)
    return render(runs)


def framing_section(rounds: int, few: bool) -> str:
    """For the page: the small events in the default framing and in Confluent's."""
    with broker() as (bootstrap, directory), registry.serving() as url:
        entries: list[Entry] = []
        for who in (ours(2), kafka_streams(2)):
            entries += [(who, SMALL), (with_registry(who, url), REGISTERED)]
        runs = bench(entries, EVENTS[SMALL] // (50 if few else 1), rounds, bootstrap, directory)
    return render(runs)


def render(runs: list[Run]) -> str:
    """The table of the runs on one mix, and the ratio of each program in its best row."""
    busy = [run.busy_share for run in runs]
    names = list(dict.fromkeys(run.who for run in runs))
    cpus: Rounds = {name: [] for name in names}
    rates: Rounds = {name: [] for name in names}
    for run in runs:
        if run.cpu_us_per_event is not None:
            cpus[run.who].append(run.cpu_us_per_event)
        if machine.was_quiet(busy):
            rates[run.who].append(run.events_per_s)
    rows = [[name, figure(rates[name]), figure(cpus[name])] for name in names]
    said = [f"{count(len(runs) // len(names), 'round')} of {runs[0].events:,} events."]
    if ratio := figure(_ratios_of_best(rates, max, "pass-through")):
        said.append(f"The best row of epochfence has {cell(ratio)} of the rate of the pass-through.")
    if ratios := _ratios_of_best(rates, max, "Kafka Streams"):
        said.append(f"epochfence has {full_range(ratios)} times the warm rate of Kafka Streams.")
    if ratio := figure(_ratios_of_best(cpus, min, "Kafka Streams")):
        said.append(f"Its CPU time is {cell(ratio)} times that of Kafka Streams.")
    if ratios := _ratios_of_best(rates, max, "Kafka Streams", WITHOUT_SHA):
        said.append(f"With the SHA instructions hidden, it has {full_range(ratios)} times the rate of Kafka Streams.")
    if ratio := figure(_ratios_of_best(cpus, min, "Kafka Streams", WITHOUT_SHA)):
        said.append(f"Without them, its CPU time is {cell(ratio)} times that of Kafka Streams.")
    if ratio := figure(_ratios_of_best(rates, max, "epochfence", f"{WITH_REGISTRY}epochfence")):
        said.append(f"With registry framing it has {cell(ratio)} of its rate with the default framing.")
    said.append(machine.conditions(busy))
    return f"{table(['program', 'warm events/s', 'CPU µs/event'], rows)}\n{' '.join(said)}"


def _ratios_of_best(
    figures: Rounds, best: Callable[..., list[float]], peer: str, subject: str = "epochfence"
) -> list[float]:
    """Compares the best rows round by round. Empty if a row has no figure, because that row could be the best."""
    bests = []
    for program in (subject, peer):
        own = [rounds for name, rounds in figures.items() if name.startswith(program)]
        if not own or not all(own):
            return []
        bests.append(best(own, key=statistics.median))
    return [mine / theirs for mine, theirs in zip(*bests, strict=False)]


def parts(mix: Mix, events: int, bootstrap: str, directory: Path) -> str:
    """A table of where the time of a whole run goes. Measuring adds about 1 µs to each event."""
    file = directory / "parts.json"
    run = measure(fill(new_stage("parts", bootstrap), mix, events), profiled(file), directory)
    told = json.loads(file.read_text())
    seconds = {**told["cpu_s"], "librdkafka's threads": told["other_threads_cpu_s"]}
    seconds["all"] = sum(seconds.values())
    rows: list[list[Cell]] = [[name, cpu_s / events * 1e6] for name, cpu_s in seconds.items()]
    return f"{table(['part', 'CPU µs/event'], rows)}\n{machine.conditions([run.busy_share])}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mix", choices=sorted(MIXES), default="small")
    parser.add_argument("--events", type=positive, help="with fewer than the default, Kafka Streams is not warm")
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--only", nargs="+", help="contestants whose name holds one of these")
    parser.add_argument("--settings", action="store_true", help="try other settings of Kafka Streams")
    parser.add_argument("--parts", action="store_true", help="say where the time of epochfence goes")
    given = parser.parse_args()
    if given.parts and (given.settings or given.only):
        parser.error("--parts is one run of epochfence, so it takes neither --settings nor --only")
    mix = MIXES[given.mix]
    events = given.events or EVENTS[mix]
    who = other_settings() if given.settings else all_contestants(mix)
    who = [one for one in who if not given.only or any(part in one.name for part in given.only)]
    if not who:
        parser.error("no contestant has such a name")
    with broker() as (bootstrap, directory):
        if given.parts:
            print(parts(mix, events, bootstrap, directory))
        else:
            print(render(bench([(one, mix) for one in who], events, given.rounds, bootstrap, directory)))


if __name__ == "__main__":
    main()
