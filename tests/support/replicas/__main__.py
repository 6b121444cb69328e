"""`python -m tests.support.replicas` explores all scenes. With a scene, `--stop` and `--at` it prints one run."""

import argparse
import sys
from collections import Counter

from tests.support.replicas.explore import OPERATOR, STOPS, explore, play
from tests.support.replicas.machines import SECONDS
from tests.support.replicas.scenes import SCENES
from tests.support.replicas.small_pools import small_pools


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenes", nargs="*", metavar="SCENE", help=", ".join(SCENES))
    parser.add_argument("--stop", choices=[*STOPS, OPERATOR])
    parser.add_argument("--slots", type=int, help="the slots of each tool, for its attempts and for its undos")
    parser.add_argument("--second", choices=SECONDS, default="current", help="the kind of the second replica")
    parser.add_argument("--at", type=int, help="the number of the request, from 0; -1 for none")
    parser.add_argument("--every", type=int, default=1, help="stop only before every n-th request")
    options = parser.parse_args()
    with small_pools(options.slots):
        return _explore(options)


def _explore(options) -> int:
    if options.at is not None:
        played = play(options.scenes[0], options.stop, None if options.at < 0 else options.at, options.second)
        print("\n".join([*played.story, str(played)]))
        return int(not played.keeps_the_promise)
    verdicts, broken = Counter(), 0
    for name in options.scenes or SCENES:
        for played in explore(name, [options.stop] if options.stop else STOPS, options.every, options.second):
            verdicts[played.stop or "no fault", played.verdict] += 1
            if not played.keeps_the_promise:
                broken += 1
                print(played, flush=True)
    for (stop, verdict), count in sorted(verdicts.items()):
        print(f"{stop:<12}{verdict:<24}{count:>6}")
    print(f"{verdicts.total()} runs, {broken} break the promise")
    return int(broken > 0)


if __name__ == "__main__":
    sys.exit(main())
