"""Record in a conversation which outcome a caller received, so that the model gets each final outcome exactly once.

A booking times out, and the model is told that it is being undone, or is "in progress" if the tool `finishes` such
calls (forward recovery). That outcome is only *interim*, and `InterimReported` makes a later turn report the final one.
If a repeated request delivers the final one first, `OutcomeReported` prevents that report.

`says_not_done` and `expects_escalation` note what the model was told, so that `interim_results.py` does not repeat it.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from epochfence.calls import ledgers
from epochfence.calls.advice.rules import NOT_DONE_EFFECTS, AbortedState, AdviceInputs, ReportedEffect, classify_effect
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.calls.ledgers import CallRequested, InterimReported, OutcomeReported, Repeat
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.reruns.repetition_rules import TAKEN_BACK, RunOutcome, is_final
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Kept, KeptAnswer, Permit
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.wire.call_names import TRANSACTION


@dataclass(frozen=True)
class OutcomeRecorder:
    services: Services
    request: Request
    advice_inputs: AdviceInputs
    """Determines what the message to the model says about an aborted call's effect."""
    is_caller_cancelled: bool

    async def record(self, call_result: CallResult, repeat: Repeat | None = None) -> None:
        outcome = call_result.outcome
        if not _belongs_in_conversation(outcome, has_key=self.request.identity.is_key):
            return
        if not is_final(outcome):
            await self.append(self.build_interim_entry(outcome.call_id, outcome))
        elif not self.is_caller_cancelled and repeat is not None:
            request = self.request
            await self.append(
                OutcomeReported(outcome.call_id, self.services.agent, request.note, repeat, request.tool.name)
            )
        elif not self.is_caller_cancelled and self._may_follow_interim_outcome(call_result):
            await self.append(OutcomeReported(outcome.call_id, self.services.agent, metadata=self.request.note))

    def _may_follow_interim_outcome(self, call_result: CallResult) -> bool:
        """Whether an earlier request for this call may have received an interim outcome."""
        outcome, execution = call_result
        was_kept_after_abort = isinstance(outcome, KeptAnswer | Kept)  # by a late result, or by an operator
        if execution is not None and not was_kept_after_abort:
            return False  # this request ran the tool, and saw the call end
        if isinstance(outcome, Committed | Failed):
            return self.request.tool.finishes  # only forward recovery says "in progress" before a success or failure
        return True  # the call was aborted

    def build_interim_entry(self, call_id: str, outcome: RunOutcome | None = None) -> InterimReported:
        """Build the entry for a caller that got an interim `outcome`. A cancelled caller got none."""
        request, parent = self.request, self.request.outer
        effect = classify_effect(outcome, self.advice_inputs) if isinstance(outcome, AbortedState) else None
        offers_resend = self.advice_inputs.offers_resend and not self.is_caller_cancelled
        return InterimReported(
            call_id,
            request.tool.name,
            self.services.agent,
            parent_id=None if parent is None else parent.lineage.call_id,
            metadata=request.note,
            expects_escalation=effect in (ReportedEffect.UNKNOWN, ReportedEffect.ESCALATED),
            says_not_done=effect in NOT_DONE_EFFECTS and not self.is_caller_cancelled,
            resend_offered_in=request.reply_id if offers_resend else None,
        )

    async def append(self, entry: InterimReported | OutcomeReported) -> None:
        if self.request.conversation is not None:
            conversation = self.services.call_log.ledger(ledgers.conversation(self.request.conversation))
            # The entry is needed for as long as the call can still take effect.
            await conversation.append(entry, keep_ms=self.request.tool.quiet_ms)


def _belongs_in_conversation(outcome: RunOutcome, *, has_key: bool) -> bool:
    """A cancelled call never opened, a transaction is no tool call, and a rollback writes its own entry."""
    if isinstance(outcome, Cancelled) or parse_call_kind(outcome.call_id) == TRANSACTION:
        return False
    is_rolled_back_success = not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK
    # Under a key, the rollback may be that of another conversation, which does not know of this request.
    return not is_rolled_back_success or (has_key and not is_final(outcome))


async def record_reported(
    call_log: CallLog, agent: str, conversation: str, reported_calls: Iterable[LoggedCall]
) -> None:
    """Record the outcomes that a later turn has reported in a chat message, and not as the result of a request."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    for reported in reported_calls:
        state = reported.state
        if isinstance(state, Committed | Kept) and uses_forward_recovery(reported.call.labels):
            # This entry ends the deduplication: from here on, an equal request is a new call, and not a retry.
            await ledger.append(OutcomeReported(reported.call.call_id, agent, metadata=None))
        elif not isinstance(state, Permit) and not is_final(state):
            # The outcome can still change, as with "is being undone". Have a later turn report how it ended.
            await ledger.append(_build_interim_entry_for_lost_call(agent, conversation, reported))


def _build_interim_entry_for_lost_call(agent: str, conversation: str, reported: LoggedCall) -> InterimReported:
    """For a call that was lost from the model's history, note what it has now heard, so as not to repeat it."""
    request = ledgers.conversation(conversation).parse(reported.entry)
    assert isinstance(request, CallRequested), "only a missing call is reported in an interim state"
    interim = InterimReported(request.call_id, request.tool, agent, request.parent_id, request.metadata)
    effect = classify_effect(reported.state, reported.facts) if isinstance(reported.state, AbortedState) else None
    is_escalated = effect is ReportedEffect.ESCALATED
    return replace(interim, expects_escalation=is_escalated, says_not_done=effect in NOT_DONE_EFFECTS)
