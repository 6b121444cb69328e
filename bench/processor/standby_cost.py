"""What standbys cost in rate and memory. Two processes share the partitions, and work off a backlog.

They start together, so that their rebalance is over before the second half of the run, which is timed.

    python -m bench standby
"""

import statistics
import subprocess
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bench.harness import machine
from bench.harness.backlog import Backlog, Expectations, WrongRunError, noted
from bench.harness.contestants import RELEASED, Contestant, kafka_streams, ours, released
from bench.harness.report import Cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import second_half, wait_until_decided
from bench.harness.workload import SMALL, Sent, records
from bench.processor import rebalance
from bench.processor.rebalance import PLAIN, STANDBY, STREAMS, STREAMS_STANDBY
from epochfence.system.clock import wall_clock_ms

EVENTS = 1_000_000
_BASELINES = {RELEASED: None, PLAIN: RELEASED, STANDBY: PLAIN, STREAMS: None, STREAMS_STANDBY: STREAMS}


class Cost(NamedTuple):
    events_per_s: float
    cpu_us_per_event: float
    megabytes: float


def _build_contestant(name: str, stage: Stage) -> Contestant:
    if name in (STREAMS, STREAMS_STANDBY):
        return kafka_streams(1, overrides=rebalance.streams_group(stage, standby=name == STREAMS_STANDBY))
    who = released(1) if name == RELEASED else ours(1)
    return rebalance.as_worker(who, {"EPOCHFENCE_STANDBY": "true"} if name == STANDBY else {})


def measure(name: str, sent: list[Sent], bootstrap: str, directory: Path) -> Cost:
    """Raises WrongRunError if a decision is wrong."""
    stage = new_stage("standby", bootstrap)
    program = rebalance.Program(_build_contestant(name, stage), stage)
    home = directory / stage.prefix
    expected: Expectations = {}
    stage.fill(noted(sent, stage.prefix, expected))
    with (
        rebalance.start(program, home / "a", readies=0) as first,
        rebalance.start(program, home / "b", readies=0) as second,
    ):
        rebalance.wait_until_shared(stage, first, second)
        if stage.ends("decisions") > len(sent) / 2 and len(sent) >= EVENTS:
            raise WrongRunError(f"{name} has no rate: its rebalance lasted into the second half")
        both = replace(first, pids=first.pids + second.pids)
        begin, end = second_half(wait_until_decided(stage, both, len(sent)))
        for process in (first, second):
            rebalance.wait_until_idle(process)
        cpu_s = (both.cpu_s() or 0.0) - (begin.cpu_s or 0.0)  # with the rest of the standbys' work
        is_java = name in (STREAMS, STREAMS_STANDBY)
        size = sum(map(_measure_live_heap, both.pids)) if is_java else both.resident_bytes() or 0
    Backlog(stage, SMALL, len(sent), expected).check(name, decides=True)
    events = (end.offset - begin.offset) * len(sent) / end.offset
    return Cost(events / (end.at_s - begin.at_s), cpu_s / events * 1e6, size / 1e6)


def _measure_live_heap(pid: int) -> int:
    """A JVM's resident memory only shows its heap settings."""
    return int(subprocess.check_output(["jcmd", str(pid), "GC.class_histogram"]).split()[-1])


def section(rounds: int, few: bool) -> str:
    """For the page."""
    sent = list(records(SMALL, EVENTS // (50 if few else 1), start_ms=wall_clock_ms()))
    measured, busy_shares = defaultdict(list), []
    with broker() as (bootstrap, directory):
        for name in [*_BASELINES] * rounds:
            busy_shares.append(machine.busy_share())
            measured[name].append(measure(name, sent, bootstrap, directory))
            print(name, measured[name][-1], flush=True)
    return f"{render(measured)}\n{count(len(sent), 'event')} in each round. {machine.conditions(busy_shares)}"


def render(measured: Mapping[str, list[Cost]]) -> str:
    rates = {name: statistics.median(cost.events_per_s for cost in costs) for name, costs in measured.items()}
    rows: list[list[Cell]] = []
    for name, baseline in _BASELINES.items():
        rate, cpu, memory = map(figure, zip(*measured[name], strict=True))
        ratio = None if baseline is None else f"{rates[name] / rates[baseline]:.2f}"
        rows.append([name, len(measured[name]), rate, ratio, cpu, memory])
    return table(["two processes", "rounds", "warm events/s", "to the row above", "CPU µs/event", "MB"], rows)
