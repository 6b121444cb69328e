"""The CPU time of commands, calls, turns and `outcomes` beside the last release, on a small and a large log.

    python -m bench wide
    python -m bench.wide.table verify export --calls 5000 --rounds 3

The release writes each log, and both versions work on copies of it, in turns. The run fails if their results differ.
"""

import argparse
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import chain
from pathlib import Path
from unittest.mock import patch

import epochfence
from bench.harness import machine
from bench.harness.backlog import Backlog, WrongRunError, fill
from bench.harness.contestants import ours, released
from bench.harness.earlier_release import RELEASE, compiled_package
from bench.harness.processes import leave_on_sigterm, running
from bench.harness.report import Cell, count, positive, table
from bench.harness.stage import broker, new_stage
from bench.harness.workload import SMALL
from bench.processor import outcomes, throughput
from bench.processor.release import Figures, row
from bench.wide.on_file import AGENT_ROWS, COMMANDS, Measured, make_log, measure_agent, measure_command, start_agent

KAFKA_ROWS = ("outcomes", "kafka-turn")
ROWS = (*COMMANDS, *AGENT_ROWS, *KAFKA_ROWS)
CALLS = (2_000, 20_000)
_FEW_CALLS = (100,)
_BACKLOG_EVENTS_PER_CALL = 10
_MIN_BACKLOG_EVENTS = 20_000  # with fewer, the publisher's start hides its work
_WARM_WORKER_EVENTS = 200_000
_KAFKA_TURNS = 100

Job = tuple[int, Callable[[], Measured]]
"""The calls in a file log or 0 for Kafka, and a measurement on that log."""


def _using(package: Path) -> AbstractContextManager[object]:
    return patch.dict(os.environ, PYTHONPATH=str(package), PYTHONDONTWRITEBYTECODE="", LANGSMITH_TRACING_V2="false")


def _iter_file_jobs(rows: Collection[str], sizes: Sequence[int]) -> Iterator[Job]:
    measures = [partial(measure_command, name) for name in COMMANDS if name in rows]
    measures += [partial(measure_agent, name) for name in AGENT_ROWS if name in rows]
    for calls in sizes if measures else ():
        with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
            with _using(compiled_package()):
                log = make_log(Path(folder, "original"), calls)
            yield from ((calls, partial(measure, log)) for measure in measures)


def _iter_kafka_jobs(rows: Collection[str], sizes: Sequence[int]) -> Iterator[Job]:
    if not set(rows) & set(KAFKA_ROWS):
        return
    with broker() as (bootstrap, directory):
        for calls in sizes if "outcomes" in rows else ():
            events = max(_MIN_BACKLOG_EVENTS, calls * _BACKLOG_EVENTS_PER_CALL)
            backlog = fill(new_stage("wide", bootstrap), SMALL, events)
            worker_us = throughput.measure(backlog, released(1), directory).cpu_us_per_event
            yield 0, partial(_measure_outcomes, backlog, worker_us or 0, directory)
        if "kafka-turn" in rows:
            yield 0, partial(_measure_kafka_turn, bootstrap, directory)


def _measure_outcomes(backlog: Backlog, worker_us: float, directory: Path) -> Measured:
    """`outcomes.measure` checks what was published."""
    cpu_us = outcomes.measure(backlog, directory).cpu_us
    name = f"`outcomes` of {backlog.events:,} events"
    figures = {f"{name}, µs each": cpu_us}
    if backlog.events >= _WARM_WORKER_EVENTS:
        figures[f"{name}, share of a worker's rate"] = worker_us / cpu_us
    return Measured(figures)


def _measure_kafka_turn(bootstrap: str, directory: Path) -> Measured:
    stage = new_stage("wide", bootstrap)
    with (
        patch.dict(os.environ, EPOCHFENCE_BOOTSTRAP_SERVERS=bootstrap, EPOCHFENCE_TOPIC_PREFIX=stage.prefix),
        running("processor", ours(1).command(stage, directory), directory) as processor,
        start_agent(processor, directory) as ask,
    ):
        ask("turn", _KAFKA_TURNS)  # warms the broker
        began_s = time.monotonic()
        cpu_s = ask("turn", _KAFKA_TURNS)
        took_s = {"ms": cpu_s, "elapsed ms": time.monotonic() - began_s}
    return Measured({f"a turn on Kafka, {unit}": 1000 * own / _KAFKA_TURNS for unit, own in took_s.items()})


def compare(rows: Collection[str], sizes: Sequence[int], rounds: int) -> str:
    """Return the table. Raises WrongRunError, with the table, if the versions have different results."""
    leave_on_sigterm()
    packages = {RELEASE: compiled_package(), "this version": Path(epochfence.__file__).parents[1]}
    figures: dict[str, dict[int, Figures]] = defaultdict(lambda: defaultdict(lambda: {name: [] for name in packages}))
    differing = set()
    busy = [machine.busy_share()]
    for calls, measure in chain(_iter_file_jobs(rows, sizes), _iter_kafka_jobs(rows, sizes)):
        results = []
        for version, package in [*packages.items()] * rounds:
            with _using(package):
                measured = measure()
            results.append(measured.result)
            for name, figure in measured.figures.items():
                figures[name][calls][version].append(figure)
                print(f"{name}, {calls or 'Kafka'}, {version}: {figure:.2f}", flush=True)
            if measured.result != results[0]:
                differing.update(measured.figures)
    busy.append(machine.busy_share())
    lines: list[list[Cell]] = [
        [name, calls or None, *row(name, own)[1:]]
        for name, by_size in figures.items()
        for calls, own in by_size.items()
    ]
    conditions = machine.conditions(busy, if_busy="so elapsed times mean little")
    text = f"{table(['CPU', 'calls in the log', *packages, 'ratio'], lines)}\n{count(rounds, 'round')}. {conditions}"
    if differing:
        raise WrongRunError(f"{text}\nThe versions have different results: {'; '.join(sorted(differing))}")
    return text


def section(rounds: int, few: bool) -> str:
    """For the page."""
    return compare(ROWS, _FEW_CALLS if few else CALLS, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)}; all if left out")
    parser.add_argument("--calls", type=positive, nargs="+", default=CALLS, help="in each log")
    parser.add_argument("--rounds", type=positive, default=1)
    given = parser.parse_args()
    if unknown := set(given.rows) - set(ROWS):
        parser.error(f"there is no row {', '.join(sorted(unknown))}: choose from {', '.join(ROWS)}")
    print(compare(given.rows or ROWS, given.calls, given.rounds))


if __name__ == "__main__":
    main()
