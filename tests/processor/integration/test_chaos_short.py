"""Of the faults that `make chaos` acts out, those that need three brokers or a proxy and come at an exact moment."""

from collections.abc import Iterator

import pytest

from tests.chaos.brokers import Brokers
from tests.chaos.catalogue import SCENARIOS
from tests.chaos.harness import inject_fault, proxied_cluster
from tests.chaos.proxy import Proxy
from tests.chaos.stage import Outcome

pytestmark = pytest.mark.rotating(files="own servers")

ProxiedCluster = tuple[Brokers, Proxy]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    """Three brokers of this machine's own, whatever face the suite shows elsewhere."""
    with proxied_cluster(tmp_path_factory.mktemp("three")) as three:
        yield three


def played(three: ProxiedCluster, name: str) -> Outcome:
    brokers, proxy = three
    outcome = inject_fault(SCENARIOS[name], brokers, proxy, seed=7)
    assert (outcome.lost, outcome.doubled, outcome.contradicted, outcome.failed) == (0, 0, 0, ""), outcome.report
    assert outcome.inputs > 0
    return outcome


def test_a_commit_that_was_held_up_in_the_network_does_not_commit_half_of_the_next_transaction(
    three: ProxiedCluster,
) -> None:
    """librdkafka sends it again and goes on; the first one arrives when the next transaction is open."""
    played(three, "commit-late")


def test_the_transaction_coordinator_is_killed_when_it_has_a_commit_and_has_not_answered(three: ProxiedCluster) -> None:
    played(three, "coordinator-mid")
