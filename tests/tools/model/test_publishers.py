"""A slice of the publishers' simulation. `python -m tests.support.publishers --show SEED` prints one scenario.

A seed beside a mutant is the first that shows its fault. If a change moves that, the test searches on from there.
"""

from functools import partial
from unittest import mock

import pytest

from epochfence.operations.publishing import choice, decision_publisher
from epochfence.operations.publishing.missing_history import MissingHistory
from epochfence.operations.publishing.other_partitions import OtherPartitions
from epochfence.operations.publishing.outcome_progress import OutcomeProgress
from epochfence.operations.publishing.outcome_publisher import OutcomePublisher
from epochfence.operations.publishing.rivals import Rivals
from epochfence.operations.publishing.store import OutcomeStore
from tests.support.publishers.scenario import play
from tests.support.publishers.sharded_scenario import ShardedScenario

SEARCH_LENGTH = 600
_save = decision_publisher.DecisionPublisher._save


def save_a_position_ahead(publisher, state, offsets):
    ahead = {number: position._replace(seq=position.seq + 1) for number, position in state.positions.items()}
    _save(publisher, state._replace(positions=ahead), offsets)


MUTANTS = {
    "a standby drops what it has read": (mock.patch.object(OutcomeProgress, "has_passed", return_value=True), 3),
    "a newer file is trusted": (mock.patch.object(OutcomePublisher, "_may_know_more_than", return_value=False), 4),
    "the topic is not read": (mock.patch.object(OutcomePublisher, "_read_standing_records"), 0),
    "no undo is hidden": (mock.patch.object(MissingHistory, "may_hide_undo", return_value=False), 19),
    "fragments count": (mock.patch.object(choice, "_is_old_fragment", return_value=False), 5),
    "other options go unnoticed": (mock.patch.object(OutcomeStore, "mark_all_due"), 32),
    "results are not read again": (mock.patch.object(OutcomePublisher, "_add_results"), 5),
    "a position is ahead": (mock.patch.object(decision_publisher.DecisionPublisher, "_save", save_a_position_ahead), 0),
}

_accept = OtherPartitions.accept


def accept_behind_a_gap(others, found):
    return _accept(others, found._replace(start=0))


CHANGES = ("change_shards_in_a_freeze", "change_shards", "change_answers")
SHARD_MUTANTS = {
    "a gap between ranges is skipped": (mock.patch.object(OtherPartitions, "accept", accept_behind_a_gap), None, 1),
    "a silent shard is awaited": (mock.patch.object(OtherPartitions, "_find_silent_partitions"), None, 18),
    "a rival goes unnoticed": (mock.patch.object(Rivals, "_fetch_rivals", return_value=[]), CHANGES, 10),
}
play_shards = partial(play, kind=ShardedScenario)


@pytest.mark.rotating
@pytest.mark.parametrize("first", range(0, 60, 5))
def test_the_topic_of_several_shards_equals_the_log(first):
    assert {seed: faults[0] for seed in range(first, first + 5) if (faults := play_shards(seed).faults)} == {}


@pytest.mark.rotating
@pytest.mark.parametrize(("mutant", "faults", "first_seed"), SHARD_MUTANTS.values(), ids=SHARD_MUTANTS)
def test_each_rule_of_the_shards_is_needed(mutant, faults, first_seed):
    seeds = range(first_seed, first_seed + SEARCH_LENGTH)
    with mutant:
        seed = next((seed for seed in seeds if play_shards(seed, faults).faults), None)
    assert seed is not None
    assert not play_shards(seed, faults).faults


@pytest.mark.rotating
@pytest.mark.parametrize("first", range(0, 400, 20))
def test_the_topic_equals_the_log(first):
    assert {seed: faults[0] for seed in range(first, first + 20) if (faults := play(seed).faults)} == {}


def test_a_topic_that_is_recreated_while_a_publisher_reads_it():
    assert play(646).faults == []


@pytest.mark.rotating
@pytest.mark.parametrize(("mutant", "first_seed"), MUTANTS.values(), ids=MUTANTS)
def test_each_rule_is_needed(mutant, first_seed):
    with mutant:
        seed = next((seed for seed in range(first_seed, first_seed + SEARCH_LENGTH) if play(seed).faults), None)
    assert seed is not None
    assert not play(seed).faults
