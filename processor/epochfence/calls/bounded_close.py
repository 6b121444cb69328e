"""Closes a fence within `close_timeout`.

1. The close takes its usual steps, and its waits are fitted to the time.
2. When the time is over, all work is abandoned. For the log that is a crash, from which any replica recovers.
3. The end of the program waits no longer either for the threads that are left.
"""

import asyncio
from contextlib import AsyncExitStack

from epochfence.calls.monitoring.monitor import Monitor
from epochfence.calls.runtime import Calls
from epochfence.system.abandoned_tasks import abandon
from epochfence.system.thread_pool import limit_wait_at_exit

UNWINDING_S = 0.5
"""The longest wait for abandoned tasks."""


async def close_within(seconds: float, parts: AsyncExitStack, calls: Calls, monitor: Monitor) -> None:
    """Close the parts of a fence. A cancellation ends the time at once."""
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
