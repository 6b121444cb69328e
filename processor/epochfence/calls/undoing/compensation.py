"""Remove the effect of an aborted call, even if its request is still on the way to the backend.

`book_trip` calls `book_hotel`, sends a request of its own, and times out. That request may still arrive after the undo.
So the undo runs at once, and again when no request can take effect any more. Each of these is a *stage*.

The processor orders this with a *dispatch*, which each replica's compensator passes to `CompensationRunner.undo`.
Replicas coordinate through *ledgers*, append-only lists in the log. `CompensationAttempt.run` has the steps:

1. `_try_to_keep_effect`: for a tool with `in_doubt="finish"`, recover the result instead of undoing, if possible.
2. `_close_start_ledger`: a stalled process must not start the tool after its undo.
3. `_roll_back_nested_calls`: undo the hotel.
4. `_remove_effect`: run the stages of `book_trip`'s own undo.
5. `_wait_before_ok`: once this returns, the compensator sends the OK that closes the call.

`PersonNeeded` escalates to an operator. `NoAnswer` stops without a report: the `recovery.require_*` checks raise it if
the call has closed, or has a newer dispatch (epoch), as after a late result.
"""

import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial

from epochfence.calls import undo_refusals, used_keys
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.attempt_state import settled_at_ms
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.reconciler import Reconciler
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.request import Services
from epochfence.calls.resource_conflicts import ResourceConflicts
from epochfence.calls.rollback import Rollbacks
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.calls.run_numbers import advance_newest_run
from epochfence.calls.run_state import ExecutionEvent, ExecutionPhase
from epochfence.calls.targets import compute_target
from epochfence.calls.tools import CannotUndoNow, Effect, PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.effect_lookup import EffectLookup
from epochfence.calls.undoing.rules import UndoAction, UndoInputs, UndoStage
from epochfence.calls.undoing.undo_lease import AsyncCallback, UndoLease
from epochfence.calls.undoing.undo_target import UndoTarget, load_aborted_target, load_successful_target
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients import tracing
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Escalated
from epochfence.clients.undo_slots import UndoSlots
from epochfence.protocol.conventions import ledgers, relations
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS, CallRef, StartEntry
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.relations import CLAIMS_LABEL, KEY_LABEL, KEY_RUN_LABEL, is_undo
from epochfence.protocol.conventions.start_election import MAX_START_WINDOW_MS

_PEER_OK_GRACE_MS = 3_000
"""How long to wait for the OK of the process that ran the final undo. A second OK would be flagged as a violation."""
_CAN_UNDO_POLL_MS = 1_000
_MAX_CONCURRENT_UNDOS_PER_TOOL = 64


class CompensationRunner:
    def __init__(
        self, services: Services, tools: dict[str, Tool], recovery: CallRecovery, rollbacks: Rollbacks
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._tools = tools
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots_by_tool = defaultdict[str, UndoSlots](partial(UndoSlots, _MAX_CONCURRENT_UNDOS_PER_TOOL))

    async def undo(self, dispatch: CompensationRun) -> None:
        """Return once the effect is removed. Raises the undo function's own error, PersonNeeded or NoAnswer."""
        try:
            await retry(partial(self._compensate, dispatch))
        except UndoFailedError as failure:
            raise failure.args[0] from None  # it was wrapped so that `retry` cannot mistake it for a log outage
        except PersonNeeded as error:
            call = self._recovery.require_live_call(dispatch)
            if error.reason != ReasonCode.NO_UNDO:
                ref = CallRef(dispatch.call_id, dispatch.token.incarnation)
                await retry(
                    partial(undo_refusals.record_reason, self._call_log, ref, dispatch.token.epoch, error.reason)
                )
            call.is_undo_refused = True
            raise

    async def _compensate(self, dispatch: CompensationRun) -> None:
        if self._recovery.require_due(dispatch).is_escalated:
            refusal = await undo_refusals.fetch_reason(self._call_log, Escalated(dispatch.call_id, *dispatch.token))
            if refusal is not None:  # an earlier attempt raised PersonNeeded
                self._recovery.leave_to_operator(dispatch)  # raises NoAnswer
        if is_undo(dispatch.call_id):
            target = await load_successful_target(self._services, dispatch)
        else:
            target = await load_aborted_target(self._call_log, dispatch)
        tool = self._tools[dispatch.tool]
        slots = self._slots_by_tool[dispatch.tool]
        await CompensationAttempt(self._services, self._recovery, self._rollbacks, slots, dispatch, tool, target).run()


def _has_result(effect: Effect) -> bool:
    return effect.result is not None


async def _require_current_epoch(recovery: CallRecovery, dispatch: CompensationRun) -> None:
    await recovery.wait_until_current()
    recovery.require_live_call(dispatch)


class CompensationAttempt:
    """One attempt, by this replica, to remove the effect of `target`."""

    def __init__(
        self,
        services: Services,
        recovery: CallRecovery,
        rollbacks: Rollbacks,
        slots: UndoSlots,
        dispatch: CompensationRun,
        tool: Tool,
        target: UndoTarget,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots = slots
        self._dispatch = dispatch
        self._tool = tool
        self._target = target
        self._undoes_success = is_undo(dispatch.call_id)
        self._has_resources = CLAIMS_LABEL in target.labels
        self._effect = target.effect.with_pre_start_check(partial(_require_current_epoch, recovery, dispatch))
        self._lookup = EffectLookup(self._call_log, tool)

        # Filled in by steps 1, 2 and 3 respectively.
        self._tool_attempts: Attempts | None = None
        """None for a tool that is never retried."""
        self._start_entry: StartEntry | None = None
        """If the call locks resources: its locks (`claims`), and the old value to restore (`before`)."""
        self._paused_ms = 0
        """How far the call's deadline was extended while its tool waited for nested undos."""

    async def run(self) -> None:
        if uses_forward_recovery(self._target.labels):
            self._tool_attempts = await self._try_to_keep_effect()
        elif self._tool.idempotent:
            ledger = AttemptLedger(self._call_log, self._target.ref, Attempts(), recovers_forward=False)
            self._tool_attempts = await ledger.set_outcome(AttemptOutcome.UNKNOWN)  # no retry can start after this
        tool_run = self._services.open_calls.executions.get(self._dispatch.call_id)
        if tool_run is not None:
            tool_run.apply(ExecutionEvent.ABORTED)
        if self._has_resources:
            self._start_entry = await self._close_start_ledger()
        if self._start_entry is not None:
            self._effect = replace(self._effect, before=self._start_entry.before)
        may_have_started = self._may_have_started()
        lease = self._create_lease()
        kind = parse_call_kind(self._effect.call_id)

        nested_error = None
        # Rollbacks and transactions are logged as calls too. They only group others, and have no effect of their own.
        if kind == relations.ROLLBACK:
            await self._rollbacks.compensate(self._dispatch.call_id, self._dispatch.arguments)
        elif self._target.may_have_nested_calls and (may_have_started or self._target.is_resumed):
            nested_error = await self._roll_back_nested_calls([] if tool_run is None else tool_run.nested_call_ids)
        if may_have_started and kind not in (relations.ROLLBACK, relations.TRANSACTION):
            await self._remove_effect(lease)
        if nested_error is not None:
            # The escalation is recorded in the lease's ledger, so the release must be written first.
            await lease.wait_for_release()
            raise nested_error
        await self._wait_before_ok(lease)

    def _create_lease(self) -> UndoLease:
        """Create the lease that lets one replica at a time run a stage, after locking the call's resources again."""
        claim_resources = None
        if self._start_entry is not None and self._start_entry.claims:
            claim_resources = partial(self._claim_resources, self._start_entry)
        return UndoLease(self._call_log, self._recovery, self._slots, self._dispatch, self._tool, claim_resources)

    async def _claim_resources(self, start: StartEntry) -> None:
        undo_ref = CallRef(self._dispatch.call_id, self._dispatch.token.incarnation)
        await ResourceConflicts(self._services.call_log).claim_for_undo(
            self._services.resources, undo_ref, self._target.ref, start.claims, self._tool.effect_window_ms
        )
        await _require_current_epoch(self._recovery, self._dispatch)

    def _opened_ms(self, call: UnfinishedCall) -> int:
        """Return when the target was opened on the log's clock, or an upper bound if that is unknown."""
        if call.opened_at_ms is None or self._undoes_success:  # `call` would be the undo call
            return self._target.occurred_ms + MAX_START_WINDOW_MS
        return call.opened_at_ms

    # ---- steps 1 to 3: before the call's own undo --------------------------------------------------------------------

    async def _try_to_keep_effect(self) -> Attempts:
        """Raises NoAnswer if the effect is kept. A success that is being rolled back never is."""
        call = self._recovery.require_live_call(self._dispatch)
        timeout_ms, _ = call.timeouts_ms
        ledger = AttemptLedger(self._call_log, self._target.ref, initial_attempts(self._opened_ms(call), timeout_ms))
        if self._undoes_success:
            return (await ledger.read()).attempts
        opened = OpenedCall(self._call_log, self._tool, self._target.ref, ledger, self._has_resources)
        open_calls = self._services.open_calls
        reconciler = Reconciler(self._recovery, open_calls, opened, self._dispatch, self._target.nested_ledger_id)
        return await reconciler.reconcile(self._effect)

    async def _close_start_ledger(self) -> StartEntry | None:
        """Keep the tool from starting, and return its entry if it already has.

        A tool that locks resources must append to this ledger before it starts, which fails once it is closed.
        """
        start_ledger = self._call_log.ledger(ledgers.tool_start(self._target.ref))
        start = await start_ledger.read_newest_record(await start_ledger.close(keep_ms=UNDO_KEEP_MS))
        if start is not None:
            return start.entry
        if _has_result(self._effect) or self._may_have_expired():  # an expired ledger is empty too
            raise PersonNeeded("the log has forgotten the state before the call")
        return None

    def _may_have_started(self) -> bool:
        if self._has_resources and self._start_entry is None:
            return False
        return self._get_local_phase() is not ExecutionPhase.NOT_STARTED

    def _get_local_phase(self) -> ExecutionPhase | None:
        """Return the tool's phase if this process ran its only attempt, otherwise None."""
        tool_run = self._services.open_calls.executions.get(self._dispatch.call_id)
        has_several_attempts = self._tool_attempts is not None and self._tool_attempts.started_count > 1
        return None if tool_run is None or has_several_attempts else tool_run.phase

    def _may_have_expired(self) -> bool:
        """Ledgers last for the log's retention plus `effect_window_ms`."""
        age_ms = self._call_log.now_ms() - self._target.occurred_ms
        return age_ms > self._call_log.info.guaranteed_retention_ms + self._tool.effect_window_ms

    async def _roll_back_nested_calls(self, local_call_ids: list[str]) -> PersonNeeded | None:
        """Undo the nested calls. Return the error to escalate with if one of them cannot be undone."""
        call = self._services.open_calls.calls.get(self._dispatch.call_id)
        # A nested undo that was escalated gets one more try, because this call's own undo may since have removed what
        # blocked it. Further tries would only repeat the alerts.
        retry_refused = call is None or not call.is_undo_refused or call.undo_failures <= 1
        parent = RollbackParent(self._target.ref, self._target.nested_ledger_id, is_resumed=self._target.is_resumed)
        executor = self._services.rollback
        nested = await executor.roll_back_nested_calls(parent, local_call_ids, retry_refused=retry_refused)
        is_transaction = parse_call_kind(self._effect.call_id) == relations.TRANSACTION
        if nested.is_empty and is_transaction and self._may_have_expired():
            return PersonNeeded("the log has forgotten its calls")
        if not nested.is_empty and not self._undoes_success:
            heartbeat = await self._call_log.ledger(ledgers.heartbeats(self._target.ref)).fetch_newest_entry()
            self._paused_ms = 0 if heartbeat is None else heartbeat.paused_ms
        return nested.error

    # ---- step 4: undo the call's own effect --------------------------------------------------------------------------

    async def _remove_effect(self, lease: UndoLease) -> None:
        completed_stage = 0
        while True:
            step = rules.next_step(self._build_inputs(completed_stage))
            if step.action is UndoAction.DONE:
                return
            if step.action is UndoAction.ESCALATE:
                raise PersonNeeded(ReasonCode.NO_UNDO.value)
            await self._require_no_later_duplicate()
            if step.action is UndoAction.WAIT:
                await self._recovery.wait_for_change(self._dispatch, step.until_ms, step.final_stage_ms)
            elif step.action is UndoAction.LOOKUP:
                await self._lookup.poll(self._effect)
            elif await self._try_stage(lease, step.stage):
                completed_stage = step.stage

    def _build_inputs(self, completed_stage: int) -> UndoInputs:
        """Collect the facts from which `rules` schedules the stages. For a tool that has not returned, typically:

            opened ..... aborted ..... deadline ..... deadline + settle
                         first stage   last request   final stage: that request has taken effect, or never will

        Until the abort, each heartbeat restarts the timeout, up to `max_timeout`. Hence the deadline's two bounds.
        `linger_ms` delays the first stage, to give a running tool time to return.
        """
        call = self._recovery.require_live_call(self._dispatch)
        tool = self._tool
        aborted_ms = call.aborted_at_ms or 0
        timeout_ms, max_timeout_ms = call.timeouts_ms
        deadline_ms = min(self._opened_ms(call) + max_timeout_ms + self._paused_ms, aborted_ms + timeout_ms)
        inputs = UndoInputs(
            now_ms=self._call_log.now_ms(),
            has_undo=tool.undo is not None,
            has_lookup=tool.lookup is not None,
            settle_ms=tool.settle_ms,
            deadline_ms=deadline_ms,
            linger_until_ms=min(deadline_ms, aborted_ms) + tool.linger_ms if tool.linger_ms else 0,
            tool_ended_ms=call.last_result_at_ms,
            has_result=_has_result(self._effect),
            settles_after_result=tool.settles_after_answer and not self._undoes_success,
            had_no_effect=call.had_no_effect or self._get_local_phase() is ExecutionPhase.NO_EFFECT,
            is_effect_found=self._lookup.is_effect_found,
            next_lookup_ms=self._lookup.next_poll_ms,
            completed_stage=completed_stage,
            head_start_ms=self._recovery.head_start_ms(call),
        )
        return inputs if self._tool_attempts is None else self._adjust_for_attempts(inputs, self._tool_attempts)

    def _adjust_for_attempts(self, inputs: UndoInputs, attempts: Attempts) -> UndoInputs:
        """Allow for retries: one attempt's result or failure does not stop another's request from taking effect."""
        if self._have_all_attempts_failed(attempts):
            inputs = replace(inputs, had_no_effect=True)
        effect_possible_until_ms = attempts.lands_until_ms
        if uses_forward_recovery(self._target.labels):
            inputs = replace(inputs, deadline_ms=0)  # `attempts` covers the deadlines of all of them
            effect_possible_until_ms = settled_at_ms(attempts, inputs.settle_ms)
        may_be_in_flight = not inputs.has_result or (attempts.started_count > 1 and self._tool.idempotent)
        return replace(inputs, other_attempts_land_ms=effect_possible_until_ms if may_be_in_flight else 0)

    def _have_all_attempts_failed(self, attempts: Attempts) -> bool:
        is_one_failure_enough = not uses_forward_recovery(self._target.labels) and attempts.started_count == 1
        if is_one_failure_enough and self._recovery.require_live_call(self._dispatch).has_failed_late:
            return True
        return attempts.outcome is AttemptOutcome.NO_EFFECT and not self._is_caused_by_late_result()

    def _is_caused_by_late_result(self) -> bool:
        """The initial idempotency key ends in ":compensate", and only a late Result replaces it."""
        return not self._dispatch.idempotency_key.endswith(":compensate")

    async def _require_no_expired_duplicate(self) -> None:
        """Raise PersonNeeded if an expired call sent the same idempotency key: the undo could remove its effect."""
        has_keyed_undo = KEY_LABEL in self._target.labels and self._tool.undo is not None
        if has_keyed_undo and await used_keys.has_earlier_effect(self._call_log, self._target.ref):
            raise PersonNeeded(used_keys.UNDO_REFUSAL_REASON)

    async def _require_no_later_duplicate(self) -> None:
        """Raise PersonNeeded if undoing a late result could remove the effect of a later identical call.

        Say "book seat 12" was undone, and a new call booked it again. Another undo would cancel the new booking.
        """
        dispatch = self._dispatch
        if self._has_resources or self._undoes_success or not self._is_caused_by_late_result():
            return  # for a call with resources, `_claim_resources` detects later calls
        dedup_key = compute_target(self._tool, dispatch.arguments)
        if dedup_key is None:
            return
        later_ids = await self._recovery.fetch_duplicates_since(dispatch, dedup_key, self._target.occurred_ms)
        duplicate_ledger = self._call_log.ledger(ledgers.equal_calls(*dedup_key))
        async for record in duplicate_ledger.iter_newest_first(await duplicate_ledger.fetch_head()):
            if record.at_ms < self._target.occurred_ms or record.entry.call_id == dispatch.call_id:
                break
            later_ids.append(record.entry.call_id)
        self._recovery.require_live_call(dispatch)
        for later_id in later_ids:
            if await self._call_log.may_have_effect(later_id) is not False:  # None: the call has expired
                raise PersonNeeded(f"an equal call was made since ({later_id}), and the undo could remove its effect")

    async def _try_stage(self, lease: UndoLease, stage: UndoStage) -> bool:
        """Run a stage. If this process cannot do so now, e.g. without credentials, wait briefly and return False."""
        await self._require_no_expired_duplicate()
        can_undo = self._tool.can_undo
        with suppress(CannotUndoNow):
            if can_undo is None or await can_undo(self._effect, self._dispatch.call_id):
                await lease.complete_stage(stage, partial(self._run_undo, is_last=stage is UndoStage.FINAL))
                return True
        await self._recovery.wait_for_change(self._dispatch, self._call_log.now_ms() + _CAN_UNDO_POLL_MS, math.inf)
        return False

    async def _run_undo(self, final_check: AsyncCallback, *, is_last: bool) -> None:
        tool = self._tool
        effect = replace(self._effect, is_last=is_last)
        with tracing.span("undo", tool.name, call_labels=self._target.labels, call_id=effect.call_id):
            try:
                effect = await self._lookup.fill_in_result(effect, self._tool_attempts)
            except NoEffect:
                return
            if tool.undo is None:
                if _has_result(effect):
                    raise PersonNeeded(ReasonCode.NO_UNDO.value)
                return
            await final_check()
            try:
                await tool.undo(effect.with_pre_start_check(final_check))
            except PersonNeeded:
                if is_last:  # otherwise the final stage may still succeed
                    raise

    # ---- step 5: report OK -------------------------------------------------------------------------------------------

    async def _wait_before_ok(self, lease: UndoLease) -> None:
        """Wait until it is safe to send the OK. The process that ran the final stage goes first."""
        await lease.complete_stage(UndoStage.FINAL, undo=None)  # if no undo ran, this picks that process
        if self._start_entry is not None:
            await lease.wait_for_release()  # the next call on the resource would wait for an unreleased lease
            # A request from a failed undo attempt may still take effect.
            await self._sleep_until(lease.in_doubt_until_ms)
        labels = self._target.labels
        # Free the deduplication key, so that the next request with it runs the tool again.
        if KEY_LABEL in labels:
            await advance_newest_run(self._call_log, labels[KEY_LABEL], int(labels[KEY_RUN_LABEL]) + 1)
        if not lease.ran_final_stage:
            await self._sleep_until(self._call_log.now_ms() + _PEER_OK_GRACE_MS)
        self._recovery.require_live_call(self._dispatch)

    async def _sleep_until(self, until_ms: int) -> None:
        while self._call_log.now_ms() < until_ms:
            await self._recovery.wait_for_change(self._dispatch, until_ms)
