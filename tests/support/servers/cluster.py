"""The cluster of our own tests: as users have it in theirs, but local where nobody says otherwise."""

import os
from collections.abc import Iterator
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from pathlib import Path

from confluent_kafka.admin import AdminClient

from epochfence.testing import brokers
from epochfence.testing.brokers import CLUSTER_KIND_VARIABLE, START_TIMEOUT_S, Cluster, skip_or_fail, unique_prefix

__all__ = ["SHARED_VARIABLE", "START_TIMEOUT_S", "Cluster", "forget", "provide", "skip_or_fail", "unique_prefix"]


SHARED_VARIABLE = "EPOCHFENCE_RING_CLUSTER"
"""The bootstrap servers of a cluster that all processes of a suite share (tests/support/runner/suites.py)."""


@contextmanager
def provide(directory: Path) -> Iterator[Cluster]:
    """The one that the suite shares, or as `epochfence.testing.brokers.provide_test_cluster`."""
    shared = os.environ.get(SHARED_VARIABLE)
    if shared:
        yield Cluster(shared, os.environ.get(CLUSTER_KIND_VARIABLE) or "local")
        return
    with brokers.provide_test_cluster(directory, default="local") as cluster:
        yield cluster


def forget(cluster: Cluster, prefix: str) -> None:
    """Ask the cluster to delete the prefix's topics: a broker that serves a whole suite would run out of open files."""
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    topics = [name for name in admin.list_topics(timeout=START_TIMEOUT_S).topics if name.startswith(prefix)]
    if topics:
        wait(admin.delete_topics(topics).values(), timeout=START_TIMEOUT_S)  # whatever becomes of it


def kafka_clients(pid: int | str = "self") -> set[str]:
    """The Kafka clients of a process, as the ids of their main threads."""
    found = set()
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(OSError):  # it has ended
            if (thread / "comm").read_text() == "rdk:main\n":
                found.add(thread.name)
    return found
