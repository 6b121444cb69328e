"""A result that the cluster has acknowledged before its timeout is decided first, also while a broker is frozen."""

import pytest

from tests.chaos.brokers import NODES
from tests.chaos.catalogue import SCENARIOS
from tests.chaos.harness import inject_fault, proxied_cluster

pytestmark = pytest.mark.rotating(files="own servers")


def test_a_frozen_follower_in_the_processors_rack_hides_no_timely_result(tmp_path):
    fault = SCENARIOS["frozen-follower"]
    with proxied_cluster(tmp_path, NODES[:2], fault.properties) as (brokers, proxy):
        outcome = inject_fault(fault, brokers, proxy, seed=7)
    assert (outcome.lost, outcome.doubled, outcome.contradicted, outcome.failed) == (0, 0, 0, ""), outcome.report
