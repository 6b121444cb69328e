"""Runs the local broker. One directory has all its files: jars, data, logs, lock and state."""

import base64
import errno
import re
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.broker import java
from epochfence.broker.configuration import HEAP_OPTIONS, secure_server_properties, server_properties
from epochfence.broker.lost_markers import write_lost_markers
from epochfence.broker.process import POLL_S, run, spawn, terminate
from epochfence.broker.readiness import wait_until_ready
from epochfence.broker.security import Security
from epochfence.errors import ClusterError, UsageError
from epochfence.log.local_broker import LIBRDKAFKA_LOGGER, BrokerDirectory, BrokerState, RunningBroker, is_ours
from epochfence.system.files import replace_file
from epochfence.system.locks import try_lock

START_TIMEOUT_S = 300.0
"""A start takes seconds, but minutes on a busy machine. The death of the broker ends the wait at once."""
STOP_PATIENCE_S = 15.0
"""How long the broker may take to stop before it is killed. It usually takes one or two seconds."""
_FORMAT_TIMEOUT_S = START_TIMEOUT_S
_LOCK_PATIENCE_S = java.MAVEN_TIMEOUT_S + 2 * START_TIMEOUT_S
_TRIES = 3

Progress = Callable[[str], None]


def _silent(_line: str) -> None:
    pass


class LocalBroker:
    """A single-node Apache Kafka (KRaft) on 127.0.0.1. All its files are in `directory`.

    It continues after the end of the process that has started it. Acknowledged records survive a stop. A power cut may
    lose some, because Kafka leaves the writing to the operating system and relies on replicas, and there are none. A
    stop under load may leave transactions open. The next start ends them (lost_markers.py).
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._files = BrokerDirectory(directory)
        self.directory = self._files.path
        self._security = Security(self.directory)

    def start(
        self,
        timeout_s: float = START_TIMEOUT_S,
        progress: Progress = _silent,
        *,
        secure: bool | None = None,
        users: Collection[str] = (),
    ) -> RunningBroker:
        """Start the broker and return when it serves groups and transactions. If it runs already, return it.

        With `secure` it has TLS, a password for each of the `users`, and refuses all requests without a right. None
        means the same as at the last start. The data stays in each case. `timeout_s` does not include the first
        download of the jars.

        Raises UsageError if Java, Maven or the jars are missing, or if a running broker differs from `secure`. Raises
        ClusterError if the broker does not become ready.
        """
        with self._locked():
            running = self.status()
            if running is None:
                running = self._start(timeout_s, progress, secure)
            elif secure is not None and secure != (running.clients is not None):
                runs = "without TLS and users" if secure else "with TLS and users"
                raise UsageError(f"the broker in {self.directory} runs {runs}: `epochfence broker stop` first")
            else:
                # The process that started it may have died before it was ready.
                self._wait_until_ready(timeout_s)
            if running.clients is not None:
                self._security.set_users(self.admin(), users, running.bootstrap_servers)
            return running

    def stop(self) -> bool:
        """Stop only this broker and keep its data. Returns False if it did not run."""
        if not self._files.state_file.exists():
            return False
        with self._locked():
            state = self._files.read_state()
            if state is None or state.pid is None or state.token is None:
                return False
            was_running = is_ours(state.pid, state.token)
            terminate(state.pid, state.token, STOP_PATIENCE_S)
            if is_ours(state.pid, state.token):
                raise ClusterError(f"the broker's process {state.pid} does not end, not even by SIGKILL")
            self._files.write_state(replace(state, pid=None, token=None))
            return was_running

    def status(self) -> RunningBroker | None:
        """The broker if its process runs. It may not be ready yet; `start` waits for that."""
        return self._files.status()

    def admin(self) -> AdminClient:
        """A client with all permissions on the running broker, even a secure one."""
        return self._files.admin()

    def missing(self) -> str | None:
        """The reason why the broker cannot start on this machine, and the remedy; or None."""
        try:
            java.find_java()
            if not java.jars_are_resolved(self._jars):
                java.find_maven()
        except UsageError as error:
            return str(error)
        return None

    @property
    def log_file(self) -> Path:
        """The log file of the broker."""
        return self.directory / "logs" / "server.log"

    @property
    def _console_file(self) -> Path:
        return self.directory / "logs" / "console.log"

    @property
    def _jars(self) -> Path:
        return self.directory / "jars"

    def _start(self, timeout_s: float, progress: Progress, secure: bool | None) -> RunningBroker:
        java_binary = java.find_java()
        if not java.jars_are_resolved(self._jars):
            progress("resolving Apache Kafka's jars with Maven (about 45 MB the first time)")
            java.resolve_jars(self._jars)
        progress("starting Apache Kafka")
        deadline = time.monotonic() + timeout_s
        for attempt in range(1, _TRIES + 1):
            try:
                running = self._start_once(java_binary, deadline, secure)
                self._end_open_transactions(progress)
                return running
            except _PortTakenError:
                # 1. This process has found a free port and closed it. 2. Another process has taken it. 3. The broker
                # could not bind it. The next try uses another free port.
                if attempt == _TRIES:
                    raise
        raise AssertionError("unreachable")

    def _start_once(self, java_binary: str, deadline: float, secure: bool | None) -> RunningBroker:
        state = self._prepare(java_binary, secure)
        token = f"-Depochfence.broker.token={uuid.uuid4().hex}"
        # The reason of a failed start must come from this start's logs.
        for log in (self.log_file, self._console_file):
            if log.exists():
                log.replace(log.with_name(f"{log.name}.before"))
        command = [*self._java_command(java_binary), token, "kafka.Kafka", self._properties_file.name]
        pid = spawn(command, self._console_file, self.directory)
        # This comes first, so that `stop` finds the process even if this program dies now.
        self._files.write_state(replace(state, pid=pid, token=token))
        try:
            self._wait_until_ready(deadline - time.monotonic())
        except BaseException:
            terminate(pid, token, STOP_PATIENCE_S)
            self._files.write_state(state)
            raise
        return self._files.running(state, pid)

    def _wait_until_ready(self, timeout_s: float) -> None:
        bootstrap_servers, options = self._files.own_access()
        wait_until_ready(bootstrap_servers, timeout_s, self._raise_if_gone, options)

    def _end_open_transactions(self, progress: Progress) -> None:
        state = self._files.read_state()
        assert state is not None, "it was written before the process was started"
        access = {} if state.internal_port is None else self._security.superuser_access()
        access["bootstrap_servers"] = f"127.0.0.1:{state.port}"
        bootstrap_servers, options = self._files.own_access()
        config = {"bootstrap.servers": bootstrap_servers, **options, "logger": LIBRDKAFKA_LOGGER}
        try:
            if count := write_lost_markers(self.admin(), config, access):
                progress(f"ended {count} transactions that the last stop has left open")
        except (KafkaException, ClusterError) as error:
            progress(f"transactions that the last stop may have left open were not ended: {error}")

    def _prepare(self, java_binary: str, secure: bool | None) -> BrokerState:
        """Choose ports, write the configuration, format the storage, and write the state without a process."""
        (self.directory / "logs").mkdir(parents=True, exist_ok=True)
        earlier = self._files.read_state()
        if secure is None:
            secure = earlier is not None and earlier.internal_port is not None
        wanted = [earlier.port, earlier.controller_port, earlier.internal_port or 0] if earlier else [0, 0, 0]
        port, controller_port, internal_port = _free_ports(wanted)
        cluster_id = earlier.cluster_id if earlier else base64.urlsafe_b64encode(uuid.uuid4().bytes).decode()[:22]
        state = BrokerState(port, controller_port, cluster_id, internal_port=internal_port if secure else None)
        self._files.write_state(state)
        # Java gets only paths within its working directory. So no path contains a comma (two data directories), a colon
        # (two class paths) or a space.
        data = Path("data")
        if secure:
            (self.directory / data).mkdir(exist_ok=True)
            (self.directory / data).chmod(0o700)
            self._security.make_certificate(java_binary)
            key = self._security.of_broker()
            properties = secure_server_properties(port, controller_port, internal_port, data, key)
        else:
            properties = server_properties(port, controller_port, data)
        replace_file(self._properties_file, properties, private=True)
        logging_file = files("epochfence.broker") / "log4j2.properties"
        (self.directory / "log4j2.properties").write_bytes(logging_file.read_bytes())
        if not (self.directory / data / "meta.properties").exists():
            self._format(java_binary, cluster_id)
        return state

    def _format(self, java_binary: str, cluster_id: str) -> None:
        options = [f"--cluster-id={cluster_id}", f"--config={self._properties_file.name}"]
        tool = ["kafka.tools.StorageTool", "format", *options]
        try:
            done = run([*self._java_command(java_binary), *tool], _FORMAT_TIMEOUT_S, self.directory)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"formatting the broker's storage took longer than {_FORMAT_TIMEOUT_S} s") from None
        if done.returncode != 0:
            said = (done.stdout + done.stderr).strip().splitlines() or ["no reason given"]
            raise ClusterError(f"the broker's storage in {self.directory} cannot be formatted: {said[-1]}")

    def _java_command(self, java_binary: str) -> list[str]:
        """The command to run in the broker's directory."""
        return [
            str(Path(java_binary).absolute()),
            *HEAP_OPTIONS,
            "-Djava.awt.headless=true",
            "-Dlog4j2.configurationFile=log4j2.properties",
            "-Depochfence.broker.logs=logs",
            "-cp",
            "jars/*",
        ]

    @property
    def _properties_file(self) -> Path:
        return self.directory / "server.properties"

    def _raise_if_gone(self) -> None:
        if self.status() is not None:
            return
        said = _tail(self.log_file) + _tail(self._console_file)
        if "Address already in use" in said:
            raise _PortTakenError(f"the broker's port was taken by another process; its log is {self.log_file}")
        errors = re.findall(r"^(?:[\w.]*(?:Exception|Error)|Error[^:]*): (.+)$", said, re.MULTILINE)
        reason = f" ({errors[0]})" if errors else ""
        raise ClusterError(f"the broker stopped while it was starting{reason}; its log is {self.log_file}")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Block every other start and stop in this directory. The system releases the lock if its owner dies."""
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            lock = (self.directory / "lock").open("w")
        except OSError as error:
            raise UsageError(f"the broker's directory {self.directory} cannot be used: {error.strerror}") from None
        with lock:
            deadline = time.monotonic() + _LOCK_PATIENCE_S
            while not try_lock(lock.fileno()):
                if time.monotonic() >= deadline:
                    raise ClusterError(
                        f"another process has been starting or stopping the broker in {self.directory} for too long"
                    )
                time.sleep(POLL_S)
            yield


class _PortTakenError(ClusterError):
    """The port is in use now, although it was free a moment ago."""


def free_port() -> int:
    """A free loopback port."""
    return _free_ports([0])[0]


def _free_ports(wanted: list[int]) -> list[int]:
    """A free loopback port for each wanted one: the same if it is free, otherwise any other.

    All stay open until all are found, so that no two are equal.
    """
    sockets: list[socket.socket] = []
    try:
        for port in wanted:
            held = socket.socket()
            sockets.append(held)
            # Like the broker itself. Otherwise old connections of the last broker would block its port.
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                held.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                held.bind(("127.0.0.1", 0))
        return [held.getsockname()[1] for held in sockets]
    finally:
        for held in sockets:
            held.close()


def _tail(file: Path, size: int = 65_536) -> str:
    try:
        with file.open("rb") as log:
            log.seek(max(0, file.stat().st_size - size))
            return log.read().decode("utf-8", "replace")
    except OSError:
        return ""
