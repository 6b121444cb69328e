"""Chooses the log: the one in the settings, otherwise the local broker, otherwise a file. Programs that need Kafka get
a container."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache

from confluent_kafka import KafkaException

from epochfence.broker.docker import DockerBroker
from epochfence.broker.local import LocalBroker, RunningBroker
from epochfence.errors import ClusterError, UsageError
from epochfence.log.file.paths import address_of, default_path, path_of
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()

Progress = Callable[[str], None]
_ASK_S = 5.0
_NAME_ONE = "set EPOCHFENCE_BOOTSTRAP_SERVERS, or bootstrap_servers in epochfence.toml, to the cluster's host:port"


@dataclass(frozen=True)
class ProvidedCluster:
    """A cluster that answers: its address, and where it comes from, in words."""

    bootstrap_servers: str
    how: str


def find_cluster(settings: Settings) -> str:
    """The bootstrap servers in `settings`, otherwise those of the running local broker.

    Without either it raises a ClusterError that says what to do. Raises UsageError if the local broker needs a user and
    the settings have none.
    """
    if settings.log is not None:
        raise UsageError(f"the log is {settings.log}, and this needs a Kafka cluster: {_NAME_ONE}")
    named = settings.bootstrap_servers
    if named:
        return named
    running = LocalBroker().status()
    if running is None:
        raise ClusterError(f"no cluster is named and no local broker runs: `epochfence broker start`, or {_NAME_ONE}")
    _refuse_without_user(settings, running)
    return running.bootstrap_servers


def find_log(settings: Settings) -> str:
    """The address of the log: `file:` and a path, or a cluster's bootstrap servers.

    It is the one in `settings`, otherwise the running local broker, otherwise a file in the user's data folder. The
    program's log names that file. A local broker without the topics does not take the place of a file that is in use:
    another program, such as the demo, may have started it. Raises UsageError if a named file cannot hold a log, or if
    the local broker needs a user and the settings have none.
    """
    if settings.log is not None:
        return address_of(path_of(settings.log))
    path = default_path()
    why = "no local broker runs"
    if settings.bootstrap_servers is not None or LocalBroker().status() is not None:
        if settings.bootstrap_servers is not None or not path.exists() or _has_topics(settings):
            return find_cluster(settings)
        why = "the local broker has no topics"
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise UsageError(
            f"no log is named, {why}, and the folder {path.parent} cannot be made ({error.strerror}): name a log, as "
            "file:agent.epochfence"
        ) from None
    _tell_of_default(why, address_of(path))
    return address_of(path_of(address_of(path)))


def _has_topics(settings: Settings) -> bool:
    """Whether the local broker has the topics. Also True if it does not answer."""
    try:
        topics = LocalBroker().admin().list_topics(timeout=_ASK_S).topics
    except KafkaException:
        return True
    return f"{settings.topic_prefix}decisions" in topics


@cache  # logged once for each process
def _tell_of_default(why: str, address: str) -> None:
    log.warning(f"no cluster is named and {why}: the log is {address}. EPOCHFENCE_LOG names another one")


def _refuse_without_user(settings: Settings, running: RunningBroker) -> None:
    if running.clients is not None and "sasl.username" not in settings.kafka:
        raise UsageError(
            f"the local broker needs a user. {running.clients} has the settings of one for each role: give one with "
            "--config, or name it in EPOCHFENCE_CONFIG"
        )


@contextmanager
def provide_cluster(settings: Settings, progress: Progress) -> Iterator[ProvidedCluster]:
    """The cluster in the settings, otherwise the local broker, otherwise a container.

    A broker that this function has started is stopped at the end. If all three fail, the UsageError has the reason and
    the remedy for each.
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
                _refuse_without_user(settings, running)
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
        f"there is no Kafka to run on. One of three is enough. A cluster: {_NAME_ONE}. "
        f"A local broker: {no_local}. Docker: {no_docker}."
    )
