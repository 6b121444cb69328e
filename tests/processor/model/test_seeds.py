"""Whole runs from a seed (tests/support/seeded): safety all the time, then the faults stop, and every call ends.

One that fails is seen with `python -m tests.support.seeded --seed N`.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.mutants.catalogue import ENGINE
from tests.support.mutants.swap import in_place
from tests.support.seeded.mutants import ROOM, noticing
from tests.support.seeded.run import run_seed

REGRESSIONS = Path(__file__).parents[2] / "support" / "seeded" / "regressions.txt"
BLOCK = 100
SEEDS = 2_000
COUNTED = range(200)
"""Of these it is counted too what has happened in them."""
RARE = {
    "a start reads to the last stable offset": 311,
    "an abort keeps its producer": 223,
    "a write-back leaves out the closed calls": 210,
}
"""The first seed that shows a rare fault. The search begins there, to save time."""


def regressions(text: str) -> list[int]:
    return [int(line.split()[0]) for line in text.splitlines() if line.strip() and not line.startswith("#")]


def failing(seeds: list[int] | range) -> dict[int, list[str]]:
    return {run.seed: run.problems for run in map(run_seed, seeds) if run.problems}


@pytest.mark.rotating(one_in=9)
@pytest.mark.parametrize("first", range(COUNTED.stop, SEEDS, BLOCK))
def test_seeded_runs_hold_every_property(first: int) -> None:
    assert not failing(range(first, first + BLOCK))


def test_ledgers_hold_each_entry_once_whatever_fails() -> None:
    counts: Counter[str] = Counter()
    for seed in range(80):
        run = run_seed(seed, ledgers=True)
        assert not run.problems, f"seed {seed} with --ledgers"
        counts += run.counts
    assert {"a ledger does not answer", "an entry without an answer is found", "an append loses"} <= set(counts)


def test_the_seeds_that_have_failed_once_hold() -> None:
    assert not failing(regressions(REGRESSIONS.read_text()))


def test_a_seed_that_failed_is_a_regression_test_from_then_on() -> None:
    """A mutant's failing seed, written as `make seeds` says: red with the mutant, green without it."""
    broken = ROOM["the task takes nothing back after an abort"]
    ((seed, why),) = noticing(broken(), range(SEEDS), enough=1)
    kept = regressions(f"# a comment\n{seed}    {why}\n\n")
    assert kept == [seed]
    with broken():
        assert failing(kept)
    assert not failing(kept)


def test_the_same_seed_is_the_same_run() -> None:
    """In another process too, where the same texts have other hashes."""
    told = [
        subprocess.run(
            [sys.executable, "-m", "tests.support.seeded", "--seed", "201"],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "77")
    ]
    assert told[0] == told[1]
    assert f"digest {run_seed(201).digest}" in told[0].splitlines()
    assert run_seed(202).digest != run_seed(201).digest


def test_every_fault_and_every_ending_occurs_in_the_seeded_runs() -> None:
    """A simulator in which nothing happens finds nothing."""
    counts: Counter[str] = Counter()
    for run in map(run_seed, COUNTED):
        assert not run.problems, f"seed {run.seed}"
        counts += run.counts
    seldom = {what for what in FAULTS_AND_ENDINGS if not counts[what]}
    assert not seldom


@pytest.mark.rotating
@pytest.mark.parametrize("broken", ROOM)
def test_the_seeded_runs_notice_each_bug(broken: str) -> None:
    first = RARE.get(broken, 0)
    assert list(noticing(ROOM[broken](), range(first, first + 400), enough=1))


def test_a_start_that_believes_what_no_checkpoint_seals_is_noticed() -> None:
    (mutant,) = [mutant for mutant in ENGINE if mutant.name == "what no checkpoint seals is believed"]
    assert list(noticing(in_place(mutant), range(400), enough=1))


FAULTS_AND_ENDINGS = (
    "a broker takes no record of an ended transaction",
    "a cut table is written back",
    "a partition is kept through a rebalance",
    "a slot joins",
    "a slot leaves",
    "a timeout waits for hidden answers",
    "abort before the seal",
    "abort after the seal",
    "acknowledgement lost",
    "an incomplete table is rebuilt",
    "commit delayed, and nobody left to hear of it",
    "commit without an answer",
    "compensator fails",
    "decisions that a late request has made void",
    "delivered twice",
    "ended: CANCELLED",
    "ended: COMMITTED by COMPENSATION OK",
    "ended: COMMITTED by RESULT FAILURE",
    "ended: COMMITTED by RESULT SUCCESS",
    "fetch delayed",
    "markers of one transaction at different times",
    "offsets of an old generation refused",
    "leader moves",
    "process dies",
    "processor crashes",
    "processor stands still",
    "reading fails",
    "refused by the resource",
    "session timed out",
    "table is older than the decisions",
    "tool: late",
    "the group's offsets are forgotten",
    "the log has a part of an aborted transaction",
    "the request that was held up comes",
    "the request that was held up comes, and is refused",
    "tool: never",
    "transaction timed out",
    "zombie refused",
)
