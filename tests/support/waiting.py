"""Waits for conditions. A limit only ends a test that hangs, so it is far above what a busy machine needs."""

import asyncio
import time
from collections.abc import Callable

TIMEOUT_S = 60.0
_POLL_S = 0.02


def until(condition: Callable[[], object], what: str = "the condition holds", timeout_s: float = TIMEOUT_S) -> None:
    """Wait for a condition. Fails with `what` if it is false at a check that began after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        is_overdue = time.monotonic() > deadline_s
        if condition():
            return
        assert not is_overdue, f"not within {timeout_s:.0f} s: {what}"
        time.sleep(_POLL_S)


async def eventually(condition: Callable[[], object], timeout_s: float = TIMEOUT_S, poll_s: float = 0.01) -> None:
    """Wait for a condition on the event loop's clock, which may be virtual. Raises TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(poll_s)


def stays(condition: Callable[[], object], what: str, for_s: float = 3.0) -> None:
    """Watch that a condition keeps holding. This cannot fail by chance, but may miss what happens later."""
    end_s = time.monotonic() + for_s
    while time.monotonic() < end_s:
        assert condition(), what
        time.sleep(_POLL_S)
