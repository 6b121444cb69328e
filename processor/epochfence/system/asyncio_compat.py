"""`asyncio.timeout` and `asyncio.timeout_at`, made to work during the cleanup of a cancelled task.

There, Python before 3.11.3 raises CancelledError instead of TimeoutError, so a call that is made in a `finally` block
would lose its outcome. Debian 12 ships 3.11.2.
"""

import asyncio
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING or sys.version_info >= (3, 11, 3):
    TimeLimit = asyncio.Timeout
else:

    class TimeLimit(asyncio.Timeout):
        """Ignores the cancellations that the task received before the block."""

        async def __aenter__(self):
            await super().__aenter__()
            self._cancellations_at_entry = self._task.cancelling()
            return self

        async def __aexit__(self, exc_type, error, traceback):
            await super().__aexit__(None, None, None)  # stops the timer, and withdraws its cancellation
            is_cancelled_externally = self._task.cancelling() > self._cancellations_at_entry
            if isinstance(error, asyncio.CancelledError) and self.expired() and not is_cancelled_externally:
                raise TimeoutError from error


def timeout(delay_s: float | None) -> TimeLimit:
    return TimeLimit(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(deadline_s: float | None) -> TimeLimit:
    return TimeLimit(deadline_s)
