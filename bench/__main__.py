"""Measures the sections of docs/reference/performance.md, and prints them. `make bench` writes all of them.

    python -m bench [--write] [--rounds N] [SECTION ...]
    python -m bench --prepare    # build the peers, which takes some minutes, and measure nothing
    python -m bench --few        # few events, to see that it works: the figures mean nothing

Run it on a quiet machine, with the compiled package: `make compiled`, and PYTHONPATH=build/compiled.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial

from bench.calls import file_log, fleet, mcp_latency, release_comparison, rollback
from bench.calls.durable import compare
from bench.harness import earlier_release, java_program, report, stage
from bench.harness.workload import HUGE, LARGE, SMALL
from bench.processor import latency, rebalance, release, scale, throughput
from epochfence.engine.hot_path import is_compiled

SECTIONS: dict[str, Callable[[int, bool], str | None]] = {
    "small": partial(throughput.section, SMALL),
    "large": partial(throughput.section, LARGE),
    "release": release.section,
    "call": release_comparison.section,
    "rollback": rollback.section,
    "huge": partial(throughput.section, HUGE),
    "latency": latency.section,
    "scale": scale.section,
    "rebalance": rebalance.section,
    "fleet": fleet.section,
    "file": file_log.section,
    "durable": compare.section,
    "mcp": mcp_latency.section,
}
"""Each takes the number of rounds and whether to use few events, and returns Markdown, or None if it has no figure."""


def prepare(sections: list[str]) -> None:
    """Build what the sections would build at their first run, into build/."""
    stage.broker_jars()
    if {"small", "large", "latency"} & set(sections):
        java_program.command([])
    if {"release", "call", "rollback", "mcp"} & set(sections):
        earlier_release.compiled_package()
    if "durable" in sections:
        compare.python_of_peers()


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"{', '.join(SECTIONS)}; all if left out")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--write", action="store_true", help="into docs/reference/performance.md")
    either.add_argument("--few", action="store_true", help="few events")
    either.add_argument("--prepare", action="store_true", help="only build the peers of the sections")
    parser.add_argument("--rounds", type=report.positive, default=3)
    given = parser.parse_args()
    if unknown := set(given.sections) - SECTIONS.keys():
        parser.error(f"there is no section {', '.join(sorted(unknown))}: choose from {', '.join(SECTIONS)}")
    if given.write and not is_compiled():
        parser.error("the page has figures of the compiled package: run `make bench SECTIONS='…'`")
    if given.prepare:
        prepare(given.sections or list(SECTIONS))
        return
    failed = []
    for name in given.sections or SECTIONS:
        began = time.monotonic()
        text = SECTIONS[name](given.rounds, given.few)
        if text is None:
            print(f"The section {name} has no figure, because other programs kept the machine busy.", flush=True)
            failed.append(name)
            continue
        print(f"\n{text}\n\nThe section {name} took {time.monotonic() - began:.0f} s.\n", flush=True)
        if given.write:
            report.write(name, text)
            if name == "small":
                report.write_ratio_to_readme(text)
    if failed and not given.few:
        raise SystemExit(f"not measured: {', '.join(failed)}")


if __name__ == "__main__":
    main()
