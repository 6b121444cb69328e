"""Runs a single-node Apache Kafka for development and tests.

`LocalBroker` runs it as a Java process from jars that Maven downloads, and `DockerBroker` as a container. `with
provide_cluster(settings, print) as cluster:` uses whichever is available.
librdkafka's mock broker is no substitute: it shows aborted records to read_committed consumers, so it cannot test
exactly-once processing.
"""

# ruff: noqa: E402
from epochfence.errors import require_posix

require_posix()

from epochfence.broker.cluster import ProvidedCluster, provide_cluster
from epochfence.broker.docker import DockerBroker, pinned_image
from epochfence.broker.local import LocalBroker
from epochfence.log.discovery import find_cluster, find_log
from epochfence.log.local_broker import RunningBroker, default_directory

__all__ = [
    "DockerBroker",
    "LocalBroker",
    "ProvidedCluster",
    "RunningBroker",
    "default_directory",
    "find_cluster",
    "find_log",
    "pinned_image",
    "provide_cluster",
]
