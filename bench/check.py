"""The regression guard: a short run whose ratios to the pass-through are held against those of bench/expected.json.
Events with Confluent's framing are compared with those in the default framing instead, the publisher of `outcomes`
with a worker, and the stall of a failover to a standby with that on a tenth of the table.

It compares ratios of one run and the bytes of a closed call, never times. They are much the same on another machine,
but the largest bodies have a second baseline for a CPU without SHA instructions. Rates and latencies feel every other
program, so on a busy machine only CPU time and memory count. Noise comes and goes, and a regression stays: the guard
fails only if a ratio is worse than its tolerance in every attempt. The counts of a turn are measured once.

    python -m bench.check            # `make bench-check`: some minutes
    python -m bench.check --write    # expect the medians of this run from now on
    python -m bench.check --counts   # only the counts of a turn, which need no quiet machine; also with --write
    python -m bench.check --few      # few events, to see that it works: it compares nothing
"""

import argparse
import asyncio
import json
import statistics
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from bench.calls import agent_latency
from bench.calls.client_latency import quantiles
from bench.harness import machine, made_table, registry
from bench.harness.backlog import Backlog, fill
from bench.harness.contestants import ours, pass_through, with_registry
from bench.harness.processes import ROOT, running
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.workload import HUGE, LARGE, REGISTERED, SMALL, Mix
from bench.processor import latency, outcomes, rebalance
from bench.processor.throughput import Run, measure
from bench.turns import counts

EXPECTED = ROOT / "bench" / "expected.json"
_EVENTS = {SMALL: 300_000, LARGE: 80_000, HUGE: 20_000}
_CLOSED_CALLS = 500_000
_FENCED_CALLS = 200
_HANDOVERS = 5
_ATTEMPTS = 3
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


def attempts(bootstrap: str, directory: Path, *, few: bool = False) -> Iterator[Ratios]:
    """Each attempt is measured when it is asked for."""
    share = 0.05 if few else 1.0
    backlogs = [fill(new_stage("check", bootstrap), mix, int(share * events)) for mix, events in _EVENTS.items()]
    registered = fill(new_stage("check", bootstrap), REGISTERED, backlogs[0].events)
    tables = {calls: new_stage("check", bootstrap) for calls in (0, int(share * _CLOSED_CALLS))}
    for calls, stage in tables.items():
        made_table.write(stage, calls, closed=True, body_bytes=SMALL.body_bytes)
    if not few:
        latency.warm_broker(bootstrap, directory)
    sha_bytes_per_s = machine.sha256_bytes_per_s()
    for _ in range(_ATTEMPTS):
        busy: list[float] = []
        found = _start_ratios(tables, directory)
        for backlog in backlogs:
            peer, mine = (measure(backlog, who, directory) for who in (pass_through(), ours(1)))
            busy += [peer.busy_share, mine.busy_share]
            subject = name_baseline(backlog.mix, sha_bytes_per_s)
            found |= _throughput_ratios(mine, peer, f"rate {subject}", f"cpu {subject}")
            if backlog.mix is SMALL:
                if mine.cpu_us_per_event:
                    found["cpu outcomes"] = outcomes.measure(backlog, directory).cpu_us / mine.cpu_us_per_event
                found |= _framing_ratios(registered, mine, directory)
        if few or machine.was_quiet(busy):
            found |= _latency_ratios(bootstrap, directory, share)
            found |= _stall_ratios(bootstrap, directory, share)
        else:
            found = {name: value for name, value in found.items() if "rate" not in name.split()}
        ratios = ", ".join(f"{name} {value:.2f}" for name, value in found.items())
        print(f"{ratios}; other load {statistics.mean(busy):.0%}", flush=True)
        yield found


def name_baseline(mix: Mix, sha_bytes_per_s: float) -> str:
    """Hashing takes most of the time for the largest bodies, and the pass-through does not hash."""
    return f"{mix.name}, slow SHA-256" if mix is HUGE and sha_bytes_per_s < _FAST_SHA_BYTES_PER_S else mix.name


def _framing_ratios(registered: Backlog, default: Run, directory: Path) -> Ratios:
    """Events with Confluent's framing beside the same events with the default framing."""
    with registry.serving() as url:
        framed = measure(registered, with_registry(ours(1), url), directory)
    return _throughput_ratios(framed, default, "framing rate", f"cpu {framed.mix}")


def _throughput_ratios(mine: Run, peer: Run, rate_name: str, cpu_name: str) -> Ratios:
    found = {rate_name: mine.events_per_s / peer.events_per_s}
    if mine.cpu_us_per_event and peer.cpu_us_per_event:
        found[cpu_name] = mine.cpu_us_per_event / peer.cpu_us_per_event
    return found


def _start_ratios(tables: dict[int, Stage], directory: Path) -> Ratios:
    """A start with many closed calls beside a start with none. `tables` has the stage of each number of calls."""
    who, starts = ours(1), []
    for stage in tables.values():
        with running(who.name, who.command(stage, directory), directory, who.readies, who.environment) as process:
            starts.append((process.cpu_s(), process.resident_bytes()))
    (empty_s, empty_bytes), (full_s, full_bytes) = starts
    if not (empty_s and empty_bytes and full_s and full_bytes):
        return {}
    return {"cpu start": full_s / empty_s, "memory closed call": (full_bytes - empty_bytes) / max(tables)}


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


def always_worse(expected: Ratios, tried: Iterable[Ratios]) -> list[str]:
    """The lines of the ratios that are worse in every attempt. It stops as soon as there can be none."""
    lines: dict[str, str] = {}
    for found in tried:
        lines = worse(expected, found)
        expected = {name: expected[name] for name in lines}
        if not lines:
            break
    return sorted(lines.values())


def _counts(bootstrap: str, directory: Path, *, few: bool) -> Ratios:
    measured = counts.measure(bootstrap, directory, few)
    return {f"{name}, {variant}": value for variant, own in measured.items() for name, value in own.items()}


def _expected() -> Ratios:
    return dict(json.loads(EXPECTED.read_text()))


def _write(tried: list[Ratios]) -> None:
    names = sorted(set.intersection(*map(set, tried)))
    medians = {name: round(statistics.median(found[name] for found in tried), 2) for name in names}
    for requirement in ("framing rate", "stall growth"):  # not baselines
        medians.pop(requirement, None)
    EXPECTED.write_text(json.dumps(_expected() | medians, indent=2, sort_keys=True) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--write", action="store_true")
    either.add_argument("--few", action="store_true")
    parser.add_argument("--counts", action="store_true")
    given = parser.parse_args()
    with broker() as (bootstrap, directory):
        counted = _counts(bootstrap, directory, few=given.few)
        tried = iter([{}]) if given.counts else attempts(bootstrap, directory, few=given.few)
        if given.few:
            next(tried)
        elif given.write:
            _write([counted | found for found in tried])
        elif lines := always_worse(_expected(), [counted]) + always_worse(_expected(), tried):
            raise SystemExit("\n".join(f"worse: {line}" for line in lines))


if __name__ == "__main__":
    main()
