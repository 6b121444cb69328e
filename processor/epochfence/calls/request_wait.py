"""The time limit and cancellation state of a request that waits for other calls to end."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing

from epochfence.calls.call_states import (
    CallState,
    is_settled,
)
from epochfence.calls.registration import Registration
from epochfence.calls.request import Services
from epochfence.clients.outcomes import (
    Escalated,
    Kept,
)


class RequestWait:
    def __init__(self, services: Services, registration: Registration) -> None:
        self._services = services
        self._registration = registration
        self.is_cancelled = False
        """Whether the caller has left."""
        self.is_blocked = False
        """Whether a wait is in progress. The request has no open call then, so its task is safe to cancel."""
        self.restart_timeout()

    def restart_timeout(self) -> None:
        self.deadline_s = asyncio.get_running_loop().time() + self._services.wait_timeout_ms / 1000

    def raise_if_cancelled(self) -> None:
        if self.is_cancelled:
            raise asyncio.CancelledError

    async def wait_for_state(self, call_id: str, predicate: Callable[[CallState | None], bool]) -> CallState | None:
        """Return the first state that satisfies `predicate`, or the last state seen before the wait deadline."""
        await self._registration.record_waiting()
        state = None
        self.is_blocked = True
        try:
            states = self._services.call_log.watch_states(call_id, self.deadline_s, with_reason=True)
            async with aclosing(states):
                async for state in states:
                    if predicate(state):
                        break
        finally:
            self.is_blocked = False
        return state


def is_settled_or_escalated(state: CallState | None) -> bool:
    """Whether neither the tool nor its undo has work left, or an operator has to decide."""
    return is_settled(state) or isinstance(state, Escalated | Kept)
