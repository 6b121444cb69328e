"""Replicas of this version share a file with the real programs of 0.2.0 and 0.3.0. The shop's rows are the judge."""

import pytest

from tests.releases.earlier_version import VERSION_0_2_0, VERSION_0_3_0, unpack_commit
from tests.releases.replicas import (
    Fleet,
    check_a_key_is_held,
    check_a_step_is_shared,
    check_late_effect_is_removed,
)
from tests.support.logs.file_log import address, end_processors, proof_of
from tests.support.waiting import until


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    return {commit: unpack_commit(commit, tmp_path_factory.mktemp(commit)) for commit in (VERSION_0_2_0, VERSION_0_3_0)}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "agent.epochfence"


@pytest.fixture
def fleet(tmp_path, path):
    try:
        with Fleet(tmp_path, EPOCHFENCE_LOG=address(tmp_path)) as fleet:
            yield fleet
    finally:
        end_processors(path)
    assert proof_of(path).holds


def test_a_rolling_upgrade_from_0_2_0_loses_no_undo_and_then_refuses_that_version(fleet, releases, path):
    old = fleet.start(releases[VERSION_0_2_0])
    assert old.ask("in_step('old', book, 'room')") == "booked"
    new = fleet.start()
    assert (new.ask("in_step('old', book, 'room')"), fleet.items()) == ("booked", ["room"])
    check_late_effect_is_removed(fleet, new)
    assert new.ask("visa('visa')") == "granted"
    assert "was undone" in new.ask("fence.undo_blocking('key/visa/visa')")
    assert (old.ask("visa('visa')"), fleet.items()) == ("granted", ["room"])
    until(lambda: "which was taken back" in new.logged(), "the report of the wrong answer")
    old.kill()
    assert "end the processor" in new.ask("fence.rollback_blocking('old')")
    end_processors(path)
    assert "was undone" in new.ask("fence.undo_blocking('step/old/1/a/0')")
    until(lambda: new.ask("in_transaction('trip', book, 'car')") == "booked", "a processor with ledgers")
    assert "was undone" in new.ask("fence.rollback_blocking('trip')")
    assert fleet.items() == []
    assert "was written by a newer epochfence" in fleet.start(releases[VERSION_0_2_0]).refusal


def test_a_replica_of_0_3_0_leaves_a_finishing_call_to_this_version(fleet, releases):
    new, old = fleet.start(), fleet.start(releases[VERSION_0_3_0])
    step = "in_step('chat', slow, 'mail')"
    assert "still under way" in new.ask(step)
    until(lambda: new.ask(step) == "done", "the kept answer")
    assert (old.ask(step)[:7], fleet.items()) == ("NotDone", ["mail"])


@pytest.mark.parametrize("is_old_first", [False, True])
def test_replicas_of_0_3_0_and_of_this_version_work_together(fleet, releases, is_old_first):
    """The first replica starts the processor."""
    packages = [releases[VERSION_0_3_0], None] if is_old_first else [None, releases[VERSION_0_3_0]]
    first, second = map(fleet.start, packages)
    for name, maker, other in (("there", first, second), ("back", second, first)):
        check_a_step_is_shared(fleet, maker, other, name)
        check_a_key_is_held(fleet, maker, other, name)
