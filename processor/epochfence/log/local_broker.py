"""Locate the local Kafka broker through the state file that `epochfence broker start` writes.

Every program without a configured log checks here, so the Kafka client is imported lazily. Starting and stopping the
broker is left to `epochfence.broker`.
"""

import json
import logging
import os
import subprocess
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from epochfence.errors import UsageError
from epochfence.log.file.paths import get_data_directory
from epochfence.system.files import replace_file
from epochfence.text.input import expand_home
from epochfence.text.local_paths import to_local_path

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient

DIRECTORY_VARIABLE = "EPOCHFENCE_BROKER_DIR"
# The files of a secure broker, in its directory.
CLIENTS = "clients"
CERTIFICATE = "certificate.pem"
KEYSTORE = "secrets/broker.p12"
KEYSTORE_PASSWORD = "secrets/broker.p12.password"

_PS_TIMEOUT_S = 10
_EXEC_TIMEOUT_S = 1.0
_EXEC_POLL_S = 0.005

# While the broker starts, librdkafka writes "connection refused" to standard error for every attempt.
LIBRDKAFKA_LOGGER = logging.getLogger("epochfence.broker.librdkafka")
LIBRDKAFKA_LOGGER.addHandler(logging.NullHandler())
LIBRDKAFKA_LOGGER.propagate = False


@dataclass(frozen=True)
class RunningBroker:
    """A running broker: its address, its process and its directory."""

    bootstrap_servers: str
    pid: int
    directory: Path
    clients: Path | None = None
    """The directory of per-user settings files. None unless the broker uses TLS and SASL."""


@dataclass(frozen=True)
class BrokerState:
    """The content of the state file. The ports stay the same after a restart, so that clients find the broker again."""

    port: int
    controller_port: int
    cluster_id: str
    pid: int | None = None
    token: str | None = None  # see `is_broker_process`
    internal_port: int | None = None
    """The port of a secure broker's internal listener. None without TLS and SASL."""


def default_directory() -> Path:
    """`$EPOCHFENCE_BROKER_DIR`, otherwise `epochfence/broker` in the XDG data home."""
    configured = os.environ.get(DIRECTORY_VARIABLE)
    return to_local_path(DIRECTORY_VARIABLE, configured) if configured else get_data_directory() / "broker"


class BrokerDirectory:
    def __init__(self, path: Path | None = None) -> None:
        self.path = expand_home(to_local_path("directory", path or default_directory())).resolve()
        self.state_file = self.path / "broker.json"

    def status(self) -> RunningBroker | None:
        """Return the broker if its process is alive, even if it is not ready yet."""
        state = self.read_state()
        if state is None or state.pid is None or state.token is None or not is_broker_process(state.pid, state.token):
            return None
        return self.to_running_broker(state, state.pid)

    def to_running_broker(self, state: BrokerState, pid: int) -> RunningBroker:
        clients = None if state.internal_port is None else self.path / CLIENTS
        return RunningBroker(f"127.0.0.1:{state.port}", pid, self.path, clients)

    def open_admin(self) -> "AdminClient":
        from confluent_kafka.admin import AdminClient

        from epochfence.log.kafka.exit_guard import guard_client

        bootstrap_servers, options = self.read_superuser_config()
        config = {"bootstrap.servers": bootstrap_servers, **options}
        return guard_client(lambda: AdminClient(config, logger=LIBRDKAFKA_LOGGER))

    def read_superuser_config(self) -> tuple[str, dict[str, Any]]:
        """Return the bootstrap address and librdkafka options for a connection with all permissions."""
        state = self.read_state()
        assert state is not None, "it was written before the process was started"
        if state.internal_port is None:
            return f"127.0.0.1:{state.port}", {}
        return f"127.0.0.1:{state.internal_port}", {
            "security.protocol": "SSL",
            "ssl.ca.location": str(self.path / CERTIFICATE),
            "ssl.keystore.location": str(self.path / KEYSTORE),
            "ssl.keystore.password": (self.path / KEYSTORE_PASSWORD).read_text("ascii"),
        }

    def read_state(self) -> BrokerState | None:
        try:
            return BrokerState(**json.loads(self.state_file.read_text()))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError):
            raise UsageError(
                f"{self.state_file} is not a valid broker state file: stop the broker's Java process if it is "
                "running, then delete the file"
            ) from None
        except OSError as error:
            advice = "--directory or EPOCHFENCE_BROKER_DIR must name a directory that you can read"
            raise UsageError(f"{self.state_file} cannot be read: {error.strerror}. {advice}") from None

    def write_state(self, state: BrokerState) -> None:
        replace_file(self.state_file, json.dumps(asdict(state)))


def is_broker_process(pid: int, token: str) -> bool:
    """Check that `pid` has the broker's unique token in its command line, since pids get reused."""
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)  # reap the broker if it is this process's child and has exited
    return token in _read_command_line(pid)


def _read_command_line(pid: int) -> str:
    """Return the process's command line, or an empty string if it has exited."""
    if not Path("/proc/self").exists():
        command = ["ps", "-ww", "-o", "command=", "-p", str(pid)]
        return subprocess.run(command, capture_output=True, text=True, timeout=_PS_TIMEOUT_S, check=False).stdout
    deadline = time.monotonic() + _EXEC_TIMEOUT_S
    while True:
        try:
            arguments = Path(f"/proc/{pid}/cmdline").read_bytes()
            # The format is `pid (name) state ...`, and the name may itself contain parentheses.
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            return ""
        # An empty command line means a zombie or dead process (Z, X), a kernel thread, or an exec in progress. Retry
        # for the last case.
        if arguments or state in "ZX" or time.monotonic() >= deadline:
            return arguments.decode("utf-8", "replace")
        time.sleep(_EXEC_POLL_S)
