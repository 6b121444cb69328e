"""Measures rows beside the previous release, in alternating rounds of one run.

A *measure* runs something with the package in a given folder, and returns a figure for each of its rows:

    def measure(package: Path) -> dict[str, float]:
        before_s = cpu_s_of_children()
        subprocess.run([sys.executable, "-m", "epochfence", "--help"], env=environment(package), check=True)
        return {"`epochfence --help`, CPU s": cpu_s_of_children() - before_s}

    print(section("cost", [measure], rounds=5))

A shared machine changes its speed within a minute. So keep a round short, and trust the ratios, which are taken
round by round.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import epochfence
from bench.harness import machine
from bench.harness.earlier_release import RELEASE, compiled_package
from bench.harness.report import Cell, count, figure, table

THIS_VERSION = "this version"
THIS_PACKAGE = Path(epochfence.__file__).parents[1]
"""The folder of the package that this program has imported."""

Measure = Callable[[Path], Mapping[str, float]]
Figures = dict[str, list[float | None]]
"""A figure of each round: first those of the release, then those of this version."""


def packages() -> dict[str, Path]:
    """The folders for PYTHONPATH, by their names in a table. The release is first."""
    return {RELEASE: compiled_package(), THIS_VERSION: THIS_PACKAGE}


def environment(package: Path) -> dict[str, str]:
    """For a process that imports this package, and keeps its bytecode as an installed one does."""
    return {**os.environ, "PYTHONPATH": str(package), "PYTHONDONTWRITEBYTECODE": ""}


def alternate(measure: Measure, rounds: int) -> dict[str, Figures]:
    """The figures of each row. The two packages take turns at going first."""
    turns = list(packages().items())
    measured: dict[str, Figures] = defaultdict(lambda: {RELEASE: [], THIS_VERSION: []})
    for _ in range(rounds):
        for name, package in turns:
            for what, value in measure(package).items():
                measured[what][name].append(value)
                print(f"{what}, {name}: {value:.4g}", flush=True)
        turns.reverse()
    return dict(measured)


def row(what: str, figures: Figures) -> list[Cell]:
    """The figures of the release and of this version, and the second one divided by the first, round by round.

    A row that the release cannot measure has no ratio.
    """
    earlier, now = figures.values()
    ratios = [mine / theirs if mine and theirs else None for theirs, mine in zip(earlier, now, strict=False)]
    return [what, figure(earlier), figure(now), figure(ratios)]


def section(head: str, measures: Iterable[Measure], rounds: int) -> str:
    """A table of costs that mean something on a busy machine too, such as CPU time, and its conditions."""
    busy = [machine.busy_share()]
    rows = [row(what, figures) for measure in measures for what, figures in alternate(measure, rounds).items()]
    busy.append(machine.busy_share())
    conditions = machine.conditions(busy, if_busy="so trust only the ratios")
    return f"{table([head, RELEASE, THIS_VERSION, 'ratio'], rows)}\n{count(rounds, 'round')}. {conditions}"
