"""Stop an undo attempt that has become obsolete.

The processor orders an undo with a *dispatch*, which is valid for one *epoch* (a per-call counter). Every replica
starts an attempt, which may wait for minutes. Meanwhile another replica may complete the undo, an operator may close
the call, or a late result may start a new epoch. So the attempt checks with its guard after each wait.

A failed check raises `NoAnswer`, which abandons the attempt without reporting success or failure.
"""

import math
from contextlib import suppress
from typing import NoReturn

from epochfence.calls.recovery import CallRecovery
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.vocabulary import Cause
from epochfence.system.asyncio_compat import timeout

_TIMER_SLACK_MS = 100


class UndoGuard:
    """One per attempt. It also gives the attempt access to the log and to this replica's indexes of calls."""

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
        """A dispatch's initial idempotency key ends in ":compensate", and only a late result replaces it."""
        return not self.dispatch.idempotency_key.endswith(":compensate")

    def require_live_call(self) -> UnfinishedCall:
        """Return the undo attempt's call. Raise NoAnswer if it has finished or moved to a newer epoch."""
        call = self.open_calls.calls.get(self.dispatch.call_id)
        if call is None or call.token != self.dispatch.token:
            raise NoAnswer
        return call

    async def catch_up_and_require_live_call(self) -> None:
        await self.catch_up_with_log()
        self.require_live_call()

    def require_call_due_for_undo(self) -> UnfinishedCall:
        """Like `require_live_call`, but also reschedule and abandon the attempt if it comes too early.

        Once a call is escalated to an operator, a failed undo no longer starts a new epoch. This attempt thus stays
        valid when another replica's fails, but must respect the backoff that follows.
        """
        call = self.require_live_call()
        is_retrying = call.is_escalated and not call.is_undo_refused and not self._recovery.shutdown.has_started
        if is_retrying and self._recovery.remaining_backoff_ms(call) > _TIMER_SLACK_MS:
            self._recovery.compensator.postpone(self.dispatch)
            raise NoAnswer
        return call

    def require_undo_needed(self) -> None:
        """Like `require_live_call`, but accept a newer epoch in which the watchdog only repeats an overdue undo."""
        call = self.open_calls.calls.get(self.dispatch.call_id)
        undo_decision = None if call is None else call.undo_decision
        if undo_decision is None or undo_decision.decision.incarnation != self.dispatch.token.incarnation:
            raise NoAnswer  # the call has ended, or a new call reuses its id
        if undo_decision.decision.cause is not Cause.WATCHDOG:
            self.require_live_call()

    def leave_to_operator(self) -> NoReturn:
        """Stop retrying an undo that has failed permanently. Callers may have been told that the effect remains."""
        call = self.require_live_call()
        if not call.has_pending_late_result:
            self.open_calls.drop(call)
        self._recovery.compensator.abandon(self.dispatch)
        raise NoAnswer

    async def wait_for_change(self, until_ms: float, earliest_finish_ms: float = 0) -> None:
        """Wait until `until_ms` (log time) or the next decision about the call.

        `earliest_finish_ms` is the earliest time at which the whole undo can end. Raise NoAnswer if the attempt is
        obsolete, or if this process shuts down before either time.
        """
        call = self.require_live_call()
        self._recovery.shutdown.defer_and_raise_if_too_late(self.dispatch.call_id, max(until_ms, earliest_finish_ms))
        call.changed.clear()
        timeout_s = None if until_ms == math.inf else (until_ms - self.call_log.now_ms() + 1) / 1000
        with suppress(TimeoutError):
            async with timeout(timeout_s):
                await call.changed.wait()
        self.require_live_call()

    async def sleep_until(self, until_ms: int) -> None:
        """Like `wait_for_change`, but do not return early."""
        while self.call_log.now_ms() < until_ms:
            await self.wait_for_change(until_ms)
