"""Stop an undo attempt that has become obsolete.

The processor requests an undo with a *dispatch*. Its `token` has the call's *epoch*, a counter that a new dispatch
advances, and its incarnation, which tells reuses of a call_id apart. Every replica starts an attempt, which may wait
for minutes. It is *obsolete* once the epoch has advanced, or another replica or an operator has closed the call.

So the attempt checks with its guard:

    at its start, and while it polls for the undo's lease   `get_call_or_raise_if_not_due`
    from taking that lease until the undo function starts   `raise_if_undo_not_needed`
    after any other wait, and before it reports             `get_call_or_raise_if_obsolete`

A failed check raises `NoAnswer`, which abandons the attempt without reporting success or failure.
"""

import math
from contextlib import suppress
from typing import NoReturn

from epochfence.calls.recovery.policy import CallRecovery
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.protocol.vocabulary import Cause
from epochfence.system.tasks import timeout
from epochfence.wire.call_names import CallRef

_TIMER_SLACK_MS = 100
_START_SLACK_MS = 10_000
"""Covers a slow start of the tool, and the head start of its own process."""


class UndoGuard:
    """One per attempt. `recovery` is the replica's undo service, parts of which the attempt reaches through here."""

    def __init__(self, recovery: CallRecovery, dispatch: CompensationRun) -> None:
        self._recovery = recovery
        self.dispatch = dispatch
        self.call_ref = CallRef(dispatch.call_id, dispatch.token.incarnation)
        self.call_log = recovery.call_log
        self.open_calls = recovery.open_calls
        self.later_calls = recovery.later_calls
        self.spawn = recovery.spawn
        self.catch_up_with_log = recovery.wait_until_current

    @property
    def is_caused_by_late_result(self) -> bool:
        """Whether the tool reported after its abort. Only that replaces the initial key, which has this suffix."""
        return not self.dispatch.idempotency_key.endswith(":compensate")

    @property
    def is_forced(self) -> bool:
        call = self.open_calls.calls.get(self.dispatch.call_id)
        return call is not None and call.is_undo_forced

    def get_call_or_raise_if_obsolete(self) -> UnfinishedCall:
        """Check against what this replica has read of the log so far."""
        call = self.open_calls.calls.get(self.dispatch.call_id)
        if call is None or call.token != self.dispatch.token:
            raise NoAnswer
        return call

    async def catch_up_and_raise_if_obsolete(self) -> None:
        await self.catch_up_with_log()
        self.get_call_or_raise_if_obsolete()

    def get_call_or_raise_if_not_due(self) -> UnfinishedCall:
        """Raise if the attempt is obsolete. If it comes too early, reschedule it and raise too.

        Once a call is escalated to an operator, a failed undo no longer starts a new epoch. This attempt thus stays
        valid when another replica's fails, but must respect the backoff that follows.
        """
        call = self.get_call_or_raise_if_obsolete()
        is_retrying = call.is_escalated and not call.is_undo_refused and not self._recovery.shutdown.has_started
        if is_retrying and self._recovery.remaining_backoff_ms(call) > _TIMER_SLACK_MS:
            self._recovery.compensator.postpone(self.dispatch)
            raise NoAnswer
        return call

    def raise_if_undo_not_needed(self) -> None:
        """Raise if the attempt is obsolete, unless the epoch advanced only because the undo is overdue (WATCHDOG).

        Such a dispatch asks for the same undo again, and the lease keeps the two attempts from overlapping.
        """
        call = self.open_calls.calls.get(self.dispatch.call_id)
        undo_decision = None if call is None else call.undo_decision
        if undo_decision is None or undo_decision.decision.incarnation != self.dispatch.token.incarnation:
            raise NoAnswer  # the call has ended, or a new call reuses its id
        if undo_decision.decision.cause is not Cause.WATCHDOG:
            self.get_call_or_raise_if_obsolete()

    def leave_to_operator(self) -> NoReturn:
        """Stop retrying an undo that has failed permanently. Callers may have been told that the effect remains."""
        call = self.get_call_or_raise_if_obsolete()
        if not call.needs_extra_epoch:  # otherwise the sweeper must still find the call, to request that epoch
            self.open_calls.leave_to_operator(call)
        self._recovery.compensator.abandon(self.dispatch)  # never retry this dispatch
        raise NoAnswer

    async def wait_for_change(self, until_ms: float, earliest_finish_ms: float = 0) -> None:
        """Wait until `until_ms` (log time) or the next decision about the call.

        `earliest_finish_ms` is the earliest time at which the whole undo can end. Raise NoAnswer if the attempt is
        obsolete, or if this process shuts down before either time, which leaves the undo to another process.
        """
        call = self.get_call_or_raise_if_obsolete()
        self._recovery.shutdown.defer_and_raise_if_too_late(self.dispatch.call_id, max(until_ms, earliest_finish_ms))
        call.changed.clear()
        timeout_s = None if until_ms == math.inf else (until_ms - self.call_log.now_ms() + 1) / 1000
        with suppress(TimeoutError):
            async with timeout(timeout_s):
                await call.changed.wait()
        self.get_call_or_raise_if_obsolete()

    async def sleep_until(self, until_ms: int) -> None:
        """Like `wait_for_change`, but do not return early."""
        while self.call_log.now_ms() < (corrected_ms := until_ms - self.compute_setback_ms(until_ms)):
            await self.wait_for_change(corrected_ms)

    def compute_setback_ms(self, until_ms: int) -> int:
        """Return how much earlier to end the wait for a landing window or a lease, if the clock has been set back."""
        call = self.open_calls.calls.get(self.dispatch.call_id)
        if call is None:
            return 0
        window_ms = max(call.timeout_ms, call.tool.timeout_ms) + call.tool.settle_ms + call.tool.linger_ms
        return call.compute_setback_ms(until_ms, self.call_log.now_ms(), window_ms + _START_SLACK_MS)
