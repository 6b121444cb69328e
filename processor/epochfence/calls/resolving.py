"""Find an agent's calls in doubt, and report on them. `clients/resolver.py` has the rules of a report.

A fenced call differs from a plain one in three ways:

1. It may be retried or kept by any replica, so a report first settles its outcome in the ledger of its attempts.
2. Its success can be withdrawn, as when a job fails after its 202. That is recorded like an undo by hand.
3. It may have inner calls. A report says nothing about those, so a no is refused while one may have an effect.
"""

from typing import NamedTuple
from uuid import UUID

from epochfence.calls import ledgers
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.call_states import OpenedState, has_no_effect, to_call_ref
from epochfence.calls.finishing.opened_call import to_recovery_options
from epochfence.calls.finishing.rules import resend_at_ms
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.ledgers.holds import withheld_flag
from epochfence.calls.request import Services
from epochfence.calls.rollback.settling import fetch_result_ms
from epochfence.calls.rollback.undo_targets import SuccessfulCall
from epochfence.calls.rollback.undone_by_hand import record_undone
from epochfence.clients.connections.interface import as_log_reader
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Kept, KeptAnswer, Permit
from epochfence.clients.resolver import ContradictionError, Landing, Resolver, TooEarlyError
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.conventions.relations import CONVERSATION_LABEL, RESUMED_FROM_LABEL
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.call_names import CallRef, derive_call_uuid, fit_into_label

_RETRY_AFTER_S = 1.0


class UnknownCallError(EpochfenceError):
    """No call of this agent and tenant has this id or UUID. Another tenant's call reads the same."""


class Doubt(NamedTuple):
    call: ToolCall
    uuid: str
    lands_until_ms: int


class Doubts:
    """The calls of one agent and tenant."""

    def __init__(self, services: Services, tenant: str | None) -> None:
        self._services = services
        self._call_log = services.call_log
        self._index = services.open_calls.index
        self._tenant = tenant

    async def fetch_all(self, conversation: str | None) -> list[Doubt]:
        """Return the calls that were given up, and that no undo will end. Oldest first."""
        if conversation is None:
            await self._services.wait_until_current()
            call_ids = await self._index.list_given_up_ids(as_log_reader(self._call_log.connection))
        else:
            records = await self._call_log.ledger(ledgers.conversation(conversation)).fetch_records()
            call_ids = [one.entry.call_id for one in records if isinstance(one.entry, ledgers.CallRequested)]
        doubts = []
        for call_id in dict.fromkeys(call_ids):
            state = await self._call_log.fetch_state(call_id)
            if not isinstance(state, Compensating | Escalated) or isinstance(state, Kept):
                continue
            call = await self._fetch_own_call(state)
            if call is None:
                continue
            if conversation is not None and call.labels.get(CONVERSATION_LABEL) != fit_into_label(conversation):
                continue
            if doubt := await FencedResolver(self._services, call, state, self._call_log.source).fetch_doubt(state):
                doubts.append(doubt)
        return sorted(doubts, key=lambda doubt: doubt.call.occurred_at_ms)

    async def create_resolver(self, id_or_uuid: str, by: str) -> "FencedResolver":
        """It never follows a key to its newest run, because a redelivered no must not end the retry."""
        call_id = await self._find_by_uuid(id_or_uuid.lower()) if _is_uuid(id_or_uuid) else id_or_uuid
        state = await self._call_log.fetch_state(call_id) if call_id else None
        if state is None or isinstance(state, Cancelled) or (call := await self._fetch_own_call(state)) is None:
            raise UnknownCallError(f"there is no call {id_or_uuid!r:.80}. Pass its call_id or its UUID")
        return FencedResolver(self._services, call, state, by)

    async def _find_by_uuid(self, uuid: str) -> str | None:
        await self._services.wait_until_current()
        return await self._index.find(as_log_reader(self._call_log.connection), uuid)

    async def _fetch_own_call(self, state: OpenedState) -> ToolCall | None:
        call = await self._call_log.fetch_tool_call(*to_call_ref(state))
        is_own = self._index.is_own(call.call_id, call.tool)
        if not is_own or await self._services.tenants.is_foreign(state, self._tenant):
            return None
        return call


def _is_uuid(text: str) -> bool:
    try:
        return str(UUID(text)) == text.lower()
    except ValueError:
        return False


class FencedResolver(Resolver):
    def __init__(self, services: Services, call: ToolCall, state: OpenedState, by: str) -> None:
        self.call = call
        self._ref: CallRef = to_call_ref(state)
        self._services = services
        self._call_log = call_log = services.call_log
        self._tool = tool = services.open_calls.tools[call.tool]
        self._finishes = uses_forward_recovery(call.labels)
        super().__init__(
            call_log.connection,
            call.call_id,
            by,
            has_undo=tool.undo is not None,
            settle_ms=tool.settle_ms,
            answer_timeout_ms=call_log.answer_timeout_ms,
        )

    async def fetch_doubt(self, state: OpenedState) -> Doubt | None:
        is_decided = (await self._read_attempts()).outcome in (AttemptOutcome.KEPT, AttemptOutcome.NO_EFFECT)
        if is_decided or await self._may_be_undone(state):
            return None
        landing = await self._fetch_landing(state, await self._fetch_history())
        return Doubt(self.call, derive_call_uuid(self.call.idempotency_key or str(self._ref)), landing.until_ms)

    async def did_not_happen(self) -> None:
        for inner in await self._fetch_inner_calls():
            if await self._call_log.may_have_effect(inner.call_id):
                raise ContradictionError(
                    f"its inner call {inner.call_id!r} may have an effect. Undo that call, or report on it first"
                )
        await super().did_not_happen()

    async def _fetch_inner_calls(self) -> list[ledgers.NestedCallEntry]:
        owner = self.call.labels.get(RESUMED_FROM_LABEL, str(self._ref))
        return [record.entry for record in await self._call_log.ledger(ledgers.nested_calls(owner)).fetch_records()]

    # ---- attempts ----------------------------------------------------------------------------------------------------

    def _open_ledger(self, opened_ms: int | None = None) -> AttemptLedger:
        timeout_ms, longest_ms = self._tool.timeouts_of(self.call.timeout_ms)
        initial = initial_attempts(opened_ms or self.call.occurred_at_ms, timeout_ms if self._finishes else longest_ms)
        return AttemptLedger(self._call_log, self._ref, initial, uses_forward_recovery=self._finishes)

    async def _read_attempts(self) -> Attempts:
        return (await self._open_ledger().read()).attempts

    async def _count_attempts(self, state: OpenedState) -> int:
        return (await self._read_attempts()).started_count

    async def _may_be_undone(self, state: OpenedState) -> bool:
        if self._finishes and (await self._read_attempts()).outcome in (None, AttemptOutcome.KEPT):
            return False
        return self._has_undo or bool(await self._fetch_inner_calls())

    async def _fetch_landing(self, state: OpenedState, history: list[CommittedDecision]) -> Landing:
        opened_ms = history[0].timestamp_ms if history[0].decision.opens_call else None
        attempts = (await self._open_ledger(opened_ms).read()).attempts
        ends_ms = [one.timestamp_ms + self._settle_ms for one in history if one.decision.outcome is Outcome.UNKNOWN]
        if self._finishes:  # its ledger has the end of each attempt
            ends_ms = []
        if self._services.open_calls.is_tool_running(self._call_id):
            ends_ms.append(self._call_log.latest_now_ms() + max(self._settle_ms, round(_RETRY_AFTER_S * 1000)))
        until_ms = max([resend_at_ms(to_recovery_options(self._tool), attempts), *ends_ms])
        return Landing(until_ms, attempts.started_count)

    async def _stop_attempts(self, state: OpenedState, checked_attempts: int) -> None:
        if not self._finishes:
            return
        attempts = await self._open_ledger().update(lambda now: attempt_state.mark_no_effect(now, checked_attempts))
        if attempts.outcome is AttemptOutcome.KEPT:
            raise ContradictionError("the call has a late success")
        if attempts.started_count != checked_attempts:
            raise TooEarlyError(_RETRY_AFTER_S)

    # ---- it happened -------------------------------------------------------------------------------------------------

    async def _require_no_pending_answer(self, state: OpenedState) -> None:
        """A tool may hang for any time, so its answer is not waited for."""
        if (await self._read_attempts()).outcome is AttemptOutcome.NO_EFFECT:
            raise ContradictionError("the call is recorded as having no effect, and may have been made again")

    async def _accept_result(self, state: OpenedState, result_seq: int) -> int | None:
        """A rollback withholds a call's result, so repeats of a success would read that it was not done."""
        if self._finishes:
            ledger = self._open_ledger()
            attempts = await ledger.update(lambda now: attempt_state.set_outcome(now, AttemptOutcome.KEPT, result_seq))
            if attempts.outcome is AttemptOutcome.KEPT:
                return attempts.result_seq
            await self._require_no_undo(state)
            await self._require_no_pending_answer(state)
            if attempts.outcome is AttemptOutcome.ROLLED_BACK:
                return None
        return None if await self._call_log.ledger(withheld_flag(self._ref)).is_closed() else result_seq

    async def _require_standing(self, success: Committed) -> None:
        undo = (await self._call_log.fetch_with_undo(success)).undo
        if undo is not None and not isinstance(undo, Kept):
            raise ContradictionError("the call is undone or recorded as having no effect, and may have been made again")

    # ---- a success that did not happen -------------------------------------------------------------------------------

    async def _withdraw_success(self, success: Committed) -> None:
        undo = (await self._call_log.fetch_with_undo(success)).undo
        if has_no_effect(undo):
            return
        if isinstance(undo, Kept):
            raise ContradictionError("the call's effect is recorded as kept")
        if isinstance(success, KeptAnswer) and not self._tool.settles_after_answer:
            raise ContradictionError(  # the reporter may have looked while the call was still listed as in doubt
                "the call was in doubt, and has succeeded since. If its tool's answer only accepts a job, declare "
                "deferred=True"
            )
        attempts = await self._read_attempts()
        until_ms = attempts.lands_until_ms  # of an earlier attempt, or of one whose result was recovered
        if self._tool.settles_after_answer:
            until_ms = max(until_ms, await fetch_result_ms(self._call_log, success) + self._settle_ms)
        await self._require_no_yes(success)  # first, because no later look could change that
        await self._require_past(success, until_ms)
        await self._store_report(success, happened=False, attempts=attempts.started_count)
        if undo is None or isinstance(undo, Permit):  # a Permit: another report is under way, or has crashed
            await record_undone(self._call_log, SuccessfulCall(success, self.call), "it did not happen", self._by)
        elif isinstance(undo, Escalated) or not self._has_undo:
            await self._close_without_effect(undo.call_id)
