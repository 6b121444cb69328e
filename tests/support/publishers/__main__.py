"""`python -m tests.support.publishers` plays 2,000 seeds. `--show SEED` prints one scenario."""

import argparse
import sys
from collections import Counter
from functools import partial

from tests.support.publishers.scenario import Scenario, play
from tests.support.publishers.sharded_scenario import ShardedScenario


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2_000, help="the number of seeds")
    parser.add_argument("--show", type=int, metavar="SEED")
    parser.add_argument("--faults", nargs="+", choices=ShardedScenario.FAULTS, help="draw only these")
    parser.add_argument("--shards", action="store_true", help="run several shards, and change their number")
    options = parser.parse_args()
    play_seed = partial(play, faults=options.faults, kind=ShardedScenario if options.shards else Scenario)
    if options.show is not None:
        scenario = play_seed(options.show)
        print(scenario.topic, scenario.logged.text, *scenario.trace, *scenario.faults[:5], sep="\n")
        return int(bool(scenario.faults))
    kinds = Counter()
    for seed in range(options.first, options.first + options.seeds):
        for kind, detail in play_seed(seed).faults[:1]:
            kinds[kind] += 1
            print(f"seed {seed}: {kind}: {detail}", flush=True)
    print(f"{options.seeds} seeds, {kinds.total()} with a fault {dict(kinds)}")
    return int(bool(kinds))


if __name__ == "__main__":
    sys.exit(main())
