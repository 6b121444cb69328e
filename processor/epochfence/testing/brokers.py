"""Provides a Kafka cluster for pytest fixtures.

`EPOCHFENCE_TEST_CLUSTER` selects the kind: `container` (the official image), `local` (a Java process) or `given` (an
existing cluster). Tests are skipped if a prerequisite is missing, or fail if `EPOCHFENCE_TEST_NO_SKIPS=1`.
"""

import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

import pytest

from epochfence.broker import LocalBroker, pinned_image
from epochfence.broker.configuration import build_container_environment
from epochfence.broker.local import free_port
from epochfence.broker.readiness import wait_until_ready
from epochfence.errors import format_install_command

CLUSTER_KIND_VARIABLE = "EPOCHFENCE_TEST_CLUSTER"
NO_SKIPS_VARIABLE = "EPOCHFENCE_TEST_NO_SKIPS"
_EARLIER_NO_SKIPS_VARIABLE = "EPOCHFENCE_REQUIRE_ALL_RINGS"
START_TIMEOUT_S = 120.0
SHORT_LIVED_JVM_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
"""A test broker runs for only minutes, so the C2 JIT compiler would cost more time than it saves."""
_REMOVE_AT_END_OF_INPUT = """
import sys
sys.stdin.read()
from testcontainers.core.docker_client import DockerClient
DockerClient().client.api.remove_container(sys.argv[1], force=True, v=True)
"""


@dataclass(frozen=True)
class Cluster:
    """A Kafka cluster that is ready for clients."""

    bootstrap_servers: str
    kind: str


@contextmanager
def provide_test_cluster(directory: Path, default: str = "container") -> Iterator[Cluster]:
    """Yield a cluster of the kind in `EPOCHFENCE_TEST_CLUSTER`, falling back to `default`.

    A local broker stores its data in `directory`. A broker started here is stopped on exit.
    """
    kind = os.environ.get(CLUSTER_KIND_VARIABLE) or default
    providers: dict[str, Callable[[], Any]] = {
        "container": run_container_broker,
        "local": lambda: run_local_broker(directory),
        "given": use_existing_cluster,
    }
    if kind not in providers:
        pytest.fail(f"{CLUSTER_KIND_VARIABLE} must be one of {', '.join(providers)}, not {kind!r}", pytrace=False)
    with providers[kind]() as cluster:
        yield cluster


@contextmanager
def run_local_broker(directory: Path) -> Iterator[Cluster]:
    """Run a broker in `directory`, separate from the user's own development broker."""
    broker = LocalBroker(directory)
    missing = broker.missing()
    if missing:
        skip_or_fail(missing)
    try:
        yield Cluster(broker.start(timeout_s=START_TIMEOUT_S).bootstrap_servers, "local")
    finally:
        broker.stop()


@contextmanager
def use_existing_cluster() -> Iterator[Cluster]:
    """Use the cluster at `EPOCHFENCE_BOOTSTRAP_SERVERS`. Tests are isolated by their topic prefixes."""
    bootstrap_servers = os.environ.get("EPOCHFENCE_BOOTSTRAP_SERVERS")
    if not bootstrap_servers:
        skip_or_fail(f"{CLUSTER_KIND_VARIABLE}=given needs EPOCHFENCE_BOOTSTRAP_SERVERS")
    wait_until_ready(bootstrap_servers.split(",")[0], START_TIMEOUT_S, check_alive=lambda: None)
    yield Cluster(bootstrap_servers, "given")


@contextmanager
def run_container_broker() -> Iterator[Cluster]:
    """Run the official Kafka image, or `EPOCHFENCE_KAFKA_IMAGE`.

    Uses testcontainers' generic container, because its KafkaContainer supports only Confluent's image. The port is
    chosen up front because the broker needs it for its advertised listener.
    """
    try:
        from testcontainers.core.container import DockerContainer
    except ModuleNotFoundError:
        skip_or_fail(f"testcontainers is not installed: {format_install_command('testing')}")

    # Imported dynamically, because type checkers mistake this repository's docker/ directory for the package.
    engine_error: type[Exception] = import_module("docker.errors").DockerException

    port = free_port()
    image = pinned_image()
    try:
        broker = DockerContainer(image)
        # Bind to loopback only: with_bind_ports would expose the port on every interface.
        broker.ports[f"{port}/tcp"] = ("127.0.0.1", port)  # type: ignore[assignment]
        for name, value in build_container_environment(port).items():
            broker.with_env(name, value)
        broker.with_env("KAFKA_JVM_PERFORMANCE_OPTS", SHORT_LIVED_JVM_OPTIONS)
        broker.with_env("KAFKA_LOG4J_ROOT_LOGLEVEL", "WARN")  # INFO has many lines for each new partition
        _start_container(broker)
    except (engine_error, OSError) as error:
        reason = str(error).splitlines()[0]
        skip_or_fail(
            f"cannot start {image}: {reason}. Start Docker, or set {CLUSTER_KIND_VARIABLE}=local to run Kafka on Java"
        )
    try:
        with _remove_if_killed(broker.get_wrapped_container().id):
            wait_until_ready(f"127.0.0.1:{port}", START_TIMEOUT_S, lambda: _raise_if_exited(broker))
            yield Cluster(f"127.0.0.1:{port}", "container")
    finally:
        broker.stop()


def _start_container(container: Any) -> None:
    """Start it with testcontainers' reaper, Ryuk, if possible. Ryuk needs another image and the engine's socket."""
    config: Any = import_module("testcontainers.core.config").testcontainers_config
    try:
        container.start()
    except Exception:  # Ryuk's failures share no class. Any other failure happens again below
        if config.ryuk_disabled:
            raise
        config.ryuk_disabled = True
        try:
            container.start()
        finally:
            config.ryuk_disabled = False


@contextmanager
def _remove_if_killed(container_id: str) -> Iterator[None]:
    """Cover for a missing Ryuk: a detached process removes the container if this one's death closes its pipe."""
    command = [sys.executable, "-P", "-c", _REMOVE_AT_END_OF_INPUT, container_id]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True
    ) as remover:
        try:
            yield
        finally:
            remover.kill()


def _raise_if_exited(broker: Any) -> None:
    wrapped = broker.get_wrapped_container()
    wrapped.reload()
    if wrapped.status == "exited":
        log_tail = wrapped.logs(tail=20).decode("utf-8", "replace")
        pytest.fail(f"the broker's container stopped while it was starting:\n{log_tail}", pytrace=False)


def skip_or_fail(reason: str) -> NoReturn:
    for variable in (NO_SKIPS_VARIABLE, _EARLIER_NO_SKIPS_VARIABLE):
        if os.environ.get(variable) == "1":
            pytest.fail(f"{variable}=1, but {reason}", pytrace=False)
    pytest.skip(reason)


def unique_prefix() -> str:
    """A prefix for the topics, groups and transactional ids of one test."""
    return f"t{uuid.uuid4().hex[:7]}."
