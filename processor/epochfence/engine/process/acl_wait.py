"""Waits for missing ACLs: if a worker loses an ACL, it pauses until the ACL is back.

1. Every LOOK_EVERY_S a thread checks the ACLs on topics. `/ready` reports a missing one at once. A missing ACL to
   the group or the transactional ids shows at the next commit.
2. The worker stops. It commits if its ACLs allow that, and gives up its partitions.
3. When the ACLs are back, a new worker begins with new clients, because librdkafka's old ones may not look again for
   minutes.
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
    """Run a worker until it must stop. `has_worked` says that this slot has worked before in another process. For
    `tell` see Worker.

    Raises AccessError if it lacks an ACL and has never worked, and the errors of Worker.run.
    """
    health = metrics.health
    asked = health.turning(stopping)
    with _RightsWatch(settings, bootstrap, health) as watch:
        while not asked():
            try:
                leaving = lambda: stopping() or bool(watch.missing)  # noqa: E731
                Worker(settings, bootstrap, slot, announce, leaving, metrics, tell).run()
            except Stopped:
                pass  # it has not begun
            except AccessError as error:
                if not has_worked and not health.has_decided:
                    raise
                health.lacks(str(error))
            except ClusterError:
                if not watch.missing:  # otherwise the missing ACL is the cause
                    raise
            if asked():
                return
            gc.collect()  # a worker refers to itself, so only this frees its tables and closes its clients
            log.warning("waiting for a right", slot=slot, why=health.lacking)
            try_again_s = time.monotonic() + _TRY_AGAIN_S
            while (watch.missing or time.monotonic() < try_again_s) and not asked():
                time.sleep(0.1)


class _RightsWatch:
    """Checks the ACLs in a thread and reports them at /ready. A context manager."""

    def __init__(self, settings: Settings, bootstrap: str, health: Health) -> None:
        self.missing = ""
        """The missing ACLs at the last check, in words."""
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
