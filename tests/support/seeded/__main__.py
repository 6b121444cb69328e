"""The command: see the package."""

import argparse
import sys
from collections import Counter
from functools import partial
from multiprocessing import Pool

from tests.support.seeded.run import Run, run_seed


def main() -> int:
    """The exit code is 1 where a seed fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.seeded", description="Whole runs from a seed.")
    parser.add_argument("--seed", type=int, help="run this one, and print what happened")
    parser.add_argument("--seeds", type=int, default=5_000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--processes", type=int, default=2, help="at the same time")
    parser.add_argument("--ledgers", action="store_true", help="add processes that use ledgers")
    options = parser.parse_args()
    if options.seed is not None:
        return _one(options.seed, options.ledgers)
    return _many(range(options.first, options.first + options.seeds), options.processes, options.ledgers)


def _one(seed: int, ledgers: bool) -> int:
    print(f"seed {seed}", flush=True)
    run = run_seed(seed, ledgers=ledgers)
    print("\n".join(run.happened))
    print(f"digest {run.digest}")
    print("\n".join(f"FAILED {problem}" for problem in run.problems) or "every property holds")
    return 1 if run.problems else 0


def _many(seeds: range, processes: int, ledgers: bool) -> int:
    counts: Counter[str] = Counter()
    failed: list[Run] = []
    with Pool(processes) as pool:
        for run in pool.imap_unordered(partial(run_seed, ledgers=ledgers), seeds, chunksize=4):
            counts += run.counts
            if run.problems:
                failed.append(run)
                print(f"seed {run.seed}: {run.problems[0]}", flush=True)
    for what, count in sorted(counts.items()):
        print(f"{what:<60}{count:>10}")
    print(f"{len(seeds)} seeds, {len(failed)} failed")
    if failed:
        print("see one with --seed; add it to tests/support/seeded/regressions.txt")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
