"""Whole runs from a seed on a log in a file (tests/support/seeded/file_cluster.py)."""

import pytest

from epochfence.engine.file.partition import FilePartition
from tests.support.seeded.file_cluster import SeededFileCluster
from tests.support.seeded.run import run_seed

SEEDS = 300
BLOCK = 50
FULL_DISK_SEED = 56
"""The search for that bug begins at a seed that shows it, to save time."""


def failing(seeds: range) -> dict[int, list[str]]:
    runs = (run_seed(seed, SeededFileCluster) for seed in seeds)
    return {run.seed: run.problems for run in runs if run.problems}


@pytest.mark.rotating(one_in=6)
@pytest.mark.parametrize("first", range(0, SEEDS, BLOCK))
def test_seeded_runs_on_a_file_hold_every_property(first: int) -> None:
    assert not failing(range(first, first + BLOCK))


def test_a_processor_that_takes_nothing_back_when_the_disk_is_full_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FilePartition, "abort", FilePartition._clear)
    assert any(run_seed(seed, SeededFileCluster).problems for seed in range(FULL_DISK_SEED, SEEDS))
