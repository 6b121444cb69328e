"""The benchmark's peer in Kafka Streams still decides as the processor does. Otherwise its rates mean nothing."""

from pathlib import Path

import pytest

from bench.harness.java_build import find_javac
from bench.harness.stage import Stage
from bench.harness.workload import SMALL
from bench.processor import agreement
from epochfence.broker.java import find_java, find_maven
from epochfence.errors import UsageError
from epochfence.settings import load_settings
from tests.support.servers.cluster import Cluster, skip_or_fail

pytestmark = pytest.mark.rotating(files="other versions and languages")


def test_kafka_streams_makes_the_same_decisions(cluster: Cluster, prefix: str, tmp_path: Path) -> None:
    try:
        find_java(), find_maven(), find_javac()
    except UsageError as error:
        skip_or_fail(str(error))
    bootstrap = cluster.bootstrap_servers
    stage = Stage(load_settings(topic_prefix=prefix, bootstrap_servers=bootstrap), bootstrap, partitions=2)
    stage.make_topics()
    agreed = agreement.demand(stage, SMALL, 1_500, tmp_path, lag_calls=100)
    assert len(agreed) == 1_500
    assert len({(decision.event, decision.verdict, decision.reason) for decision in agreed}) == 6
