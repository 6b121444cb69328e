"""Finds or starts a Kafka cluster for a program that needs one temporarily, such as the demo."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.broker.docker import DockerBroker
from epochfence.broker.local import LocalBroker, Progress
from epochfence.errors import UsageError
from epochfence.log.discovery import SET_CLUSTER_HINT, require_sasl_user
from epochfence.settings import Settings


@dataclass(frozen=True)
class ProvidedCluster:
    """A cluster's address, and in `how` a human-readable description of where it came from."""

    bootstrap_servers: str
    how: str


@contextmanager
def provide_cluster(settings: Settings, progress: Progress) -> Iterator[ProvidedCluster]:
    """Yield the configured cluster, falling back to the local broker and then to a Docker container.

    A broker started here is stopped on exit. If none is available, raise a UsageError that explains how to enable each
    of the three.
    """
    configured_servers = settings.bootstrap_servers
    if configured_servers:
        yield ProvidedCluster(configured_servers, f"the cluster at {configured_servers}, as the settings say")
        return
    local_broker = LocalBroker()
    local_problem = local_broker.missing()
    if local_problem is None:
        try:
            was_running = local_broker.status() is not None
            running = local_broker.start(progress=progress)
        except UsageError as error:  # Maven exists, but cannot get the jars
            local_problem = str(error)
        else:
            origin = "the local broker, which ran already" if was_running else "a local broker, started for this run"
            try:
                require_sasl_user(settings, running)
                yield ProvidedCluster(running.bootstrap_servers, f"{origin} (pid {running.pid})")
            finally:
                if not was_running:
                    local_broker.stop()
            return
    with _provide_container(local_problem, progress) as cluster:
        yield cluster


@contextmanager
def _provide_container(local_problem: str, progress: Progress) -> Iterator[ProvidedCluster]:
    broker = DockerBroker()
    docker_problem = broker.missing()
    if docker_problem is None:
        progress(f"no local broker ({local_problem}); starting {broker.image} with Docker")
        try:
            bootstrap_servers = broker.start()
        except UsageError as error:
            docker_problem = str(error)
        else:
            try:
                yield ProvidedCluster(bootstrap_servers, f"a container of {broker.image}, started for this run")
            finally:
                broker.stop()
            return
    raise UsageError(
        f"no Kafka is available. Set up any one of these. A cluster: {SET_CLUSTER_HINT}. A local broker: "
        f"{local_problem}. Docker: {docker_problem}."
    )
