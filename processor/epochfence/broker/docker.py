"""Runs a single-node Kafka broker in a Docker container, as a fallback for machines without Java."""

import os
import shutil
import subprocess
import time
from contextlib import suppress

from epochfence.broker.configuration import build_container_environment
from epochfence.broker.local import START_TIMEOUT_S, free_port
from epochfence.broker.readiness import wait_until_ready
from epochfence.errors import ClusterError, UsageError

IMAGE_VARIABLE = "EPOCHFENCE_KAFKA_IMAGE"
OFFICIAL_IMAGE = "apache/kafka:4.4.0"
INSTALL_DOCKER_HINT = "install Docker and start its engine (https://docs.docker.com/get-docker/)"
_COMMAND_TIMEOUT_S = 20
_PULL_TIMEOUT_S = 600
_INSPECT_INTERVAL_S = 1.0


def pinned_image() -> str:
    """Return `$EPOCHFENCE_KAFKA_IMAGE`, or else the official image for the Kafka version in the bundled pom.xml."""
    return os.environ.get(IMAGE_VARIABLE) or OFFICIAL_IMAGE


class DockerBroker:
    """A Kafka container published only on 127.0.0.1. Stopping it deletes the container and its data."""

    def __init__(self, image: str | None = None) -> None:
        self.image = image or pinned_image()
        self._container_id: str | None = None
        self._inspected_at_s = 0.0

    def missing(self) -> str | None:
        """Return why Docker cannot be used and how to fix that, or None if it is available."""
        if shutil.which("docker") is None:
            return f"docker was not found on PATH: {INSTALL_DOCKER_HINT}"
        try:
            result = _run_docker("version", "--format", "{{.Server.Version}}")
        except subprocess.TimeoutExpired:
            return f"the Docker engine does not answer within {_COMMAND_TIMEOUT_S} s: start it"
        if result.returncode != 0:
            return f"the Docker engine does not answer ({_last_line(result.stderr)}): {INSTALL_DOCKER_HINT}"
        return None

    def start(self, timeout_s: float = START_TIMEOUT_S) -> str:
        """Start the container, wait until the broker is ready, and return its bootstrap servers.

        `timeout_s` excludes pulling the image. Raises UsageError if the image is unavailable, and ClusterError if the
        broker fails to start.
        """
        port = free_port()
        env_options = [f"--env={name}={value}" for name, value in build_container_environment(port).items()]
        options = ["--detach", "--label=epochfence.broker", f"--publish=127.0.0.1:{port}:{port}", *env_options]
        try:
            result = _run_docker("run", *options, self.image, timeout_s=_PULL_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise UsageError(f"Docker did not run {self.image} within {_PULL_TIMEOUT_S} s: pull it first") from None
        if result.returncode != 0:
            reason = _last_line(result.stderr)
            raise UsageError(
                f"Docker cannot run {self.image} ({reason}): pull it, or set {IMAGE_VARIABLE} to another image"
            )
        self._container_id = result.stdout.strip()
        bootstrap_servers = f"127.0.0.1:{port}"
        try:
            wait_until_ready(bootstrap_servers, timeout_s, self._raise_if_exited)
        except BaseException:
            self.stop()
            raise
        return bootstrap_servers

    def stop(self) -> None:
        """Remove the container if there is one."""
        if self._container_id is None:
            return
        with suppress(subprocess.TimeoutExpired):
            _run_docker("rm", "--force", "--volumes", self._container_id)
        self._container_id = None

    def _raise_if_exited(self) -> None:
        now = time.monotonic()
        if self._container_id is None or now - self._inspected_at_s < _INSPECT_INTERVAL_S:
            return
        self._inspected_at_s = now
        with suppress(subprocess.TimeoutExpired):
            state = _run_docker("inspect", "--format", "{{.State.Running}}", self._container_id)
            if state.stdout.strip() == "true":
                return
            logs = _run_docker("logs", "--tail", "1", self._container_id)
            reason = _last_line(logs.stdout + logs.stderr)
            raise ClusterError(f"the broker's container stopped while it was starting ({reason})")


def _run_docker(*arguments: str, timeout_s: float = _COMMAND_TIMEOUT_S) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        ["docker", *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s, check=False
    )


def _last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1] if lines else "no reason given"
