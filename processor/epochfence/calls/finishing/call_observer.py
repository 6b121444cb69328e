"""Caches what the log says about one call, so that `RetryLoop` can decide whether to retry its tool.

While a caller waits for `charge_card`, another process may retry it, find its result, or cancel it. Such news comes in
two ways. The log's *decisions*, such as "timed out", are pushed to a subscription, and `apply_decision` turns each into
the call's new state. The record of its *attempts*, which all processes update, has to be polled with `refresh`.
"""

from epochfence.calls.attempts.attempt_ledger import AttemptSnapshot
from epochfence.calls.call_states import CallState, require_known
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.ledgers.attempts import AttemptOutcome
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.planner_call import poll_decision
from epochfence.log.committed_decision import CommittedDecision
from epochfence.stories.progress import is_cancellation


class CallStateCache:
    """This process also stores its own news in the public fields, so that it need not read that back."""

    def __init__(self, call: OpenedCall, subscription: CallSubscription, open_calls: OpenCalls) -> None:
        self._call = call
        self._subscription = subscription
        self._open_calls = open_calls
        self.snapshot = AttemptSnapshot(call.ledger.initial, entry_count=0)
        """The attempts as last read, with the version for a compare-and-set."""
        self.may_have_started = not call.locks_resources
        """A call that locks resources writes a start record first. Without that, it cannot have had an effect."""
        self.before_state: bytes | None = None
        """The backend's state before the call, from the start record."""
        self.has_late_result = False
        self.is_cancelled = False

    async def apply_queued_decisions(self, state: CallState) -> CallState:
        while (record := poll_decision(self._subscription)) is not None:
            state = await self.apply_decision(state, record)
        return state

    async def apply_decision(self, state: CallState, record: CommittedDecision) -> CallState:
        decision = record.decision
        if decision.incarnation != self._call.ref.incarnation or decision.is_question:
            return state  # it concerns another call with the same id, or only answers a state query
        self.is_cancelled |= is_cancellation(decision)
        # The log reacts to a late result by dispatching an undo, with that result attached.
        self.has_late_result |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return require_known(await self._subscription.resolve_state(record))

    async def refresh(self) -> None:
        """Read the call's start record and attempts. If the call was cancelled, first forbid further attempts."""
        # This process's index of all open calls also knows of a cancellation from before we subscribed.
        indexed = self._open_calls.calls.get(self._call.ref.call_id)
        if self.is_cancelled or (indexed is not None and indexed.is_cancelled):
            await self._call.ledger.set_outcome(AttemptOutcome.ROLLED_BACK)
        if not self.may_have_started:
            start = await self._call.read_start_record()
            self.may_have_started = start is not None
            self.before_state = None if start is None else start.before
        self.snapshot = await self._call.ledger.read()
