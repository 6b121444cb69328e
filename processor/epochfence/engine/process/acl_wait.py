"""Runs a worker, and suspends it while one of its Kafka ACLs is missing.

1. A thread polls the topic ACLs, and `/ready` reports a missing one. A missing ACL on the group or the transactional id
   surfaces at the next commit.
2. The worker commits if it still can, releases its partitions and stops.
3. Once the ACLs are back, a new worker starts with new clients, because the old ones may not retry for minutes.
"""

import gc
import threading
import time
from collections.abc import Callable

from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.preflight import find_missing_processor_acls
from epochfence.engine.process.supervisor import WorkerStatus
from epochfence.engine.process.worker import Worker
from epochfence.errors import AccessError, ClusterError
from epochfence.log.kafka.acls_by_role import format_missing_acls
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

ACL_POLL_INTERVAL_S = 2.0
_RETRY_DELAY_S = 2.0


def run_worker(
    settings: Settings,
    bootstrap: str,
    slot: str,
    announce: Callable[[str], None],
    should_stop: Callable[[], bool],
    metrics: Metrics,
    *,
    is_restart: bool,
    report_status: Callable[[WorkerStatus], None] | None = None,
) -> None:
    """Run a Worker until stopped. `is_restart` means that the supervisor has started this slot before.

    Raises AccessError if an ACL is missing on the first start, and the other errors of `Worker.run`.
    """
    health = metrics.health
    heartbeat_should_stop = health.with_heartbeat(should_stop)
    with _AclWatch(settings, bootstrap, health) as watch:
        while not heartbeat_should_stop():
            try:
                should_leave = lambda: should_stop() or bool(watch.missing)  # noqa: E731
                Worker(settings, bootstrap, slot, announce, should_leave, metrics, report_status).run()
            except Stopped:  # during startup
                pass
            except AccessError as error:
                if not is_restart and not health.was_ever_ready:
                    raise
                health.set_missing_acls(str(error))
            except ClusterError:
                if not watch.missing:  # otherwise the missing ACL is the cause
                    raise
            if heartbeat_should_stop():
                return
            # A worker has reference cycles, so only a collection frees its tables and closes its clients.
            gc.collect()
            log.warning("waiting for a right", slot=slot, why=health.missing_acls)
            retry_at_s = time.monotonic() + _RETRY_DELAY_S
            while (watch.missing or time.monotonic() < retry_at_s) and not heartbeat_should_stop():
                time.sleep(0.1)


class _AclWatch:
    def __init__(self, settings: Settings, bootstrap: str, health: WorkerHealth) -> None:
        self.missing = ""
        """A description of the missing ACLs, or ""."""
        self._settings, self._health = settings, health
        self._admin = create_reconnecting_admin(admin_config(settings, bootstrap))
        self._stop_event = threading.Event()

    def __enter__(self) -> "_AclWatch":
        threading.Thread(target=self._run, name="rights", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()

    def _run(self) -> None:
        while not self._stop_event.wait(ACL_POLL_INTERVAL_S):
            try:
                missing = format_missing_acls("processor", find_missing_processor_acls(self._admin, self._settings))
            except Exception as error:  # noqa: BLE001 - without this thread a worker would wait for ever for an ACL
                log.warning("the rights could not be checked", why=str(error), kind=type(error).__name__)
                continue
            if missing != self.missing:
                self._health.set_missing_acls(missing)
                self.missing = missing
