"""Serves /metrics, /ready and /live for a file log's processor when `metrics_address` is set."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epochfence.engine.file.decider import Decider
from epochfence.engine.process.health import Health
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.status_server import StatusServer, address
from epochfence.errors import UsageError
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()


@contextmanager
def served(
    decider: Decider, at: str, stopping: Callable[[], bool], *, must_serve: bool
) -> Iterator[Callable[[], bool]]:
    """Run the status server. Yields a wrapper of `should_stop` that also samples gauges and records a heartbeat.

    If the address cannot be bound, raises UsageError if `required`. Otherwise it only warns, because a processor
    spawned by an agent must run regardless.
    """
    metrics = Metrics(Health("file", Settings.model_construct()))
    try:
        server = StatusServer(*address(at, 0), metrics.health, metrics.exposition)
    except OSError as error:
        why = f"metrics_address: {at} cannot be bound: {error.strerror or error}"
        if must_serve:
            raise UsageError(f"{why}. Another process may have it: choose another port, or leave it empty") from None
        log.warning("no metrics", why=why)
        yield stopping
        return
    tasks = decider.report_commits_to(metrics.committed)
    metrics.assigned(list(tasks))
    for number in tasks:
        metrics.restored(number)
    metrics.arrived(tasks.values())
    metrics.health.decides()

    def looking() -> bool:
        if metrics.is_look_due():
            metrics.look(tasks, {})
        return stopping()

    looking()
    server.start()
    log.info("serving", host=server.server_address[0], port=server.port)
    try:
        yield metrics.health.turning(looking)
    finally:
        server.close()
