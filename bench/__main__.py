"""Measures the sections of docs/reference/performance.md and bench/README.md. `make bench` writes all of them.

    python -m bench [--write] [--rounds N] [SECTION ...]
    python -m bench --prepare    # build the peers, which takes some minutes, and measure nothing
    python -m bench --few        # few events, to see that it works: the figures mean nothing

Run it on a quiet machine, with the compiled package: `make compiled`, and PYTHONPATH=build/compiled.
"""

import argparse
import time
import traceback
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import NamedTuple

from bench.calls import call_cost, catch_up, file_log, fleet, mcp_latency, release_comparison, rollback, start
from bench.calls.durable import compare
from bench.harness import earlier_release, java_program, machine, report, stage
from bench.harness.workload import HUGE, LARGE, SMALL
from bench.processor import (
    backups,
    latency,
    publishing,
    rebalance,
    release,
    scale,
    scaling_out,
    standby_cost,
    throughput,
)
from bench.turns import counts
from bench.turns import latency as turn_latency
from bench.wide import table as wide
from epochfence.engine.hot_path import is_compiled


class Section(NamedTuple):
    """`measure` takes the rounds and whether to use few events. It returns Markdown, or None on a busy machine."""

    measure: Callable[[int, bool], str | None]
    rounds: int
    uses_warm_broker: bool = False


SECTIONS = {
    "machine": Section(machine.section, 1),
    "latency": Section(latency.section, 10, uses_warm_broker=True),
    "turn": Section(turn_latency.section, 4, uses_warm_broker=True),
    "catch-up": Section(catch_up.section, 3, uses_warm_broker=True),
    "small": Section(partial(throughput.section, SMALL), 5),
    "framing": Section(throughput.framing_section, 3),
    "start": Section(start.section, 11),
    "call": Section(release_comparison.section, 3),
    "calls": Section(call_cost.section, 3),
    "rollback": Section(rollback.section, 3),
    "mcp": Section(mcp_latency.section, 2),
    "file": Section(file_log.section, 2),
    "durable": Section(compare.section, 2),
    "http": Section(compare.http_section, 3),
    "release": Section(release.section, 3),
    "wide": Section(wide.section, 3),
    "large": Section(partial(throughput.section, LARGE), 1),
    "huge": Section(partial(throughput.section, HUGE), 1),
    "scale": Section(scale.section, 1),
    "publish": Section(publishing.section, 1),
    "shards": Section(scaling_out.shards_section, 2),
    "import": Section(scaling_out.import_section, 2),
    "backup": Section(backups.section, 3),
    "restore": Section(backups.million_section, 1),
    "rebalance": Section(rebalance.section, 5),
    "standby": Section(standby_cost.section, 5),
    "fleet": Section(fleet.section, 3),
    "counts": Section(counts.section, 1),
}
"""In the order of a run. The last two need no quiet machine."""


def prepare(sections: list[str]) -> None:
    """Build what the sections would build at their first run, into build/."""
    stage.broker_jars()
    if {"small", "framing", "large", "latency", "rebalance", "standby"} & set(sections):
        java_program.command([])
    if {"release", "start", "call", "calls", "rollback", "standby", "wide", "shards", "import"} & set(sections):
        earlier_release.compiled_package()
    if {"durable", "http"} & set(sections):
        compare.python_of_peers()


def run(name: str, rounds: int | None, *, few: bool, write: bool) -> bool:
    """Measure a section, and return whether that worked. A failure is printed, so that the next section can run."""
    section = SECTIONS[name]
    began_s = time.monotonic()
    try:
        if not section.uses_warm_broker:
            latency.WARM_BROKER.close()
        text = section.measure(rounds or (1 if few else section.rounds), few)
        if text is None:
            print(f"The section {name} has no figure, because other programs kept the machine busy.", flush=True)
            return few
        print(f"\n{text}\n\nThe section {name} took {time.monotonic() - began_s:.0f} s.\n", flush=True)
        if write:
            report.write(name, text)
        if write and name == "small":
            report.write_ratio_to_readme(text)
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and isinstance(error.code, int):  # SIGTERM
            raise
        print(f"The section {name} has failed:\n{traceback.format_exc()}", flush=True)
        return False
    return True


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"{', '.join(SECTIONS)}; all if left out")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--write", action="store_true", help="into docs/reference/performance.md or bench/README.md")
    either.add_argument("--few", action="store_true", help="few events")
    either.add_argument("--prepare", action="store_true", help="only build the peers of the sections")
    parser.add_argument("--rounds", type=report.positive, help="of every section, in place of its default")
    given = parser.parse_args()
    if unknown := set(given.sections) - SECTIONS.keys():
        parser.error(f"there is no section {', '.join(sorted(unknown))}: choose from {', '.join(SECTIONS)}")
    if given.write and not is_compiled():
        parser.error("the page has figures of the compiled package: run `make bench SECTIONS='…'`")
    if given.prepare:
        prepare(given.sections or list(SECTIONS))
        return
    with closing(latency.WARM_BROKER):
        done = {name: run(name, given.rounds, few=given.few, write=given.write) for name in given.sections or SECTIONS}
    if failed := [name for name in done if not done[name]]:
        raise SystemExit(f"not measured: {' '.join(failed)}")


if __name__ == "__main__":
    main()
