"""The CPU time of commands, calls, turns and `outcomes` beside the last release, on a small and a large log.

    python -m bench wide
    python -m bench.wide.table verify export --calls 5000 --rounds 3

The release writes each log, and both versions work on copies of it, in turns. The run fails if their results differ.
"""

import argparse
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from unittest.mock import patch

import epochfence
from bench.harness import machine
from bench.harness.backlog import Backlog, WrongRunError, fill
from bench.harness.beside_release import Figures, row
from bench.harness.contestants import ours, released
from bench.harness.earlier_release import RELEASE, compiled_package
from bench.harness.processes import leave_on_sigterm, running
from bench.harness.report import Cell, count, positive, table
from bench.harness.stage import broker, new_stage
from bench.harness.workload import SMALL
from bench.processor import outcomes, throughput
from bench.wide.on_file import (
    AGENT_ROWS,
    COMMANDS,
    Measured,
    Packages,
    make_log,
    measure_agents,
    measure_command,
    start_agent,
    take_turns,
    using_package,
)

KAFKA_ROWS = ("outcomes", "kafka-turn")
ROWS = (*COMMANDS, *AGENT_ROWS, *KAFKA_ROWS)
CALLS = (2_000, 20_000)
_FEW_CALLS = (100,)
_BACKLOG_EVENTS_PER_CALL = 10
_MIN_BACKLOG_EVENTS = 20_000  # with fewer, the publisher's start hides its work
_WARM_WORKER_EVENTS = 200_000
_KAFKA_TURNS = 100

Job = tuple[int, Callable[[Packages], dict[str, Measured]]]
"""The calls in a file log or 0 for Kafka, and a measurement of each version on that log."""


def _iter_file_jobs(rows: Collection[str], sizes: Sequence[int]) -> Iterator[Job]:
    commands, kinds = ([name for name in names if name in rows] for names in (COMMANDS, AGENT_ROWS))
    for calls in sizes if commands or kinds else ():
        with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
            with using_package(compiled_package()):
                log = make_log(Path(folder, "original"), calls)
            yield from ((calls, partial(_one_after_another, partial(measure_command, name, log))) for name in commands)
            yield from ((calls, partial(measure_agents, kind, log)) for kind in kinds)


def _iter_kafka_jobs(rows: Collection[str], sizes: Sequence[int]) -> Iterator[Job]:
    if not set(rows) & set(KAFKA_ROWS):
        return
    with broker() as (bootstrap, directory):
        for calls in sizes if "outcomes" in rows else ():
            events = max(_MIN_BACKLOG_EVENTS, calls * _BACKLOG_EVENTS_PER_CALL)
            backlog = fill(new_stage("wide", bootstrap), SMALL, events)
            worker_us = throughput.measure(backlog, released(1), directory).cpu_us_per_event
            yield 0, partial(_one_after_another, partial(_measure_outcomes, backlog, worker_us or 0, directory))
        if "kafka-turn" in rows:
            yield 0, partial(_measure_kafka_turns, bootstrap, directory)


def _measure_outcomes(backlog: Backlog, worker_us: float, directory: Path) -> Measured:
    """`outcomes.measure` checks what was published."""
    cpu_us = outcomes.measure(backlog, directory).cpu_us
    name = f"`outcomes` of {backlog.events:,} events"
    figures = {f"{name}, µs each": cpu_us}
    if backlog.events >= _WARM_WORKER_EVENTS:
        figures[f"{name}, share of a worker's rate"] = worker_us / cpu_us
    return Measured(figures)


def _measure_kafka_turns(bootstrap: str, directory: Path, packages: Packages) -> dict[str, Measured]:
    agents = {}
    with ExitStack() as stack:
        for version, package in packages.items():
            stage, folder = new_stage("wide", bootstrap), Path(tempfile.mkdtemp(dir=directory))
            where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": bootstrap, "EPOCHFENCE_TOPIC_PREFIX": stage.prefix}
            with using_package(package), patch.dict(os.environ, where):
                processor = stack.enter_context(running("processor", ours(1).command(stage, folder), folder))
                agents[version] = stack.enter_context(start_agent(processor, folder))
        take_turns(agents, "turn", _KAFKA_TURNS)  # warms the broker
        costs = take_turns(agents, "turn", _KAFKA_TURNS)
    return {
        version: Measured({"a turn on Kafka, ms": cost.cpu_ms, "a turn on Kafka, elapsed ms": cost.elapsed_ms})
        for version, cost in costs.items()
    }


def _one_after_another(measure: Callable[[], Measured], packages: Packages) -> dict[str, Measured]:
    measured = {}
    for version, package in packages.items():
        with using_package(package):
            measured[version] = measure()
    return measured


def compare(rows: Collection[str], sizes: Sequence[int], rounds: int) -> str:
    """Return the table. Raises WrongRunError, with the table, if the versions have different results."""
    leave_on_sigterm()
    packages = {RELEASE: compiled_package(), "this version": Path(epochfence.__file__).parents[1]}
    figures: dict[str, dict[int, Figures]] = defaultdict(lambda: defaultdict(lambda: {name: [] for name in packages}))
    differing = set()
    busy = [machine.busy_share()]
    for calls, measure in chain(_iter_file_jobs(rows, sizes), _iter_kafka_jobs(rows, sizes)):
        results = []
        for version, measured in chain.from_iterable(measure(packages).items() for _ in range(rounds)):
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
