"""Serves the metrics and the health of a worker, and asks the cluster for the lag."""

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

from epochfence.engine.process.health import Health, HealthStatus
from epochfence.engine.process.metrics import Metrics, Place
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import lasting_admin
from epochfence.logger import Log
from epochfence.settings import Settings

# ---- the HTTP server --------------------------------------------------------------------------------------------
# A small HTTP server for `/metrics`, `/ready` and `/live`, by default on the loopback address. It is safe against any
# client: it answers only GET and HEAD of three paths, reads no body, and closes after each answer. It has few
# connections at a time, each for a few seconds. Its answers contain no payloads and no arguments.


MAX_CONNECTIONS = 16
MAX_CONNECTION_S = 10.0
"""The longest time for a connection, even with a slow client."""
_LOOK_EVERY_S = 0.2

Exposition = Callable[[str], tuple[bytes, str]]
"""(value of the Accept header) -> the metrics, and their content type."""


class Probes(Protocol):
    """The health of a worker or of the publisher."""

    def live(self) -> HealthStatus:
        """The answer of `/live`."""

    def ready(self) -> HealthStatus:
        """The answer of `/ready`."""


class StatusServer(ThreadingHTTPServer):
    """Binds its port when it is created. `start` lets it answer, `close` ends it. Raises OSError if the port is in
    use."""

    daemon_threads = True
    allow_reuse_address = True  # a restart must not wait for old connections
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, host: str, port: int, health: Probes, exposition: Exposition) -> None:
        self.health = health
        self.exposition = exposition
        self._connections: dict[socket.socket, float] = {}
        self._lock = threading.Lock()
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Handler)
        self._thread = threading.Thread(target=self.serve_forever, args=(_LOOK_EVERY_S,), daemon=True)

    @property
    def port(self) -> int:
        """The port that it is bound to."""
        return int(self.server_address[1])

    def start(self) -> None:
        """Answer from now on, in threads of its own."""
        self._thread.start()

    def close(self) -> None:
        """Stop serving, and free the port."""
        self.shutdown()
        self.server_close()

    def server_bind(self) -> None:
        """Bind without the library's DNS lookup of this machine's name."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Whether another connection is allowed. Otherwise it is closed."""
        with self._lock:
            if len(self._connections) >= MAX_CONNECTIONS:
                return False
            self._connections[request] = time.monotonic()
            return True

    def shutdown_request(self, request: Any) -> None:
        """End a connection."""
        with self._lock:
            self._connections.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Close connections that are too old. The server calls this a few times a second."""
        now_s = time.monotonic()
        with self._lock:
            overdue = [one for one, since_s in self._connections.items() if now_s - since_s > MAX_CONNECTION_S]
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
            body, content_type = self.server.exposition(self.headers.get("Accept", ""))
            self._answer(HTTPStatus.OK, content_type, body)
        elif path == "/ready":
            self._answer_json(self.server.health.ready())
        elif path == "/live":
            self._answer_json(self.server.health.live())
        else:
            self._answer(HTTPStatus.NOT_FOUND, "text/plain; charset=utf-8", b"/metrics /ready /live\n")

    do_HEAD = do_GET  # noqa: N815 - the library's name

    def _answer_json(self, answer: HealthStatus) -> None:
        status = HTTPStatus.OK if answer.good else HTTPStatus.SERVICE_UNAVAILABLE
        self._answer(status, "application/json", json.dumps(answer.body).encode() + b"\n")

    def _answer(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log no requests: they are frequent, and any client can choose the path."""


# ---- a worker's status ------------------------------------------------------------------------------------------


log = Log()

ASK_EVERY_S = 2.0
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


@contextmanager
def served(settings: Settings, bootstrap: str, slot: str, worker: int) -> Iterator[Metrics]:
    """The metrics of a worker, served at `metrics_address` (port + `worker`) while the context lasts.

    Raises UsageError if the configured address cannot be bound. If the default address is in use, perhaps by another
    processor, nothing is served and the log says so.
    """
    metrics = Metrics(Health(slot, settings))
    server = _bind(settings, worker, metrics)
    if server is None:
        yield metrics
        return
    log.info("serving", slot=slot, host=server.server_address[0], port=server.port)
    over = threading.Event()
    asker = threading.Thread(target=_ask_for_ends, args=(settings, bootstrap, metrics, over), daemon=True)
    server.start()
    asker.start()
    try:
        yield metrics
    finally:
        over.set()
        server.close()


def _bind(settings: Settings, worker: int, metrics: Metrics) -> StatusServer | None:
    if not settings.metrics_address:
        return None
    host, port = address(settings.metrics_address, worker)
    try:
        return StatusServer(host, port, metrics.health, metrics.exposition)
    except OSError as error:
        why = f"metrics_address: {host}:{port} cannot be bound: {error.strerror or error}"
        if "metrics_address" in settings.model_fields_set:
            raise UsageError(f"{why}. Another process may have it: choose another port, or leave it empty") from None
        log.warning("no metrics: set metrics_address to an address of this process's own", why=why)
        return None


def address(setting: str, worker: int) -> tuple[str, int]:
    """(host, port) of a worker: the port of the setting plus the worker's number. Port 0 stays 0, which means any free
    port."""
    host, _, port = setting.rpartition(":")
    number = int(port)
    if number and number + worker > 65_535:
        raise UsageError(f"metrics_address: worker {worker} would have port {number + worker}: choose a lower one")
    return host.strip("[]"), number + worker if number else 0


def _ask_for_ends(settings: Settings, bootstrap: str, metrics: Metrics, over: threading.Event) -> None:
    """Read the last stable offsets of the worker's inputs now and then, until `over`.

    The consumer only knows high watermarks. They also count records in open transactions of others.
    """
    admin = lasting_admin(admin_config(settings, bootstrap))
    while not over.wait(ASK_EVERY_S):
        inputs = metrics.inputs
        if not inputs:
            continue
        # Without an answer there is no lag to report, and the worker logs the outage.
        with suppress(EpochfenceError, KafkaException):
            metrics.stable(stable_offsets(admin, inputs))


def stable_offsets(admin: AdminClient, places: Iterable[Place]) -> dict[Place, int]:
    """The last stable offset of each partition. Raises the errors of `list_offsets`."""
    asked = {TopicPartition(topic, number): _LATEST for topic, number in places}
    ends = list_offsets("ask for lag", admin, asked, IsolationLevel.READ_COMMITTED)
    return {(place.topic, place.partition): offset for place, offset in ends.items()}
