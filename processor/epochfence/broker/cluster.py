"""Finds or starts a Kafka cluster for a program that needs one temporarily, such as the demo."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.broker.docker import DockerBroker
from epochfence.broker.local import LocalBroker
from epochfence.errors import UsageError
from epochfence.log.choice import NAME_ONE, refuse_without_user
from epochfence.settings import Settings

Progress = Callable[[str], None]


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
    named = settings.bootstrap_servers
    if named:
        yield ProvidedCluster(named, f"the cluster at {named}, as the settings say")
        return
    local = LocalBroker()
    no_local = local.missing()
    if no_local is None:
        try:
            was_running = local.status() is not None
            running = local.start(progress=progress)
        except UsageError as error:  # Maven exists, but cannot get the jars
            no_local = str(error)
        else:
            how = "the local broker, which ran already" if was_running else "a local broker, started for this run"
            try:
                refuse_without_user(settings, running)
                yield ProvidedCluster(running.bootstrap_servers, f"{how} (pid {running.pid})")
            finally:
                if not was_running:
                    local.stop()
            return
    with _container(no_local, progress) as provided:
        yield provided


@contextmanager
def _container(no_local: str, progress: Progress) -> Iterator[ProvidedCluster]:
    broker = DockerBroker()
    no_docker = broker.missing()
    if no_docker is None:
        progress(f"no local broker ({no_local}); starting {broker.image} with Docker")
        try:
            bootstrap_servers = broker.start()
        except UsageError as error:
            no_docker = str(error)
        else:
            try:
                yield ProvidedCluster(bootstrap_servers, f"a container of {broker.image}, started for this run")
            finally:
                broker.stop()
            return
    raise UsageError(
        f"there is no Kafka to run on. One of three is enough. A cluster: {NAME_ONE}. "
        f"A local broker: {no_local}. Docker: {no_docker}."
    )
