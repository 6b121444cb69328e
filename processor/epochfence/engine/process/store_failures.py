"""Keeps a worker out of the consumer group for as long as its store on disk cannot hold its partitions.

A static member that restarts within its session gets its partitions back, so exiting is not enough:

1. When the store fails, the worker leaves the group, and the other workers take over. The store is deleted.
2. The worker reports the failure through `/ready` and its metrics, waits with exponential backoff, and exits. Only a
   new process is certain to have released RocksDB's files.
3. Every start opens the store before it joins. If the store is empty and other workers serve the partitions, it also
   loads its future share first (see `Worker._prepare_store`). A disk that is still full or read-only fails here, where
   it disturbs nobody.

Step 3 needs no memory of the failure, so it also holds for a new pod. A sole worker has nobody to give way to: it joins
and tries again.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.supervisor import STORE_FAILURE_EXPIRY_S
from epochfence.errors import StoreDirectoryError, StoreError
from epochfence.logger import Logger
from epochfence.system.backoff import backoff_delay

log = Logger()

_INITIAL_BACKOFF_S = 2.0
_MAX_BACKOFF_S = 30.0
_POLL_S = 0.1


def compute_retry_delay_s(earlier_failures: int, uptime_s: float) -> float:
    """The first failure in a while gets no delay, because rebuilding the store mends a corrupt one."""
    if not earlier_failures or uptime_s > STORE_FAILURE_EXPIRY_S:
        return 0.0
    return backoff_delay(earlier_failures - 1, _INITIAL_BACKOFF_S, _MAX_BACKOFF_S)


@contextmanager
def back_off_after_store_failure(
    health: WorkerHealth, should_stop: Callable[[], bool], *, earlier_failures: int, is_restart: bool
) -> Iterator[None]:
    """Do step 2 if the block's store fails, and then raise StoreError unless the worker was stopped.

    A directory that cannot be created is a wrong setting at the first start, and a failure of the store later.
    """
    started_at_s = time.monotonic()
    if earlier_failures:
        health.on_store_failed("the store has failed, and is being loaded again")
    try:
        yield
    except (StoreError, StoreDirectoryError) as error:
        if isinstance(error, StoreDirectoryError) and not is_restart:
            raise
        delay_s = compute_retry_delay_s(earlier_failures, time.monotonic() - started_at_s)
        health.on_store_failed(str(error))
        log.error("the store has failed: staying out of the group", why=str(error), tries_again_in_s=delay_s)
        retry_at_s = time.monotonic() + delay_s
        is_stopped = health.with_heartbeat(should_stop)
        while time.monotonic() < retry_at_s:
            if is_stopped():
                return
            time.sleep(_POLL_S)
        raise StoreError(str(error)) from None
