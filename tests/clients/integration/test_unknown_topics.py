"""A broker that has just started does not know the topics yet: a client asks again before it calls them missing."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.integration


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path, partitions=3) as sandbox:
        yield sandbox


def test_topics_that_are_not_known_yet_are_asked_for_again(sandbox: Sandbox) -> None:
    later = threading.Timer(0.5, sandbox.apply)
    later.start()
    assert fetch_topic_metadata(sandbox.admin, sandbox.reader_config, sandbox.prefix, 30.0).partition_count == 3
    later.join()


def test_topics_that_stay_unknown_are_named(sandbox: Sandbox) -> None:
    with pytest.raises(UsageError, match=r"topics are missing: .*tool-calls, .*`epochfence topics apply` creates them"):
        fetch_topic_metadata(sandbox.admin, sandbox.reader_config, sandbox.prefix, 0.1)
    with pytest.raises(Stopped):
        fetch_topic_metadata(sandbox.admin, sandbox.reader_config, sandbox.prefix, 30.0, lambda: True)
