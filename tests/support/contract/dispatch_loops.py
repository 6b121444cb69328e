"""What scenarios of gateways and compensators share: each has a runner and tools of its own, for they share topics."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from epochfence.clients.call_ids import mint
from epochfence.clients.dispatch_loop import DispatchLoop


def own(name: str) -> str:
    """A name that no other scenario has."""
    return f"{name}-{mint()}"


@asynccontextmanager
async def until_it_crashes(attendant: DispatchLoop) -> AsyncIterator[None]:
    """It runs, and at the end stops in the middle of whatever it does, as a killed process does."""
    task = asyncio.ensure_future(attendant.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert task.cancelled(), task.exception()
