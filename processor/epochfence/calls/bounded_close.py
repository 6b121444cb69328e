"""Shut down a `Fence` within its `close_timeout`.

The normal shutdown runs first, with its waits shortened to fit. At the timeout, all remaining tasks are abandoned. To
the log this looks like a crash, which any replica can recover from. The same limit applies to the wait for worker
threads at interpreter exit.
"""

import asyncio
from contextlib import AsyncExitStack

from epochfence.calls.monitoring.monitor import Monitor
from epochfence.calls.runtime import Calls
from epochfence.system.abandoned_tasks import abandon
from epochfence.system.thread_pool import limit_wait_at_exit

UNWINDING_S = 0.5
"""How long abandoned tasks get to unwind."""


async def close_within(seconds: float, parts: AsyncExitStack, calls: Calls, monitor: Monitor) -> None:
    """Close `exit_stack`. Abandon the remaining work at the timeout, or immediately if cancelled."""
    limit_wait_at_exit(seconds)
    calls.plan_close(round(seconds * 1000))
    closing = asyncio.create_task(parts.aclose())
    try:
        await asyncio.wait([closing], timeout=seconds)
    finally:
        if not closing.done():
            monitor.note_close_timeout()
            tasks = [*calls.tasks, closing]
            abandon(tasks)
            await asyncio.wait(tasks, timeout=UNWINDING_S)
        if closing.done() and not closing.cancelled():
            closing.result()
