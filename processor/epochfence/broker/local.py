"""Runs a single-node Kafka broker as a background Java process, for `epochfence broker`, the demo and tests.

One directory holds its jars, data, logs, lock file and state file. The state file records the ports, the pid, and a
unique token from the broker's command line that guards against pid reuse. Only a secure broker (TLS, SCRAM and ACLs)
has an `internal_port` and a `clients` directory with credentials.
"""

import base64
import errno
import re
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.broker import java
from epochfence.broker.configuration import HEAP_OPTIONS, build_secure_server_properties, build_server_properties
from epochfence.broker.lost_markers import write_lost_markers
from epochfence.broker.process import POLL_INTERVAL_S, run_java_tool, spawn, terminate
from epochfence.broker.readiness import wait_until_ready
from epochfence.broker.security import BrokerSecurity
from epochfence.errors import ClusterError, UsageError
from epochfence.log.local_broker import (
    LIBRDKAFKA_LOGGER,
    BrokerDirectory,
    BrokerState,
    RunningBroker,
    is_broker_process,
)
from epochfence.system.files import replace_file
from epochfence.system.locks import try_lock
from epochfence.text.formatting import pluralize

START_TIMEOUT_S = 300.0  # normally seconds, but minutes on a busy machine. A crash is detected immediately
STOP_TIMEOUT_S = 15.0  # then the broker is killed. It usually takes one or two seconds
_FORMAT_TIMEOUT_S = START_TIMEOUT_S
_LOCK_TIMEOUT_S = java.MAVEN_TIMEOUT_S + 2 * START_TIMEOUT_S
_MAX_START_ATTEMPTS = 3

Progress = Callable[[str], None]


def _ignore_progress(_line: str) -> None:
    pass


class LocalBroker:
    """A single-node Apache Kafka (KRaft) on 127.0.0.1, with all its files in `directory`.

    The broker outlives the process that started it. Acknowledged records survive a restart, but not necessarily a power
    loss: Kafka relies on replicas instead of fsync, and there are none. Stopping under load can leave hanging
    transactions, which the next start repairs (see lost_markers.py).
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._files = BrokerDirectory(directory)
        self.directory = self._files.path
        self._security = BrokerSecurity(self.directory)
        self._console_file = self.directory / "logs" / "console.log"
        self._jar_directory = self.directory / "jars"
        self._properties_file = self.directory / "server.properties"

    def start(
        self,
        timeout_s: float = START_TIMEOUT_S,
        progress: Progress = _ignore_progress,
        *,
        secure: bool | None = None,
        users: Collection[str] = (),
    ) -> RunningBroker:
        """Start the broker unless it is running, and wait until it serves groups and transactions.

        `secure=True` enables TLS and ACLs, and creates a password for each of `users`. None keeps the previous mode.
        Switching modes preserves the data. `timeout_s` excludes the initial download of the jars.
        Raises UsageError if Java, Maven or the jars are missing, or if the broker is running in the other mode. Raises
        ClusterError if it does not become ready.
        """
        with self._lock_directory():
            running = self.status()
            if running is None:
                running = self._start(timeout_s, progress, secure)
            elif secure is not None and secure != (running.clients is not None):
                current_mode = "without TLS and users" if secure else "with TLS and users"
                raise UsageError(
                    f"the broker in {self.directory} runs {current_mode}: run `epochfence broker stop` first"
                )
            else:
                # The process that started it may have died before it was ready.
                self._wait_until_ready(timeout_s)
            if running.clients is not None:
                self._security.set_users(self.admin(), users, running.bootstrap_servers)
            return running

    def stop(self) -> bool:
        """Stop the broker and keep its data. Return False if it was not running."""
        if not self._files.state_file.exists():
            return False
        with self._lock_directory():
            state = self._files.read_state()
            if state is None or state.pid is None or state.token is None:
                return False
            was_running = is_broker_process(state.pid, state.token)
            terminate(state.pid, state.token, STOP_TIMEOUT_S)
            if is_broker_process(state.pid, state.token):
                raise ClusterError(f"the broker's process {state.pid} is still running after SIGKILL")
            self._files.write_state(replace(state, pid=None, token=None))
            return was_running

    def status(self) -> RunningBroker | None:
        """Return the running broker, or None. It may not be ready yet; `start` waits for that."""
        return self._files.status()

    def admin(self) -> AdminClient:
        """Return an admin client with full permissions on the running broker."""
        return self._files.open_admin()

    def missing(self) -> str | None:
        """Return which prerequisite is missing and how to install it, or None if the broker can start."""
        try:
            java.find_java()
            if not java.jars_are_resolved(self._jar_directory):
                java.find_maven()
        except UsageError as error:
            return str(error)
        return None

    @property
    def log_file(self) -> Path:
        """The log file of the broker."""
        return self.directory / "logs" / "server.log"

    def _start(self, timeout_s: float, progress: Progress, secure: bool | None) -> RunningBroker:
        java_binary = java.find_java()
        if not java.jars_are_resolved(self._jar_directory):
            progress("resolving Apache Kafka's jars with Maven (about 45 MB the first time)")
            java.resolve_jars(self._jar_directory)
        progress("starting Apache Kafka")
        deadline = time.monotonic() + timeout_s
        for _ in range(_MAX_START_ATTEMPTS - 1):
            with suppress(_PortTakenError):  # the next attempt picks a different port
                return self._start_once(java_binary, deadline, secure, progress)
        return self._start_once(java_binary, deadline, secure, progress)

    def _start_once(self, java_binary: str, deadline: float, secure: bool | None, progress: Progress) -> RunningBroker:
        state = self._prepare(java_binary, secure)
        token = f"-Depochfence.broker.token={uuid.uuid4().hex}"
        # Rotate the logs, so that a startup failure is not diagnosed from an earlier run's errors.
        for log in (self.log_file, self._console_file):
            if log.exists():
                log.replace(log.with_name(f"{log.name}.before"))
        command = [*self._build_java_command(java_binary), token, "kafka.Kafka", self._properties_file.name]
        pid = spawn(command, self._console_file, self.directory)
        # Save the pid before waiting, so that `stop` can find the broker even if this program dies.
        self._files.write_state(replace(state, pid=pid, token=token))
        try:
            self._wait_until_ready(deadline - time.monotonic())
        except BaseException:
            terminate(pid, token, STOP_TIMEOUT_S)
            self._files.write_state(state)
            raise
        self._repair_hanging_transactions(state, progress)
        return self._files.to_running_broker(state, pid)

    def _wait_until_ready(self, timeout_s: float) -> None:
        bootstrap_servers, options = self._files.read_superuser_config()
        wait_until_ready(bootstrap_servers, timeout_s, self._raise_if_exited, options)

    def _repair_hanging_transactions(self, state: BrokerState, progress: Progress) -> None:
        kafka_python_config = {} if state.internal_port is None else self._security.read_superuser_config()
        kafka_python_config["bootstrap_servers"] = f"127.0.0.1:{state.port}"
        bootstrap_servers, options = self._files.read_superuser_config()
        consumer_config = {"bootstrap.servers": bootstrap_servers, **options, "logger": LIBRDKAFKA_LOGGER}
        try:
            if count := write_lost_markers(self.admin(), consumer_config, kafka_python_config):
                progress(f"ended {pluralize(count, 'transaction')} that the last stop has left open")
        except (KafkaException, ClusterError) as error:
            progress(f"transactions that the last stop may have left open were not ended: {error}")

    def _prepare(self, java_binary: str, secure: bool | None) -> BrokerState:
        """Choose ports, write the configuration and format new storage. Return the saved state, without a pid."""
        (self.directory / "logs").mkdir(parents=True, exist_ok=True)
        previous = self._files.read_state()
        if secure is None:
            secure = previous is not None and previous.internal_port is not None
        last_ports = [previous.port, previous.controller_port, previous.internal_port or 0] if previous else [0, 0, 0]
        port, controller_port, internal_port = _find_free_ports(last_ports)
        # A Kafka cluster id is a UUID in base64 without the padding.
        cluster_id = previous.cluster_id if previous else base64.urlsafe_b64encode(uuid.uuid4().bytes).decode()[:22]
        state = BrokerState(port, controller_port, cluster_id, internal_port=internal_port if secure else None)
        self._files.write_state(state)
        # Pass Java only relative paths. An absolute one could contain a comma (the log.dirs separator), a colon (the
        # classpath separator) or a space.
        data_directory = Path("data")
        if secure:
            (self.directory / data_directory).mkdir(exist_ok=True)
            (self.directory / data_directory).chmod(0o700)
            self._security.ensure_certificate(java_binary)
            tls = self._security.read_tls_properties()
            properties = build_secure_server_properties(port, controller_port, internal_port, data_directory, tls)
        else:
            properties = build_server_properties(port, controller_port, data_directory)
        replace_file(self._properties_file, properties, private=True)
        logging_file = files("epochfence.broker") / "log4j2.properties"
        (self.directory / "log4j2.properties").write_bytes(logging_file.read_bytes())
        if not (self.directory / data_directory / "meta.properties").exists():
            self._format_storage(java_binary, cluster_id)
        return state

    def _format_storage(self, java_binary: str, cluster_id: str) -> None:
        options = [f"--cluster-id={cluster_id}", f"--config={self._properties_file.name}"]
        tool = ["kafka.tools.StorageTool", "format", *options]
        try:
            result = run_java_tool([*self._build_java_command(java_binary), *tool], _FORMAT_TIMEOUT_S, self.directory)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"formatting the broker's storage took longer than {_FORMAT_TIMEOUT_S} s") from None
        if result.returncode != 0:
            output_lines = (result.stdout + result.stderr).strip().splitlines() or ["no reason given"]
            raise ClusterError(f"the broker's storage in {self.directory} cannot be formatted: {output_lines[-1]}")

    def _build_java_command(self, java_binary: str) -> list[str]:
        """Return the JVM command prefix. Its classpath and log paths are relative to the broker's directory."""
        return [
            str(Path(java_binary).absolute()),
            *HEAP_OPTIONS,
            "-Djava.awt.headless=true",
            "-Dlog4j2.configurationFile=log4j2.properties",
            "-Depochfence.broker.logs=logs",
            "-cp",
            "jars/*",
        ]

    def _raise_if_exited(self) -> None:
        if self.status() is not None:
            return
        output = _read_tail(self.log_file) + _read_tail(self._console_file)
        if "Address already in use" in output:
            raise _PortTakenError(f"the broker's port was taken by another process; its log is {self.log_file}")
        errors = re.findall(r"^(?:[\w.]*(?:Exception|Error)|Error[^:]*): (.+)$", output, re.MULTILINE)
        reason = f" ({errors[0]})" if errors else ""
        raise ClusterError(f"the broker stopped while it was starting{reason}; its log is {self.log_file}")

    @contextmanager
    def _lock_directory(self) -> Iterator[None]:
        """Serialize starts and stops across processes. The OS releases the lock if its holder dies."""
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            lock = (self.directory / "lock").open("w")
        except OSError as error:
            raise UsageError(f"the broker's directory {self.directory} cannot be used: {error.strerror}") from None
        with lock:
            deadline = time.monotonic() + _LOCK_TIMEOUT_S
            while not try_lock(lock.fileno()):
                if time.monotonic() >= deadline:
                    raise ClusterError(
                        f"another process has been starting or stopping the broker in {self.directory} for too long"
                    )
                time.sleep(POLL_INTERVAL_S)
            yield


class _PortTakenError(ClusterError):
    """The port is in use now, although it was free a moment ago."""


def free_port() -> int:
    return _find_free_ports([0])[0]


def _find_free_ports(preferred_ports: list[int]) -> list[int]:
    """Return a free loopback port for each preferred port, substituting another where it is taken or 0.

    The sockets stay bound until the end, so the ports are distinct.
    """
    sockets: list[socket.socket] = []
    with ExitStack() as stack:
        for port in preferred_ports:
            sock = stack.enter_context(socket.socket())
            sockets.append(sock)
            # Match the broker's setting. Otherwise connections in TIME_WAIT would make its last port look taken.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                sock.bind(("127.0.0.1", 0))
        return [sock.getsockname()[1] for sock in sockets]


def _read_tail(file: Path, size: int = 65_536) -> str:
    try:
        with file.open("rb") as log:
            log.seek(max(0, file.stat().st_size - size))
            return log.read().decode("utf-8", "replace")
    except OSError:
        return ""
