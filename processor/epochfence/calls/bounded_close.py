"""Shut down a `Fence` within its `close_timeout`.

The normal shutdown runs first, with its waits shortened to fit. At the timeout, all remaining tasks are abandoned. To
the log this looks like a crash, which any replica can recover from. The same limit applies to the wait for worker
threads at interpreter exit.
"""

import asyncio
from contextlib import AsyncExitStack

from epochfence.calls.monitoring.monitor import Monitor
from epochfence.calls.runtime import Calls
from epochfence.system.tasks import abandon
from epochfence.system.thread_pool import limit_wait_at_exit

UNWIND_TIMEOUT_S = 0.5
"""How long abandoned tasks get to unwind."""


async def close_within(timeout_s: float, exit_stack: AsyncExitStack, runtime: Calls, monitor: Monitor) -> None:
    """Close `exit_stack`. Abandon the remaining work at the timeout, or immediately if cancelled."""
    limit_wait_at_exit(timeout_s)
    runtime.plan_close(round(timeout_s * 1000))
    close_task = asyncio.create_task(exit_stack.aclose())
    try:
        await asyncio.wait([close_task], timeout=timeout_s)
    finally:
        if not close_task.done():
            monitor.log_close_timeout()
            tasks = [*runtime.tasks, close_task]
            abandon(tasks)
            await asyncio.wait(tasks, timeout=UNWIND_TIMEOUT_S)
        if close_task.done() and not close_task.cancelled():
            close_task.result()
