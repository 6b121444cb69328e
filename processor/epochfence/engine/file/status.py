"""Serves /metrics, /ready and /live for a file log's processor when `metrics_address` is set."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epochfence.engine.file.decider import Decider
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.status_server import StatusServer, parse_worker_address
from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()


@contextmanager
def serve_status(
    decider: Decider, metrics_address: str, should_stop: Callable[[], bool], *, required: bool
) -> Iterator[Callable[[], bool]]:
    """Run the status server. Yields a wrapper of `should_stop` that also samples gauges and records a heartbeat.

    If the address cannot be bound, raises UsageError if `required`. Otherwise it only warns, because a processor
    spawned by an agent must run regardless.
    """
    metrics = Metrics(WorkerHealth("file", Settings.model_construct()))
    try:
        server = StatusServer(*parse_worker_address(metrics_address, 0), metrics.health, metrics.render)
    except OSError as error:
        reason = f"metrics_address: {metrics_address} cannot be bound: {error.strerror or error}"
        if required:
            raise UsageError(f"{reason}. Choose a free port on this machine, or leave it empty") from None
        log.warning("no metrics", why=reason)
        yield should_stop
        return
    tasks = decider.set_commit_listener(metrics.on_commit)
    metrics.on_assigned(list(tasks))
    for partition in tasks:
        metrics.on_restored(partition)
    metrics.set_tasks(tasks.values())
    metrics.health.on_ready()

    def sample_and_check_stop() -> bool:
        if metrics.is_sample_due():
            metrics.sample_gauges(tasks, {})
        return should_stop()

    sample_and_check_stop()
    server.start()
    log.info("serving", host=server.server_address[0], port=server.port)
    try:
        yield metrics.health.with_heartbeat(sample_and_check_stop)
    finally:
        server.close()
