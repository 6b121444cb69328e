"""`asyncio.timeout` that also works in the cleanup of a cancelled task.

There Python before 3.11.3 raises CancelledError instead of TimeoutError (python/cpython#102780). Debian 12 has 3.11.2.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager


def timeout(delay_s: float | None) -> AbstractAsyncContextManager[object]:
    """Raises TimeoutError if the block takes longer. None is no limit."""
    return timeout_at(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(when_s: float | None) -> AbstractAsyncContextManager[asyncio.Timeout]:
    """Raises TimeoutError if the block still runs at this time of the event loop's clock. None is no limit."""
    limit = asyncio.timeout_at(when_s)  # noqa: TID251
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        return _in_cancelled_task(limit, task)
    return limit


@asynccontextmanager
async def _in_cancelled_task(limit: asyncio.Timeout, task: "asyncio.Task[object]") -> AsyncIterator[asyncio.Timeout]:
    earlier = task.cancelling()
    try:
        async with limit:
            yield limit
    except asyncio.CancelledError as error:
        if limit.expired() and task.cancelling() <= earlier:
            raise TimeoutError from error
        raise
