"""Record in a conversation which outcome a caller received, so that the model gets each final outcome exactly once.

A booking times out, and the model is told that it is being undone. That outcome is only *interim*, so `InterimReported`
records that the final one is still owed. If a repeated request delivers it, `OutcomeReported` cancels the debt.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from epochfence.calls.advice.rules import NOT_DONE_EFFECTS, AbortedState, AdviceInputs, ReportedEffect, classify_effect
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.repetition_rules import TAKEN_BACK, RunOutcome, is_final
from epochfence.calls.request import CallResult, Request, Services
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Kept, KeptAnswer, Running
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRequested, InterimReported, OutcomeReported
from epochfence.protocol.conventions.relations import TRANSACTION


@dataclass(frozen=True)
class OutcomeRecorder:
    """Records what one request hands to its caller."""

    services: Services
    request: Request
    advice_inputs: AdviceInputs
    """Determines what the message to the model says about an aborted call's effect."""
    is_caller_cancelled: bool

    async def record(self, call_result: CallResult) -> None:
        outcome = call_result.outcome
        if not is_final(outcome):
            await self.append(self.build_interim_entry(outcome.call_id, outcome))
        elif not self.is_caller_cancelled and self._may_follow_interim_outcome(call_result):
            await self.append(OutcomeReported(outcome.call_id, self.services.agent, self.request.note))

    def _may_follow_interim_outcome(self, call_result: CallResult) -> bool:
        """Whether an earlier request may have left with one. Only aborted and `in_doubt="finish"` calls have them."""
        is_aborted = not isinstance(call_result.outcome, Committed | Failed)
        was_run_by_other_request = call_result.run is None
        was_accepted_after_abort = isinstance(call_result.outcome, KeptAnswer | Kept)
        return (was_run_by_other_request or was_accepted_after_abort) and (is_aborted or self.request.tool.finishes)

    def build_interim_entry(self, call_id: str, outcome: RunOutcome | None = None) -> InterimReported:
        """Build the entry for a caller that got an interim `outcome`. A cancelled caller got none."""
        request = self.request
        parent_id = None if request.outer is None else request.outer.lineage.call_id
        effect = classify_effect(outcome, self.advice_inputs) if isinstance(outcome, AbortedState) else None
        return InterimReported(
            call_id,
            request.tool.name,
            self.services.agent,
            parent_id,
            request.note,
            expects_escalation=effect in (ReportedEffect.UNKNOWN, ReportedEffect.ESCALATED),
            says_not_done=effect in NOT_DONE_EFFECTS and not self.is_caller_cancelled,
        )

    async def append(self, entry: InterimReported | OutcomeReported) -> None:
        if self.request.conversation is not None:
            conversation = self.services.call_log.ledger(ledgers.conversation(self.request.conversation))
            await conversation.append(entry, keep_ms=self.request.tool.quiet_ms)


def should_record_outcome(outcome: RunOutcome) -> bool:
    if isinstance(outcome, Cancelled) or parse_call_kind(outcome.call_id) == TRANSACTION:
        return False
    is_rolled_back = not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK
    return not is_rolled_back  # a rollback writes its own conversation entry


async def record_reported(
    call_log: CallLog, agent: str, conversation: str, reported_calls: Iterable[LoggedCall]
) -> None:
    """Record what an added chat message told the model about these calls, where later requests depend on it."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    for reported in reported_calls:
        state = reported.state
        if isinstance(state, Committed | Kept) and uses_forward_recovery(reported.call.labels):
            # Until the model knows of the success, an equal request counts as a retry, and shares this call.
            # No request received the outcome, so there is no request metadata.
            await ledger.append(OutcomeReported(reported.call.call_id, agent, metadata=None))
        elif not isinstance(state, Running) and not is_final(state):
            # The outcome can still change, as with "is being undone". Have a later turn report how it ended.
            await ledger.append(_build_interim_entry_for_lost_call(agent, conversation, reported))


def _build_interim_entry_for_lost_call(agent: str, conversation: str, reported: LoggedCall) -> InterimReported:
    """Record whether the model heard "needs an operator" or "was not done", so that it is not told so again."""
    request = ledgers.conversation(conversation).parse(reported.entry)
    assert isinstance(request, CallRequested), "only a missing call is reported in an interim state"
    interim = InterimReported(request.call_id, request.tool, agent, request.parent_id, request.metadata)
    state, advice_inputs = reported.state, reported.facts  # e.g. whether the tool has an undo
    effect = classify_effect(state, advice_inputs) if isinstance(state, AbortedState) else None
    return replace(
        interim, expects_escalation=effect is ReportedEffect.ESCALATED, says_not_done=effect in NOT_DONE_EFFECTS
    )
