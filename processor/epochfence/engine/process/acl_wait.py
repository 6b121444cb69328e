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

from epochfence.engine.process.health import Health
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.preflight import rights_missing_for_work
from epochfence.engine.process.supervisor import Duty
from epochfence.engine.process.worker import Worker
from epochfence.errors import AccessError, ClusterError
from epochfence.log.kafka.acls_by_role import in_words
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.reconnect import lasting_admin
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()

LOOK_EVERY_S = 2.0
_TRY_AGAIN_S = 2.0


def work(
    settings: Settings,
    bootstrap: str,
    slot: str,
    announce: Callable[[str], None],
    stopping: Callable[[], bool],
    metrics: Metrics,
    *,
    has_worked: bool,
    tell: Callable[[Duty], None] | None = None,
) -> None:
    """Run a Worker until stopped. `is_restart` means that the supervisor has started this slot before.

    Raises AccessError if an ACL is missing on the first start, and the other errors of `Worker.run`.
    """
    health = metrics.health
    asked = health.turning(stopping)
    with _RightsWatch(settings, bootstrap, health) as watch:
        while not asked():
            try:
                leaving = lambda: stopping() or bool(watch.missing)  # noqa: E731
                Worker(settings, bootstrap, slot, announce, leaving, metrics, tell).run()
            except Stopped:
                # Stopped during startup.
                pass
            except AccessError as error:
                if not has_worked and not health.has_decided:
                    raise
                health.lacks(str(error))
            except ClusterError:
                if not watch.missing:  # otherwise the missing ACL is the cause
                    raise
            if asked():
                return
            # A worker has reference cycles, so only a collection frees its tables and closes its clients.
            gc.collect()
            log.warning("waiting for a right", slot=slot, why=health.lacking)
            try_again_s = time.monotonic() + _TRY_AGAIN_S
            while (watch.missing or time.monotonic() < try_again_s) and not asked():
                time.sleep(0.1)


class _RightsWatch:
    """A context manager that polls the ACLs in a thread and reports missing ones at /ready."""

    def __init__(self, settings: Settings, bootstrap: str, health: Health) -> None:
        self.missing = ""
        """A description of the missing ACLs, or ""."""
        self._settings, self._health = settings, health
        self._admin = lasting_admin(admin_config(settings, bootstrap))
        self._over = threading.Event()

    def __enter__(self) -> "_RightsWatch":
        threading.Thread(target=self._look_on, name="rights", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()

    def _look_on(self) -> None:
        while not self._over.wait(LOOK_EVERY_S):
            try:
                missing = in_words("processor", rights_missing_for_work(self._admin, self._settings))
            except Exception as error:  # noqa: BLE001 - without this thread a worker would wait for ever for an ACL
                log.warning("the rights could not be checked", why=str(error), kind=type(error).__name__)
                continue
            if missing != self.missing:
                self._health.lacks(missing)
                self.missing = missing
