"""Record in a conversation which outcome a caller received, so that the model gets each final outcome exactly once.

A booking times out, and the model is told that it is being undone. That outcome is only *interim*, so `InterimReported`
records that the final one is still owed. If a repeated request delivers it, `OutcomeReported` cancels the debt.
"""

from dataclasses import dataclass

from epochfence.calls import repetition_rules
from epochfence.calls.advice.rules import NOT_DONE, AbortedState, AdviceInputs, ReportedEffect, classify_effect
from epochfence.calls.repetition_rules import RunOutcome
from epochfence.calls.request import CallResult, Request, Services
from epochfence.clients.outcomes import Committed, Failed, Kept, KeptAnswer
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import InterimReported, OutcomeReported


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
        if not repetition_rules.is_final(outcome):
            await self.append(self.build_unreported_entry(outcome.call_id, outcome))
        elif not self.is_caller_cancelled and self._may_follow_interim_outcome(call_result):
            await self.append(OutcomeReported(outcome.call_id, self.services.agent, self.request.note))

    def _may_follow_interim_outcome(self, call_result: CallResult) -> bool:
        """Whether an earlier request may have left with one. Only aborted and `in_doubt="finish"` calls have them."""
        is_aborted = not isinstance(call_result.outcome, Committed | Failed)
        was_run_by_other_request = call_result.run is None
        was_accepted_after_abort = isinstance(call_result.outcome, KeptAnswer | Kept)
        return (was_run_by_other_request or was_accepted_after_abort) and (is_aborted or self.request.tool.finishes)

    def build_unreported_entry(self, call_id: str, outcome: RunOutcome | None = None) -> InterimReported:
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
            says_not_done=effect in NOT_DONE and not self.is_caller_cancelled,
        )

    async def append(self, entry: InterimReported | OutcomeReported) -> None:
        if self.request.conversation is not None:
            conversation = self.services.call_log.ledger(ledgers.conversation(self.request.conversation))
            await conversation.append(entry, keep_ms=self.request.tool.quiet_ms)
