"""The regression guard: a short run whose ratios to the pass-through are held against those of bench/expected.json.
Events with Confluent's framing are compared with those in the default framing instead, the publisher of `outcomes`
with a worker, and the stall of a failover to a standby with that on a tenth of the table.

It compares ratios of one run and the bytes of a closed call, never times. They are much the same on another machine,
but the largest bodies have a second baseline for a CPU without SHA instructions. Rates and latencies feel every other
program, so on a busy machine only CPU time and memory count. The machine's own speed is divided out (see gauge.py), and
a ratio is the median of a fixed number of rounds. Nothing is tried again. The counts of a turn are measured once.

    python -m bench.check            # `make bench-check`: ten minutes
    python -m bench.check --write    # expect the medians of this run from now on
    python -m bench.check --counts   # only the counts of a turn, which need no quiet machine; also with --write
    python -m bench.check --few      # few events, to see that it works: it compares nothing
"""

import argparse
import asyncio
import json
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bench.calls import agent_latency
from bench.calls.client_latency import quantiles
from bench.harness import machine, made_table, registry
from bench.harness.backlog import Backlog, fill
from bench.harness.contestants import Contestant, ours, pass_through, with_registry
from bench.harness.gauge import Gauge, gauged
from bench.harness.processes import ROOT, running
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import Look, second_half
from bench.harness.workload import HUGE, LARGE, REGISTERED, SMALL, Mix
from bench.processor import latency, outcomes, rebalance
from bench.processor.throughput import count_events, work_off
from bench.turns import counts

EXPECTED = ROOT / "bench" / "expected.json"
_EVENTS = {SMALL: 300_000, LARGE: 80_000, HUGE: 20_000}
_CLOSED_CALLS = 500_000
_FENCED_CALLS = 200
_HANDOVERS = 5
_ROUNDS = 5
_LATENCY_ROUNDS = 3
_REQUIREMENTS = ("framing rate", "stall growth")  # not baselines
_LATENCY_S = 4.0
_WARM_UP_S = 8.0
_FAST_SHA_BYTES_PER_S = 800e6

Ratios = dict[str, float]
"""By their kind and their subject: `cpu small`, `rate small`, `latency p50`, `memory closed call` …"""


class Tolerance(NamedTuple):
    """How much worse a ratio may be: at most so many times the expected one, or at least so much of it."""

    at_most: float | None
    at_least: float | None


TOLERANCES = {
    "cpu": Tolerance(1.25, None),
    "rate": Tolerance(None, 0.65),
    "framing": Tolerance(None, 0.9),
    "latency": Tolerance(1.75, None),
    "stall": Tolerance(1.5, None),
    "memory": Tolerance(1.15, None),
    "function": Tolerance(1.15, None),
    "round": Tolerance(1.0, None),
    "searches": Tolerance(1.0, None),
}


class Cost(NamedTuple):
    """Of an event in the second half of a run, in tasks of the gauge."""

    cpu: float
    elapsed: float


def iter_rounds(bootstrap: str, directory: Path, gauge: Gauge, *, few: bool = False) -> Iterator[Ratios]:
    """Yield some ratios at a time, most of them several times."""
    share, rounds = (0.05, 1) if few else (1.0, _ROUNDS)
    backlogs = [fill(new_stage("check", bootstrap), mix, int(share * events)) for mix, events in _EVENTS.items()]
    tables = {calls: new_stage("check", bootstrap) for calls in (0, int(share * _CLOSED_CALLS))}
    for calls, stage in tables.items():
        made_table.write(stage, calls, closed=True, body_bytes=SMALL.body_bytes)
    if not few:
        latency.warm_broker(bootstrap, directory)
    yield _framing_ratios(backlogs[0], fill(new_stage("check", bootstrap), REGISTERED, backlogs[0].events), directory)
    sha_bytes_per_s = machine.sha256_bytes_per_s()
    is_quiet = few or machine.was_quiet([machine.busy_share() for _ in range(rounds)])
    for _ in range(rounds):
        yield _start_ratios(tables, directory, gauge)
        for backlog in backlogs:
            peer, mine = (_measure_cost(backlog, who, directory, gauge) for who in (pass_through(), ours(1)))
            subject = name_baseline(backlog.mix, sha_bytes_per_s)
            yield {f"cpu {subject}": mine.cpu / peer.cpu}
            if is_quiet:
                yield {f"rate {subject}": peer.elapsed / mine.elapsed}
            if backlog.mix is SMALL:
                run = outcomes.measure(backlog, directory)
                yield {"cpu outcomes": run.cpu_us / 1e6 / gauge.task_s(run.began_s, run.ended_s) / mine.cpu}
    if is_quiet:
        for _ in range(min(rounds, _LATENCY_ROUNDS)):
            yield _latency_ratios(bootstrap, directory, share)
        yield _stall_ratios(bootstrap, directory, share)


def take_medians(rounds: Iterable[Ratios]) -> Ratios:
    values = defaultdict(list)
    for found in rounds:
        for name, value in found.items():
            values[name].append(value)
    for name, own in values.items():
        print(f"{name}: {statistics.median(own):.2f} ({' '.join(f'{value:.2f}' for value in own)})", flush=True)
    return {name: statistics.median(own) for name, own in values.items()}


def name_baseline(mix: Mix, sha_bytes_per_s: float) -> str:
    """Hashing takes most of the time for the largest bodies, and the pass-through does not hash."""
    return f"{mix.name}, slow SHA-256" if mix is HUGE and sha_bytes_per_s < _FAST_SHA_BYTES_PER_S else mix.name


def _measure_cost(backlog: Backlog, who: Contestant, directory: Path, gauge: Gauge) -> Cost:
    backlog.stage.clear_outputs()
    first, last = second_half(work_off(backlog, who, directory))
    unit_s = count_events(backlog, first, last) * gauge.task_s(first.at_s, last.at_s)
    return Cost(_cpu_s([first, last]) / unit_s, (last.at_s - first.at_s) / unit_s)


def _cpu_s(looks: list[Look]) -> float:
    return (looks[-1].cpu_s or 0) - (looks[0].cpu_s or 0)


def _framing_ratios(default: Backlog, registered: Backlog, directory: Path) -> Ratios:
    """The rate per CPU second with Confluent's framing. Its tolerance is so narrow that both runs share one core."""
    plain = ours(1)
    pinning = ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]
    pinned = replace(plain, command=lambda stage, folder: [*pinning, *plain.command(stage, folder)])
    with registry.serving() as url, ThreadPoolExecutor() as threads:
        runs = threads.map(work_off, (default, registered), (pinned, with_registry(pinned, url)), [directory] * 2)
        default_s, registered_s = map(_cpu_s, runs)
    return {"framing rate": default_s / registered_s}


def _start_ratios(tables: dict[int, Stage], directory: Path, gauge: Gauge) -> Ratios:
    """A start with many closed calls beside a start with none. `tables` has the stage of each number of calls."""
    who, starts = ours(1), []
    for stage in tables.values():
        began_s = time.monotonic()
        with running(who.name, who.command(stage, directory), directory, who.readies, who.environment) as process:
            tasks = (process.cpu_s() or 0) / gauge.task_s(began_s, time.monotonic())
            starts.append((tasks, process.resident_bytes() or 0))
    (empty_tasks, empty_bytes), (full_tasks, full_bytes) = starts
    return {"cpu start": full_tasks / empty_tasks, "memory closed call": (full_bytes - empty_bytes) / max(tables)}


def _latency_ratios(bootstrap: str, directory: Path, share: float) -> Ratios:
    """The p50 of a decision and of a fenced call, in bare transactions."""
    middles, call = [], float("inf")
    for who in (pass_through(), ours(1)):
        stage = new_stage("check", bootstrap)
        with running(who.name, who.command(stage, directory), directory, who.readies, who.environment):
            latency.warm_up(stage, share * _WARM_UP_S)
            found = latency.events_in_time(stage, latency.RATES[0], share * _LATENCY_S, who.decides)
            if who.decides:
                call = asyncio.run(agent_latency.measure(stage.settings, int(share * _FENCED_CALLS)))["p50"]
        middles.append(quantiles(found)["p50"] if found else float("inf"))
    return {"latency p50": middles[1] / middles[0], "latency fenced call": call / middles[0]}


def _stall_ratios(bootstrap: str, directory: Path, share: float) -> Ratios:
    """The stall of a handover to a standby, by SIGTERM or a join, with many closed calls and with a tenth of them."""
    rows = list(made_table.rows(int(share * _CLOSED_CALLS), closed=True, body_bytes=SMALL.body_bytes))
    medians = []
    for table in (rows, rows[: len(rows) // 10]):
        case = rebalance.Case(rebalance.STANDBY, len(table))
        program = rebalance.prepare(case, table, bootstrap, directory)
        stalls = rebalance.measure(case, program, directory, max(1, int(share * _HANDOVERS)))
        medians.append(max(statistics.median(stalls[event]) for event in (rebalance.SIGTERM, rebalance.JOIN)))
    return {"stall growth": medians[0] / medians[1]}


def worse(expected: Ratios, found: Ratios) -> dict[str, str]:
    """A line for each ratio that is worse than its tolerance; a ratio that was not expected says nothing."""
    lines = {}
    for name in found.keys() & expected.keys():
        tolerance, value, was = TOLERANCES[name.split()[0].rstrip(",")], found[name], expected[name]
        if tolerance.at_most is not None and value > was * tolerance.at_most:
            lines[name] = f"{name}: {value:.2f}, and at most {was * tolerance.at_most:.2f} is expected"
        if tolerance.at_least is not None and value < was * tolerance.at_least:
            lines[name] = f"{name}: {value:.2f}, and at least {was * tolerance.at_least:.2f} is expected"
    return lines


def _counts(bootstrap: str, directory: Path, *, few: bool) -> Ratios:
    measured = counts.measure(bootstrap, directory, few)
    return {f"{name}, {variant}": value for variant, own in measured.items() for name, value in own.items()}


def _expected() -> Ratios:
    return dict(json.loads(EXPECTED.read_text()))


def _write(found: Ratios) -> None:
    baselines = {name: round(value, 2) for name, value in found.items() if name not in _REQUIREMENTS}
    EXPECTED.write_text(json.dumps(_expected() | baselines, indent=2, sort_keys=True) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--write", action="store_true")
    either.add_argument("--few", action="store_true")
    parser.add_argument("--counts", action="store_true")
    given = parser.parse_args()
    with broker() as (bootstrap, directory):
        found = take_medians([_counts(bootstrap, directory, few=given.few)])
        if not given.counts:
            with gauged() as gauge:
                found |= take_medians(iter_rounds(bootstrap, directory, gauge, few=given.few))
    if given.write:
        _write(found)
    elif not given.few and (lines := worse(_expected(), found)):
        raise SystemExit("\n".join(f"worse: {line}" for line in sorted(lines.values())))


if __name__ == "__main__":
    main()
