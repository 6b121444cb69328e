"""`python -m tests.support.replicas.holds` plays all runs of the explorations, and prints their faults."""

import argparse
import sys
from itertools import islice

from tests.support.replicas.holds.explore import EXPLORATIONS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("explorations", nargs="*", metavar="EXPLORATION", help=", ".join(EXPLORATIONS))
    parser.add_argument("--only", default="", metavar="TEXT", help="play the runs whose names have this text")
    parser.add_argument("--every", type=int, default=1, help="play every n-th run")
    parser.add_argument("--first", type=int, default=0, help="begin with this run")
    options = parser.parse_args()
    broken = 0
    for name in options.explorations or EXPLORATIONS:
        runs = [run for run in EXPLORATIONS[name]() if options.only in run.name]
        played = wrong = 0
        for run in islice(runs, options.first, None, options.every):
            played += 1
            if faults := run.play():
                wrong += 1
                print("\n".join(faults), flush=True)
        print(f"{name}: {played:,} of {len(runs):,} runs played, {wrong} wrong", flush=True)
        broken += wrong
    return int(broken > 0)


if __name__ == "__main__":
    sys.exit(main())
