"""A few seeds of each simulation, so that `make test` notices a broken rule in any layer. `model/` runs many more."""

import pytest

from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.simulation.exploration_report import has_passed
from epochfence.simulation.explorer import Explorer
from epochfence.simulation.world import ExplorationSettings
from tests.support.black_box import play as black_box
from tests.support.black_box.bystanders.play import play_bystanders
from tests.support.publishers import scenario as publishers
from tests.support.replicas.explore import explore
from tests.support.seeded.file_cluster import SeededFileCluster
from tests.support.seeded.run import run_seed
from tests.tools.model.test_backup_seeds import run_on_a_cluster

FIRST_SEED = 9_000  # beyond those of the other suites
FIND_FAULTS = {
    "the processor": lambda seed: run_seed(seed).problems,
    "the file log": lambda seed: run_seed(seed, SeededFileCluster).problems,
    "agents": lambda seed: black_box.play(seed).faults,
    "bystanders": lambda seed: play_bystanders(seed).faults,
    "publishers": lambda seed: publishers.play(seed).faults,
}


@pytest.mark.parametrize("simulation", FIND_FAULTS)
def test_a_few_seeds(simulation):
    for seed in range(FIRST_SEED, FIRST_SEED + 5):
        assert not FIND_FAULTS[simulation](seed), f"seed {seed}"


def test_backups_between_kills_archives_and_pruning(tmp_path):
    run_on_a_cluster(FIRST_SEED, tmp_path)  # it asserts that each restore equals the log


def test_a_replica_crashes_before_each_request():
    runs = list(explore("plain", ["crash"]))
    assert runs
    assert [str(run) for run in runs if not run.keeps_the_promise] == []


def test_every_interleaving_of_a_short_call():
    settings = ExplorationSettings(Policy.COMPENSATE, Orphans.REPORT, epochs=2, deliveries=1, duplicates=0)
    assert has_passed(Explorer(settings).run())
