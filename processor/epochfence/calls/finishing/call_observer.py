"""What a waiting caller has learned from the event log about a tool call that several processes may be retrying.

There are two sources. The log's processor publishes a *decision* for each event of the call, such as a result or a
cancellation, and these arrive through `history`. The shared record of the call's attempts is read on demand.
"""

from epochfence.calls.call_states import CallState, require_known
from epochfence.calls.finishing.attempt_ledger import AttemptSnapshot
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.open_calls import OpenCalls
from epochfence.clients.call_state import CallHistory
from epochfence.clients.planner_call import poll_decision
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.stories.progress import is_cancellation


class CallObserver:
    def __init__(self, call: OpenedCall, history: CallHistory, open_calls: OpenCalls) -> None:
        self._call = call
        self._history = history
        self._open_calls = open_calls
        self.snapshot = AttemptSnapshot(call.ledger.initial, entry_count=0)
        self.may_have_started = not call.has_resources  # a call that locks resources writes a start record first
        self.before_state: bytes | None = None  # the backend's old state, as read by the tool's `before` callback
        self.has_result = False
        self.is_cancelled = False

    async def apply_queued_decisions(self, state: CallState) -> CallState:
        while (committed := poll_decision(self._history)) is not None:
            state = await self.apply_decision(state, committed)
        return state

    async def apply_decision(self, state: CallState, committed: CommittedDecision) -> CallState:
        decision = committed.decision
        is_other_call_with_same_id = decision.incarnation != self._call.ref.incarnation
        if is_other_call_with_same_id or decision.is_question:  # a state query changes nothing
            return state
        self.is_cancelled |= is_cancellation(decision)
        # The processor reacts to a late result by dispatching an undo, with that result as its `evidence`.
        self.has_result |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return require_known(await self._history.resolve_state(committed))

    async def refresh(self) -> None:
        """Read the call's start record and attempts. If it was cancelled, store that as their outcome first."""
        open_call = self._open_calls.calls.get(self._call.ref.call_id)
        if self.is_cancelled or (open_call is not None and open_call.is_cancelled):
            await self._call.ledger.set_outcome(AttemptOutcome.ROLLED_BACK)
        if not self.may_have_started:
            start = await self._call.read_start_record()
            self.may_have_started = start is not None
            self.before_state = None if start is None else start.before
        self.snapshot = await self._call.ledger.read()
