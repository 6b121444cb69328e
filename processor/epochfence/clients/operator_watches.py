"""Helpers with which an `Operator` follows the processor's decisions about the calls that it is resolving."""

import asyncio

from epochfence.clients.connections.interface import Watch
from epochfence.log.committed_decision import CommittedDecision
from epochfence.stories import state_after
from epochfence.stories.progress import ends_call
from epochfence.system.tasks import timeout


class ChangeTrackingWatch(Watch):
    """Wraps a subscription to one call's decisions, and records the state changes that pass through it.

    `submit_event` reads past other clients' decisions while it waits for its own. If its event is rejected, only those
    show what happened to the call instead.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.last_change: CommittedDecision | None = None
        self.closing_or_late_effect: CommittedDecision | None = None
        """The latest decision of either kind. Both end the operator's request."""

    def __exit__(self, *_: object) -> None:
        """Do nothing: the wrapped watch is closed by its owner."""

    async def next(self) -> CommittedDecision:
        committed = await self._watch.next()
        if state_after(committed.decision) is not None:  # None: the decision changed nothing
            self.last_change = committed
            is_closed = ends_call(committed.decision) and not committed.decision.reported
            if is_closed or committed.decision.orphaned_effect:
                self.closing_or_late_effect = committed
        return committed


class IdleTimer:
    """An inactivity timeout shared by many calls. A decision about any of them resets it."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._last_activity_s: float | None = None

    def start(self) -> None:
        if self._last_activity_s is None:
            self._last_activity_s = asyncio.get_running_loop().time()

    async def next_decision(self, watch: Watch) -> CommittedDecision | None:
        """Return the watch's next decision, or None once the timer expires."""
        clock = asyncio.get_running_loop().time
        while self._last_activity_s is not None and (wait_s := self._last_activity_s + self._timeout_s - clock()) > 0:
            try:
                async with timeout(wait_s):
                    committed = await watch.next()
            except TimeoutError:
                continue  # another call may have reset the timer
            self._last_activity_s = clock()
            return committed
        return None
