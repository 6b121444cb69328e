"""A small HTTP server for `/metrics`, `/ready` and `/live`, and a thread that polls offsets for the lag metrics.

It listens on loopback by default, but tolerates untrusted clients: it accepts only GET and HEAD, reads no body, closes
after each response, and limits the number and age of connections. Responses contain no payloads or arguments.
"""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Protocol

from confluent_kafka import IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.engine.process.health import HealthStatus, WorkerHealth
from epochfence.engine.process.metrics import Metrics, TopicPartitionKey
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

OFFSET_POLL_INTERVAL_S = 2.0
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
MAX_CONNECTIONS = 16
MAX_CONNECTION_S = 10.0
"""The longest time for a connection, even with a slow client."""
_SERVER_POLL_INTERVAL_S = 0.2

MetricsRenderer = Callable[[str], tuple[bytes, str]]
"""Maps an Accept header to (body, content type)."""


class Probes(Protocol):
    """The health of a worker or of the publisher."""

    def live(self) -> HealthStatus: ...
    def ready(self) -> HealthStatus: ...


class StatusServer(ThreadingHTTPServer):
    """Binds on construction and serves in background threads after `start`. Raises OSError if the port is in use."""

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, host: str, port: int, health: Probes, render_metrics: MetricsRenderer) -> None:
        self.health = health
        self.render_metrics = render_metrics
        self._connections: dict[socket.socket, float] = {}
        self._lock = threading.Lock()
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Handler)
        self._thread = threading.Thread(target=self.serve_forever, args=(_SERVER_POLL_INTERVAL_S,), daemon=True)

    @property
    def port(self) -> int:
        return int(self.server_address[1])

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def server_bind(self) -> None:
        """Bind without the library's DNS lookup of this machine's name."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a restart must not wait for old connections
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])

    def verify_request(self, request: Any, client_address: Any) -> bool:
        with self._lock:
            if len(self._connections) >= MAX_CONNECTIONS:
                return False
            self._connections[request] = time.monotonic()
            return True

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._connections.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Close connections that are too old. The server calls this a few times a second."""
        now_s = time.monotonic()
        with self._lock:
            overdue = [sock for sock, since_s in self._connections.items() if now_s - since_s > MAX_CONNECTION_S]
        for connection in overdue:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a client that closes the connection early."""


class _Handler(BaseHTTPRequestHandler):
    server: StatusServer
    server_version = "epochfence"
    sys_version = ""
    timeout = 5.0
    """Seconds for each read and write."""

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path == "/metrics":
            body, content_type = self.server.render_metrics(self.headers.get("Accept", ""))
            self._respond(HTTPStatus.OK, content_type, body)
        elif path == "/ready":
            self._respond_json(self.server.health.ready())
        elif path == "/live":
            self._respond_json(self.server.health.live())
        else:
            self._respond(HTTPStatus.NOT_FOUND, "text/plain; charset=utf-8", b"/metrics /ready /live\n")

    do_HEAD = do_GET  # noqa: N815 - the library's name

    def _respond_json(self, health: HealthStatus) -> None:
        status = HTTPStatus.OK if health.ok else HTTPStatus.SERVICE_UNAVAILABLE
        self._respond(status, "application/json", json.dumps(health.body).encode() + b"\n")

    def _respond(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log no requests: they are frequent, and any client can choose the path."""


@contextmanager
def serve_worker_status(settings: Settings, bootstrap: str, slot: str, worker_index: int) -> Iterator[Metrics]:
    """Yield a worker's Metrics and serve them at `metrics_address`, with `worker_index` added to the port.

    Raises UsageError if an explicitly configured address cannot be bound. If the default address is in use, perhaps by
    another processor, it warns and serves nothing.
    """
    metrics = Metrics(WorkerHealth(slot, settings))
    server = _bind(settings, worker_index, metrics)
    if server is None:
        yield metrics
        return
    log.info("serving", slot=slot, host=server.server_address[0], port=server.port)
    stop_event = threading.Event()
    poller = threading.Thread(target=_poll_stable_offsets, args=(settings, bootstrap, metrics, stop_event), daemon=True)
    server.start()
    poller.start()
    try:
        yield metrics
    finally:
        stop_event.set()
        server.close()


def _bind(settings: Settings, worker_index: int, metrics: Metrics) -> StatusServer | None:
    if not settings.metrics_address:
        return None
    host, port = parse_worker_address(settings.metrics_address, worker_index)
    try:
        return StatusServer(host, port, metrics.health, metrics.render)
    except OSError as error:
        reason = f"metrics_address: {host}:{port} cannot be bound: {error.strerror or error}"
        if "metrics_address" in settings.model_fields_set:
            raise UsageError(f"{reason}. Choose a free port on this machine, or leave it empty") from None
        log.warning("no metrics: set metrics_address to an address of this process's own", why=reason)
        return None


def parse_worker_address(setting: str, index: int) -> tuple[str, int]:
    """Parse "host:port" and add the worker's index to the port. Port 0 (any free port) stays 0."""
    host, _, port = setting.rpartition(":")
    base_port = int(port)
    if base_port and base_port + index > 65_535:
        raise UsageError(f"metrics_address: worker {index} would have port {base_port + index}: choose a lower one")
    return host.strip("[]"), base_port + index if base_port else 0


def _poll_stable_offsets(settings: Settings, bootstrap: str, metrics: Metrics, stop_event: threading.Event) -> None:
    """Poll the last stable offsets of the worker's inputs.

    The consumer knows only high watermarks, which would count other producers' open transactions as lag.
    """
    admin = create_reconnecting_admin(admin_config(settings, bootstrap))
    while not stop_event.wait(OFFSET_POLL_INTERVAL_S):
        inputs = metrics.inputs
        if not inputs:
            continue
        with suppress(EpochfenceError, KafkaException):  # an outage, which the worker logs
            metrics.set_stable_offsets(fetch_stable_offsets(admin, inputs))


def fetch_stable_offsets(admin: AdminClient, inputs: Iterable[TopicPartitionKey]) -> dict[TopicPartitionKey, int]:
    request = {TopicPartition(topic, partition): _LATEST for topic, partition in inputs}
    ends = list_offsets("ask for lag", admin, request, IsolationLevel.READ_COMMITTED)
    return {(item.topic, item.partition): offset for item, offset in ends.items()}
