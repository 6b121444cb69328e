"""`python -m tests.support.publishers` plays 2,000 seeds. `--show SEED` prints one scenario."""

import argparse
import sys
from collections import Counter

from tests.support.publishers.scenario import FAULTS, play


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2_000, help="the number of seeds")
    parser.add_argument("--show", type=int, metavar="SEED")
    parser.add_argument("--faults", nargs="+", default=FAULTS, choices=FAULTS, help="draw only these")
    options = parser.parse_args()
    if options.show is not None:
        scenario = play(options.show, options.faults)
        print(scenario.topic, scenario.logged.text, *scenario.trace, *scenario.faults[:5], sep="\n")
        return int(bool(scenario.faults))
    kinds = Counter()
    for seed in range(options.first, options.first + options.seeds):
        for kind, detail in play(seed, options.faults).faults[:1]:
            kinds[kind] += 1
            print(f"seed {seed}: {kind}: {detail}", flush=True)
    print(f"{options.seeds} seeds, {kinds.total()} with a fault {dict(kinds)}")
    return int(bool(kinds))


if __name__ == "__main__":
    sys.exit(main())
