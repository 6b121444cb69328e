"""Decide whether a request returns the outcome that it found in the log, or runs the tool again.

A booking is requested a second time, with the same deduplication key or by an agent that replays a message after a
crash. Each time that the booking is made is a *run*, logged under a call_id of its own. The outcome of the earlier run
decides what the second request does:

    Committed      it succeeded              return its result, unless it has been rolled back
                   and has since expired     open the same call_id again
    Failed         it had no effect          advance to the next run
    Compensating   it is being undone        wait for the undo, and decide again (*)
    Compensated    it was undone             advance (*)
    Cancelled      it never opened           advance (*)
    Escalated      an operator must check    return that outcome, unless it is resent (`resend_offers.py`)

    (*) only if the call `may_rerun`, as one with a key may. Otherwise return that outcome. Without a key, it takes
        forward recovery, which tries to complete a timed-out run instead of undoing it.

There is one exception to advancing. Say hotel A failed, and the same *step* (model message) went on to book hotel B.
A replay of that step must not book A too, so after such a *later effect* it gets A's failure again.

A success stays `Committed`. It is rolled back by a separate *undo call*, to whose state the table then applies.
Requests with the same key share one success, so each acquires a *hold* on it, which keeps others from rolling it back.
"""

from dataclasses import replace

from epochfence.calls import ledgers, undo_refusals
from epochfence.calls.admission import CancellableWait
from epochfence.calls.attempts.attempt_ledger import read_attempt_outcome
from epochfence.calls.call_log import CallLog, TypedLedger
from epochfence.calls.call_states import CallState, OpenedState, to_call_ref
from epochfence.calls.finishing.opened_call import to_recovery_options
from epochfence.calls.finishing.rules import can_rerun
from epochfence.calls.keys.identity import Identity
from epochfence.calls.ledgers import CallRequested, ConversationEntry
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.reruns import repetition_rules
from epochfence.calls.reruns.repetition_rules import EarlierRun, RunAction, RunOutcome
from epochfence.calls.reruns.run_sequence import RunSequence
from epochfence.calls.rollback.holding import TakenBackInPartError
from epochfence.calls.run_state import ExecutionPhase
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Escalated, Failed, Permit
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import fit_into_label, to_undo_id

_MAX_CLOCK_SKEW_MS = 60_000


class OutcomeReuse:
    """Loads the facts that `choose_action` needs to apply the table, and acts on its choice for one request."""

    def __init__(self, services: Services, request: Request, runs: RunSequence, wait: CancellableWait) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._runs = runs
        self._wait_for_others = wait

    async def accept_or_advance_to_next_run(self, result: CallResult, *, has_created_run: bool) -> CallResult | None:
        """Return the caller's result, or None after advancing `runs` to the call_id that the request must try next.

        A request that has created the run in the log got the first hold by doing so.
        """
        if await self._try_accept_own_result(result, has_hold=has_created_run):
            return result
        earlier = await self._wait_until_decidable(result.outcome)
        action = repetition_rules.choose_action(earlier)
        has_caller_left = self._wait_for_others.is_cancelled  # then nobody wants another run
        if action is not RunAction.RETURN_OUTCOME and not has_caller_left:
            await self._runs.advance(action, earlier)
            return None
        caller_outcome = await self._load_caller_outcome(earlier)
        self._record_permanent_failure(earlier)
        return CallResult(caller_outcome, None)

    async def advance_if_resent(self, state: CallState) -> bool:
        """Leave a key's escalated run if another request has resent it, or if this one may. Return whether it did."""
        if not self._request.tool.allows_resend or not isinstance(state, Escalated):
            return False
        await self._runs.load_newest_number()
        has_newer_run = self._runs.newest_stored_number > self._runs.number
        if not has_newer_run and not await self._may_resend(state):
            return False
        await self._runs.advance(RunAction.NEXT_RUN, EarlierRun(state))
        return True

    async def _may_resend(self, state: Escalated) -> bool:
        request, detector = self._request, self._services.duplicate_calls
        if self._wait_for_others.is_cancelled:
            return False
        if request.conversation is None:
            has_read_offer = request.has_read_resend_offer is not None and request.has_read_resend_offer(state.call_id)
        else:
            offers = await detector.fetch_resend_offers(request.conversation)
            has_read_offer = offers.follows_offer(request.reply_id, state.call_id)
        return has_read_offer and await detector.is_ready_for_resend(state, request.tool)

    async def _try_accept_own_result(self, result: CallResult, *, has_hold: bool) -> bool:
        """A request that ran the tool itself skips the table, unless a rollback keeps it from holding its success."""
        outcome, execution = result
        if execution is None:  # this request only joined the run
            return False
        has_started = execution.phase is not ExecutionPhase.NOT_STARTED
        if not repetition_rules.can_starter_return_outcome(outcome, has_started=has_started):
            return False  # the run failed before its tool started, say because a lock was refused
        if isinstance(outcome, Committed):
            needs_hold = self._runs.has_deduplication_key and not has_hold
            return not needs_hold or await self._try_acquire_hold(outcome)
        may_rerun = self._runs.has_deduplication_key or self._request.tool.finishes
        self._record_permanent_failure(EarlierRun(outcome, may_rerun=may_rerun))
        return True

    async def _wait_until_decidable(self, outcome: RunOutcome) -> EarlierRun:
        """Do the waits and checks that `choose_action` asks for, until it can decide."""
        earlier = await self._hold_and_load_run(outcome)
        while True:
            action = repetition_rules.choose_action(earlier)
            if action is RunAction.WAIT_FOR_UNDO:
                earlier = await self._wait_for_undo(earlier)
            elif action is RunAction.CHECK_STEP:
                earlier = replace(earlier, has_later_effect=await self._has_later_effect(earlier.outcome))
            else:
                return earlier

    async def _hold_and_load_run(self, outcome: RunOutcome) -> EarlierRun:
        """Hold a success that has a key. Load the run's undo call, if any, and whether another run may follow."""
        has_key = self._runs.has_deduplication_key
        if isinstance(outcome, Committed):
            if has_key:
                await self._hold_or_wait_for_undo_call(outcome)
            current_state, undo_call = await self._call_log.fetch_with_undo(outcome)
            return EarlierRun(outcome, undo=undo_call, is_expired=current_state is None, may_rerun=has_key)
        if has_key or isinstance(outcome, Failed | Cancelled) or not self._request.tool.finishes:
            return EarlierRun(outcome, may_rerun=has_key)
        # How forward recovery ended decides whether another run may follow.
        attempt_outcome = await read_attempt_outcome(self._call_log, to_call_ref(outcome))
        return EarlierRun(outcome, may_rerun=can_rerun(to_recovery_options(self._request.tool), attempt_outcome))

    async def _hold_or_wait_for_undo_call(self, success: Committed) -> None:
        """Acquire a hold, or else wait for the rollback's undo call to open.

        If none opens, raise: the call is partly rolled back, so its result can be neither reused nor produced again.
        """
        if await self._try_acquire_hold(success):
            return
        if not await self._call_log.is_still_in_effect(success):
            return  # the undo call exists already, or the call has expired
        if self._request.tool.undo is None:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        undo_call = await self._wait_for_others.wait_for_state(to_undo_id(success.call_id), _is_opened)
        if not _is_opened(undo_call):
            raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _wait_for_undo(self, earlier: EarlierRun) -> EarlierRun:
        """Wait on the undo call if there is one, or else on the aborted run, and update that one's state."""
        state = await self._wait_for_others.wait_until_settled_or_escalated(earlier.effective_state.call_id)
        if isinstance(state, Committed):  # forward recovery has turned the timed-out run into a success
            return await self._hold_and_load_run(state)
        earlier = replace(earlier, has_waited_for_undo=True)
        if state is None:  # it has expired from the log, so the last known state stands
            return earlier
        if earlier.undo is not None and not isinstance(state, Cancelled):
            return replace(earlier, undo=state)
        assert not isinstance(state, Permit), "an aborted call cannot be open"
        return replace(earlier, outcome=state)

    async def _has_later_effect(self, outcome: RunOutcome) -> bool:
        """Return whether the replayed step went on after this failure, to another call that had an effect."""
        if isinstance(outcome, Cancelled):
            return False
        if not await _has_later_call_with_effect(
            self._call_log, outcome, self._runs.identity, self._request.conversation
        ):
            return False
        # If the call was already made again, this failure is not its last outcome, so the replay must go on.
        runs = self._runs
        if await self._call_log.fetch_state(runs.identity.run_id(runs.number + 1)) is None:
            return True
        skipped = await runs.fetch_last_skipped_run()
        conversation = self._request.conversation
        return skipped is not None and await _has_later_call_with_effect(
            self._call_log, skipped, runs.identity, conversation
        )

    async def _load_caller_outcome(self, earlier: EarlierRun) -> RunOutcome:
        """Report an undone run as escalated if it took effect again afterwards, and a second undo was refused."""
        state = earlier.effective_state
        is_undo_refused = False
        if isinstance(state, Compensated) and state.unsettled:  # a further undo is pending
            is_undo_refused = await undo_refusals.fetch_reason(self._call_log, state) is not None
        return repetition_rules.to_caller_outcome(earlier, is_undo_refused=is_undo_refused)

    async def _try_acquire_hold(self, success: Committed) -> bool:
        """Return False if the rollback of the success has already started."""
        return await self._services.rollback.acquire_hold(success, self._request.conversation, self._request.outer)

    def _record_permanent_failure(self, earlier: EarlierRun) -> None:
        """If another tool made this call, tell that parent when retrying it would only meet the same failure."""
        parent = self._request.outer
        if parent is not None and repetition_rules.is_permanent_failure(earlier):
            parent.failed_nested_ids.add(earlier.outcome.call_id)


def _is_opened(state: CallState | None) -> bool:
    return state is not None and not isinstance(state, Cancelled)


async def _has_later_call_with_effect(
    log: CallLog, failed: OpenedState, identity: Identity, conversation: str | None
) -> bool:
    """Return whether a call made after `failed` in the same step may have an effect."""
    if not identity.step or conversation is None:
        return False
    failed_call = await log.fetch_tool_call(failed.call_id, failed.incarnation)
    label = fit_into_label(conversation)
    if failed_call.labels.get(CONVERSATION_LABEL, label) != label:
        return False  # the step only repeated another conversation's keyed call
    if CONVERSATION_LABEL not in failed_call.labels:
        # Release 0.2.0 listed its calls in no ledger, so check whether the step's next call exists.
        return identity.next_in_step is not None and await log.fetch_state(identity.next_in_step) is not None
    ledger = log.ledger(ledgers.conversation(conversation))
    head = await ledger.fetch_head()
    for call_id in await _read_later_call_ids(ledger, head, failed_call, identity.step):
        state = await log.fetch_state(call_id)
        if isinstance(state, Cancelled | None) or not await log.may_have_effect(call_id):
            continue  # Cancelled means that the call never opened
        call = await log.fetch_tool_call(call_id, state.incarnation)
        if call.occurred_at_ms >= failed_call.occurred_at_ms and call.labels.get(CONVERSATION_LABEL) == label:
            return True
    return False


async def _read_later_call_ids(
    ledger: TypedLedger[ConversationEntry], head: LedgerHead, failed_call: ToolCall, step: str
) -> list[str]:
    """Return the ids of the calls that `step` first requested after `failed_call`."""
    requests: list[CallRequested] = []
    async for record in ledger.iter_newest_first(head):
        if record.at_ms < failed_call.occurred_at_ms - _MAX_CLOCK_SKEW_MS:
            break
        if isinstance(record.entry, CallRequested):
            requests.append(record.entry)
    requests.reverse()
    opening_step = next((request.step for request in requests if request.call_id == failed_call.call_id), None)
    if opening_step != step:  # another step opened the call, and this one only repeated its key
        return []
    ordered_ids = list(dict.fromkeys(request.call_id for request in requests if request.step == step))
    return ordered_ids[ordered_ids.index(failed_call.call_id) + 1 :]
