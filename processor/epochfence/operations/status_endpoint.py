"""Serves /metrics, /ready and /live for the commands that run as a service: `publish` and `backup --every`."""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from epochfence.engine.process.health import HealthStatus, LoopHeartbeat
from epochfence.engine.process.status_server import StatusServer, parse_worker_address
from epochfence.errors import UsageError
from epochfence.logger import Logger

log = Logger()


class LoopStatus(LoopHeartbeat, Collector):
    """The probes and metrics of one loop. The loop writes it, and the server's threads read it."""

    def __init__(self, stuck_after_s: float) -> None:
        super().__init__()
        self._stuck_after_s = stuck_after_s

    @abstractmethod
    def list_problems(self) -> list[str]:
        """Return why the loop is not ready."""

    def live(self) -> HealthStatus:
        """Report whether the loop is running. An outage of what it uses passes, since a restart would not help."""
        if self.heartbeat_age_s > self._stuck_after_s:
            return HealthStatus(False, {"live": False, "why": f"its loop has stopped for {self._stuck_after_s:.0f} s"})
        return HealthStatus(True, {"live": True})

    def ready(self) -> HealthStatus:
        if problems := self.list_problems():
            return HealthStatus(False, {"ready": False, "why": problems})
        return HealthStatus(True, {"ready": True})


class _ProcessStatus:
    """A probe fails if it fails for any loop."""

    def __init__(self, statuses: Sequence[LoopStatus]) -> None:
        self._statuses = statuses
        self._registry = CollectorRegistry()
        for status in statuses:
            self._registry.register(status)
        ProcessCollector(registry=self._registry)

    def live(self) -> HealthStatus:
        return min((status.live() for status in self._statuses), key=lambda health: health.ok)

    def ready(self) -> HealthStatus:
        return min((status.ready() for status in self._statuses), key=lambda health: health.ok)

    def render_metrics(self, accept: str) -> tuple[bytes, str]:
        encode, content_type = choose_encoder(accept)
        return encode(self._registry), content_type


@contextmanager
def serve_statuses(statuses: Sequence[LoopStatus], address: str | None, default_address: str) -> Iterator[bool]:
    """Yield whether they are served. An `address` of None selects the default, and "" no server.

    Failing to bind raises UsageError for an explicit address, but only logs a warning for the default.
    """
    server = None if address == "" else _bind(_ProcessStatus(statuses), address, default_address)
    if server is None:
        yield False
        return
    server.start()
    log.info("serving", host=server.server_address[0], port=server.port)
    with closing(server):
        yield True


def _bind(status: _ProcessStatus, address: str | None, default_address: str) -> StatusServer | None:
    host, port = parse_worker_address(address or default_address, index=0)
    try:
        return StatusServer(host, port, status, status.render_metrics)
    except OSError as error:
        reason = f"{host}:{port} cannot be bound ({error.strerror or error}): choose another --metrics-address"
        if address:
            raise UsageError(reason) from None
        log.warning("no metrics", why=reason)
        return None
