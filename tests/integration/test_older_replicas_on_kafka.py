"""Replicas of this version share a cluster with the real programs of 0.2.0 and 0.3.0.

Each request costs a commit here, so a scene runs in one direction. tests/system/test_older_replicas.py has both.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.releases.earlier_version import VERSION_0_2_0, VERSION_0_3_0, unpack_commit
from tests.releases.replicas import (
    Fleet,
    check_a_key_is_held,
    check_a_step_is_shared,
    check_late_effect_is_removed,
)
from tests.support.servers.sandbox import Sandbox


@pytest.fixture
def fleet(cluster, prefix, tmp_path):
    where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers, "EPOCHFENCE_TOPIC_PREFIX": prefix}
    with Sandbox(cluster, prefix, tmp_path, partitions=1).apply() as sandbox, Fleet(tmp_path, **where) as fleet:
        processor = sandbox.processor()
        processor.start()
        processor.wait_ready()
        yield fleet


def new_and_old(fleet, commit, folder):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(fleet.start, [None, unpack_commit(commit, folder / commit)]))


def test_a_replica_of_0_3_0_works_together_with_this_version(fleet, tmp_path):
    new, old = new_and_old(fleet, VERSION_0_3_0, tmp_path)
    check_a_step_is_shared(fleet, new, old, "chat")
    check_a_key_is_held(fleet, old, new, "trip")


def test_a_replica_of_0_2_0_leaves_no_effect_behind_and_repeats_no_step_of_this_version(fleet, tmp_path):
    new, old = new_and_old(fleet, VERSION_0_2_0, tmp_path)
    check_late_effect_is_removed(fleet, new)
    assert new.ask("in_step('chat', book, 'room')") == "booked"
    assert old.ask("in_step('chat', book, 'room')").startswith("CallConflictError")
    assert fleet.items() == ["room"]
