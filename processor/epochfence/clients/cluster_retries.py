"""Repeats an action while the cluster does not answer, with exponential backoff."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from epochfence.errors import AccessError, ClusterError
from epochfence.logger import Log, Throttle
from epochfence.system.backoff import backoffs

log = Log()
_missing_rights = Throttle()

Result = TypeVar("Result")

RETRY_FIRST_S = 0.1
RETRY_MAX_S = 5.0


def pauses_s() -> Iterator[float]:
    """The exponential backoff between attempts, in seconds: each is twice the one before it, up to 5 s."""
    return backoffs(RETRY_FIRST_S, RETRY_MAX_S)


async def retry(action: Callable[[], Awaitable[Result]]) -> Result:
    """Repeat an action until it works, with exponential backoff up to 5 s.

    Use this for events that must not get lost while the process lives. It waits if the cluster does not answer, or if a
    right was taken away.
    """
    pauses = pauses_s()
    while True:
        try:
            return await action()
        except (ClusterError, AccessError) as error:
            if isinstance(error, AccessError) and _missing_rights.admit():
                log.warning("waiting for a right", why=str(error))
            await asyncio.sleep(next(pauses))
