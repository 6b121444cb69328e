"""Acts out every fault on three brokers and prints what came of it.

    python -m tests.chaos [NAME...] [--stale] [--minutes N] [--alone] [--write] [--list]

Without names: all, in order. Exit code 1 if any row has findings, did not come to its end, or recovered too late.
With --write each row goes to README.md here at once, so a later run with --stale continues after it.
"""

import argparse
import math
import sys
import time
from itertools import groupby
from pathlib import Path

from tests.chaos import table
from tests.chaos.brokers import NODES
from tests.chaos.catalogue import SCENARIOS, Entry
from tests.chaos.harness import inject_fault, proxied_cluster
from tests.chaos.stage import Outcome

WORKSHOP = Path(__file__).resolve().parents[2] / "var" / "chaos"
"""The brokers' jars and data, and what the processors wrote."""


def run(
    entries: list[Entry], *, write: bool = False, nodes: tuple[int, ...] | None = None, minutes: float = math.inf
) -> list[Outcome]:
    """All of them, one after another; those that need the same cluster on one. `nodes`: instead of what they ask.

    After `minutes` no further one begins.
    """
    outcomes = []
    source = table.fetch_source_commit()
    end = time.monotonic() + 60 * minutes
    seeded = enumerate(entries, start=101)
    for (of, properties), group in groupby(seeded, lambda one: (nodes or one[1].nodes, dict(one[1].properties))):
        with proxied_cluster(WORKSHOP, of, properties) as (brokers, proxy):
            for seed, entry in group:
                began = time.monotonic()
                outcomes.append(inject_fault(entry, brokers, proxy, seed))
                print(f"{time.monotonic() - began:5.0f} s  {table.line(outcomes[-1])}", flush=True)
                if outcomes[-1].report:
                    print(outcomes[-1].report, flush=True)
                if write:
                    table.write(outcomes[-1:], [entry.fault for entry in SCENARIOS.values()], source)
                if time.monotonic() > end:
                    return outcomes
    return outcomes


def main(arguments: list[str] | None = None) -> int:
    """0: every row is as it must be."""
    parser = argparse.ArgumentParser(description="Faults on three brokers.")
    parser.add_argument("names", nargs="*", help="which; none: all")
    parser.add_argument("--stale", action="store_true", help="only those that have not passed on today's source")
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no further fault after this time")
    parser.add_argument("--list", action="store_true", help="only name them")
    parser.add_argument("--alone", action="store_true", help="on one broker; its rows are not written")
    parser.add_argument("--write", action="store_true", help="write the table to README.md here")
    options = parser.parse_args(arguments)
    unknown = [name for name in options.names if name not in SCENARIOS]
    if unknown:
        print(f"no such fault: {', '.join(unknown)}; see --list", file=sys.stderr)
        return 2
    done = table.up_to_date(table.fetch_source_commit()) if options.stale else set()
    chosen = {name: SCENARIOS[name] for name in options.names or SCENARIOS if SCENARIOS[name].fault not in done}
    if options.list:
        for name, entry in chosen.items():
            print(f"{name:<30}{entry.fault}")
        return 0
    write, nodes = options.write and not options.alone, NODES[:1] if options.alone else None
    outcomes = run(list(chosen.values()), write=write, nodes=nodes, minutes=options.minutes)
    print(table.as_markdown(outcomes))
    if len(outcomes) < len(chosen):
        print(f"not begun: {' '.join(list(chosen)[len(outcomes) :])}")
    return 0 if all(outcome.ok for outcome in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
