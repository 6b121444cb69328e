"""Retry with exponential backoff while the cluster is unavailable."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from epochfence.errors import AccessError, ClusterError
from epochfence.logger import Logger, Throttle
from epochfence.system.backoff import backoff_delays

log = Logger()
_permission_warning_throttle = Throttle()

Result = TypeVar("Result")

RETRY_FIRST_S = 0.1
RETRY_MAX_S = 5.0


def retry_delays_s() -> Iterator[float]:
    return backoff_delays(RETRY_FIRST_S, RETRY_MAX_S)


async def retry(action: Callable[[], Awaitable[Result]]) -> Result:
    """Retry an action indefinitely while the cluster is unavailable or denies access.

    Use this for events that must not be lost as long as the process is alive.
    """
    delays_s = None
    while True:
        try:
            return await action()
        except (ClusterError, AccessError) as error:
            if isinstance(error, AccessError) and _permission_warning_throttle.allow():
                log.warning("waiting for a right", why=str(error))
            delays_s = delays_s or retry_delays_s()
            await asyncio.sleep(next(delays_s))
