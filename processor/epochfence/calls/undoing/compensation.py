"""Runs a call's compensation, from the processor's dispatch to the OK that closes the call.

1. For an `in_doubt="finish"` call, first try to recover its result (`Reconciler`). If that works, nothing is undone.
2. Close the call's ledgers, so that neither its tool nor a nested call can start any more.
3. Roll back its nested calls, newest first.
4. Run the tool's undo as scheduled by `rules`. The compensation stays open while a request may still take effect. A
   late result starts a new epoch, whose compensation takes over.

Example: `book_trip` calls `book_hotel` and then times out. The hotel is undone first. The undo of `book_trip` runs
next, and once more when its request can no longer take effect. Each of these is a *stage*. Only then is the OK sent.

A successful call cannot be changed, so it is rolled back by compensating a separate *undo call*. Raising `PersonNeeded`
escalates to an operator. Raising `NoAnswer` ends the attempt without reporting anything.
"""

import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from epochfence.calls import used_keys
from epochfence.calls.call_log import UNDO_KEEP_MS, CallLog, parse_call_kind
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.opened_call import OpenedCall, compute_backoff_ms
from epochfence.calls.finishing.reconciler import Reconciler
from epochfence.calls.finishing.rules import settled_at_ms
from epochfence.calls.identity import advance_newest_run
from epochfence.calls.labels import get_user_labels
from epochfence.calls.open_calls import UnfinishedCall, compute_target
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.request import Services
from epochfence.calls.rollback import NotUndoneReason, Rollbacks
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.calls.run_state import RunEvent, RunPhase
from epochfence.calls.tools import CannotUndoNow, Effect, PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.rules import UndoAction, UndoInputs, UndoStage
from epochfence.calls.undoing.undo_lease import AsyncCallback, UndoLease
from epochfence.clients import tracing
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Escalated
from epochfence.clients.token import FenceToken
from epochfence.clients.undo_slots import UndoSlots
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers, relations
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.ledgers import CallRef, StartEntry
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.relations import CLAIMS_LABEL, KEY_LABEL, KEY_RUN_LABEL, LINEAGE_LABEL, is_undo
from epochfence.protocol.conventions.start_election import MAX_START_WINDOW_MS
from epochfence.system.asyncio_compat import timeout

_PEER_OK_GRACE_MS = 3_000
"""How long to wait for the OK of the process that ran the final undo. A second OK would be flagged as a violation."""
_CAN_UNDO_POLL_MS = 1_000
_MAX_CONCURRENT_UNDOS_PER_TOOL = 64


@dataclass(frozen=True, slots=True)
class UndoTarget:
    """The call whose effect is removed: the aborted call itself, or the successful call behind an undo call."""

    ref: CallRef
    effect: Effect
    labels: dict[str, str]
    occurred_ms: int
    may_have_nested_calls: bool = True

    @property
    def lineage(self) -> str:
        """The id of the ledger that lists this call's nested calls."""
        return self.labels.get(LINEAGE_LABEL, str(self.ref))


class CompensationRunner:
    """Runs the compensations of an agent's tools. The compensator calls `undo` for each dispatch."""

    def __init__(
        self, services: Services, tools: dict[str, Tool], recovery: CallRecovery, rollbacks: Rollbacks
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._tools = tools
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots_by_tool = defaultdict[str, UndoSlots](partial(UndoSlots, _MAX_CONCURRENT_UNDOS_PER_TOOL))

    async def undo(self, run: CompensationRun) -> None:
        """Return once the effect is removed. Raises the undo function's own error, PersonNeeded or NoAnswer."""
        try:
            await retry(partial(self._compensate, run))
        except UndoFailedError as failure:
            raise failure.args[0] from None  # it was wrapped so that `retry` cannot mistake it for a log outage
        except PersonNeeded as error:
            call = self._recovery.require_live_call(run)
            if error.reason != ReasonCode.NO_UNDO:
                compensated_ref = CallRef(run.call_id, run.token.incarnation)
                await retry(partial(self._call_log.record_undo_refusal, compensated_ref, run.token.epoch, error.reason))
            call.is_undo_refused = True
            raise

    async def _compensate(self, run: CompensationRun) -> None:
        is_escalated = self._recovery.require_due(run).is_escalated
        if is_escalated and await self._call_log.fetch_undo_refusal(Escalated(run.call_id, *run.token)) is not None:
            self._recovery.leave_to_operator(run)  # raises NoAnswer
        if is_undo(run.call_id):
            target = await self._load_successful_target(run)
        else:
            target = await _load_aborted_target(self._call_log, run)
        tool = self._tools[run.tool]
        slots = self._slots_by_tool[run.tool]
        await CompensationAttempt(self._services, self._recovery, self._rollbacks, slots, run, tool, target).run()

    async def _load_successful_target(self, run: CompensationRun) -> UndoTarget:
        success = await self._services.rollback.find_undo_target(CallRef(run.call_id, run.token.incarnation))
        if success is None:
            raise PersonNeeded(NotUndoneReason.EXPIRED.value)
        state, call, may_have_nested_calls = success
        # A backend's FenceGuard compares tokens per call_id, so the undo's must be higher than the original call's.
        token = FenceToken(state.incarnation, state.epoch + run.token.epoch)
        effect = _build_effect(replace(run, call_id=state.call_id, token=token, evidence=state.payload), call.labels)
        ref = CallRef(state.call_id, state.incarnation)
        return UndoTarget(ref, effect, call.labels, call.occurred_at_ms, may_have_nested_calls)


async def _load_aborted_target(call_log: CallLog, run: CompensationRun) -> UndoTarget:
    """Raises PersonNeeded if the ToolCall is unreadable: only it shows whether there is a saved state to restore."""
    ref = CallRef(run.call_id, run.token.incarnation)
    try:
        call = await call_log.fetch_tool_call(*ref)
    except LogError:
        raise PersonNeeded("the event that opened the call cannot be read any more") from None
    return UndoTarget(ref, _build_effect(run, call.labels), call.labels, call.occurred_at_ms)


def _build_effect(run: CompensationRun, labels: dict[str, str]) -> Effect:
    """Build the argument for the tool's undo. `_close_start_ledger` fills in `before` later."""
    key = run.call_idempotency_key
    arguments = run.arguments or b""
    labels = get_user_labels(labels)
    return Effect(run.call_id, arguments, key, answer=run.evidence, before=None, labels=labels, is_last=True, run=run)


async def _require_current_epoch(recovery: CallRecovery, run: CompensationRun) -> None:
    """Raise NoAnswer if an operator has closed the call or a newer epoch has taken over."""
    await recovery.wait_until_current()
    recovery.require_live_call(run)


class CompensationAttempt:
    """One attempt to remove the effect of `target`. `run` is the dispatched undo; a `local_run` is the tool's run."""

    def __init__(
        self,
        services: Services,
        recovery: CallRecovery,
        rollbacks: Rollbacks,
        slots: UndoSlots,
        run: CompensationRun,
        tool: Tool,
        target: UndoTarget,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots = slots
        self._run = run
        self._tool = tool
        self._target = target
        self._effect = replace(target.effect, check_last=partial(_require_current_epoch, recovery, run))
        self._start_entry: StartEntry | None = None
        """The resource claims and saved previous state, if the call has resources."""
        self._attempts: Attempts | None = None
        """The final state of the tool's attempts, if it can have more than one."""
        self._paused_ms = 0
        """How far the call's deadline was extended while its tool waited for nested undos."""
        self._is_effect_found = False
        self._lookup_count = 0
        self._next_lookup_ms: int | None = 0  # None: no further lookup is scheduled

    async def run(self) -> None:
        """Return when the OK may be sent."""
        if is_finishing(self._target.labels):
            self._attempts = await self._reconcile()
        elif self._tool.idempotent:
            ledger = AttemptLedger(self._call_log, self._target.ref, Attempts(), finishes=False)
            self._attempts = await ledger.set_outcome(AttemptOutcome.DROPPED)  # no new attempt can start after this
        local_run = self._services.open_calls.runs.get(self._run.call_id)
        if local_run is not None:
            local_run.apply(RunEvent.ABORTED)
        has_started = await self._close_start_ledger()
        lease = self._create_lease()
        kind = parse_call_kind(self._effect.call_id)

        # A run that resumes after user input inherits nested calls, so it may have some even if it never started.
        is_resumed = LINEAGE_LABEL in self._target.labels
        nested_error = None
        if kind == relations.ROLLBACK:
            await self._rollbacks.compensate(self._run.call_id, self._run.arguments)
        elif self._target.may_have_nested_calls and (has_started or is_resumed):
            nested_error = await self._roll_back_nested_calls([] if local_run is None else local_run.nested_call_ids)
        if has_started and kind not in (relations.ROLLBACK, relations.TRANSACTION):  # these have no effect of their own
            await self._remove_effect(lease)
        if nested_error is not None:
            # The escalation is recorded in the same ledger, so the lease release must be written first.
            await lease.wait_for_release()
            raise nested_error
        await self._wait_before_ok(lease)

    def _create_lease(self) -> UndoLease:
        """Create the undo lease. If the call has resources, they are reclaimed before each stage."""
        claim_resources = None
        if self._start_entry is not None and self._start_entry.claims:
            claim_resources = partial(self._claim_resources, self._start_entry)
        return UndoLease(self._call_log, self._recovery, self._slots, self._run, self._tool, claim_resources)

    async def _claim_resources(self, start: StartEntry) -> None:
        """Wait for the call's resources, and claim them. Raises NoAnswer if an operator has closed it meanwhile."""
        undo_ref = CallRef(self._run.call_id, self._run.token.incarnation)
        await self._services.resources.claim_for_undo(undo_ref, self._target.ref, start.claims, self._tool.quiet_ms)
        await _require_current_epoch(self._recovery, self._run)

    def _opened_ms(self, call: UnfinishedCall) -> int:
        """Return when the call was opened on the log's clock, or an upper bound if that is unknown."""
        if call.opened_at_ms is None or is_undo(self._run.call_id):
            return self._target.occurred_ms + MAX_START_WINDOW_MS
        return call.opened_at_ms

    # ---- steps 1 to 3: reconcile, close ledgers, roll back nested calls ----------------------------------------------

    async def _reconcile(self) -> Attempts:
        """Try to recover the result, and return the final attempt state. Raises NoAnswer if the effect is kept."""
        call = self._recovery.require_live_call(self._run)
        timeout_ms, _ = call.timeouts_ms
        ledger = AttemptLedger(self._call_log, self._target.ref, initial_attempts(self._opened_ms(call), timeout_ms))
        if is_undo(self._run.call_id):
            return (await ledger.read()).attempts
        has_resources = CLAIMS_LABEL in self._target.labels
        opened = OpenedCall(self._call_log, self._tool, self._target.ref, ledger, has_resources)
        reconciler = Reconciler(self._recovery, self._services.open_calls, opened, self._run, self._target.lineage)
        return await reconciler.reconcile(self._effect)

    async def _close_start_ledger(self) -> bool:
        """Prevent the tool from starting, and return whether it may already have started.

        Also copy the saved previous state into the effect. Raises PersonNeeded if that state may have expired.
        """
        if CLAIMS_LABEL in self._target.labels:  # only a call with resources has a start ledger
            start_ledger = self._call_log.ledger(ledgers.tool_start(self._target.ref))
            start = await start_ledger.read_newest_record(await start_ledger.close(keep_ms=UNDO_KEEP_MS))
            if start is None and (self._effect.answer is not None or self._may_have_expired()):
                raise PersonNeeded("the log has forgotten the state before the call")
            if start is None:
                return False
            self._start_entry = start.entry
            self._effect = replace(self._effect, before=start.entry.before)
        return self._get_local_phase() is not RunPhase.NOT_STARTED

    def _get_local_phase(self) -> RunPhase | None:
        """Return the tool's phase if this process ran its only attempt, otherwise None."""
        local_run = self._services.open_calls.runs.get(self._run.call_id)
        has_several_attempts = self._attempts is not None and self._attempts.started_count > 1
        return None if local_run is None or has_several_attempts else local_run.phase

    def _may_have_expired(self) -> bool:
        """Whether the call's ledgers may have expired, in which case an empty ledger proves nothing."""
        age_ms = self._call_log.now_ms() - self._target.occurred_ms
        return age_ms > self._call_log.guaranteed_retention_ms + self._tool.quiet_ms

    async def _roll_back_nested_calls(self, local_call_ids: list[str]) -> PersonNeeded | None:
        """Undo the nested calls. Return the error to escalate with if one of them cannot be undone."""
        call = self._services.open_calls.calls.get(self._run.call_id)
        # The first attempt may have removed whatever blocked a nested undo. More retries would only repeat the alerts.
        retry_refused = call is None or not call.is_undo_refused or call.undo_failures <= 1
        parent = RollbackParent(self._target.ref, self._target.lineage, is_resumed=LINEAGE_LABEL in self._target.labels)
        executor = self._services.rollback
        nested = await executor.roll_back_nested_calls(parent, local_call_ids, retry_refused=retry_refused)
        is_transaction = parse_call_kind(self._effect.call_id) == relations.TRANSACTION
        if nested.is_empty and is_transaction and self._may_have_expired():
            return PersonNeeded("the log has forgotten its calls")
        if not nested.is_empty and not is_undo(self._run.call_id):
            heartbeat = await self._call_log.ledger(ledgers.heartbeats(self._target.ref)).fetch_newest_entry()
            self._paused_ms = 0 if heartbeat is None else heartbeat.paused_ms
        return nested.error

    # ---- step 4: undo the call's own effect --------------------------------------------------------------------------

    async def _remove_effect(self, lease: UndoLease) -> None:
        """Wait, look up and undo until the effect is gone. Raises PersonNeeded if that needs an undo the tool lacks."""
        completed_stage = 0
        while True:
            step = rules.next_step(self._build_inputs(completed_stage))
            if step.action is UndoAction.DONE:
                return
            if step.action is UndoAction.ESCALATE:
                raise PersonNeeded(ReasonCode.NO_UNDO.value)
            await self._require_no_later_duplicate()
            if step.action is UndoAction.RUN:
                await self._require_no_expired_duplicate()
            if step.action is UndoAction.WAIT:
                await self._recovery.wait_for_change(self._run, step.until_ms, step.final_stage_ms)
            elif step.action is UndoAction.LOOKUP:
                await self._run_lookup()
            elif await self._try_stage(lease, step.stage):
                completed_stage = step.stage
            else:
                await self._recovery.wait_for_change(self._run, self._call_log.now_ms() + _CAN_UNDO_POLL_MS, math.inf)

    def _build_inputs(self, completed_stage: int) -> UndoInputs:
        call = self._recovery.require_live_call(self._run)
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
            has_result=self._effect.answer is not None,
            settles_after_result=tool.settles_after_answer and not is_undo(call.call_id),
            had_no_effect=call.had_no_effect or self._get_local_phase() is RunPhase.NO_EFFECT,
            is_effect_found=self._is_effect_found,
            next_lookup_ms=self._next_lookup_ms,
            completed_stage=completed_stage,
            head_start_ms=self._recovery.head_start_ms(call),
        )
        return inputs if self._attempts is None else self._adjust_for_attempts(inputs, self._attempts)

    def _adjust_for_attempts(self, inputs: UndoInputs, attempts: Attempts) -> UndoInputs:
        """Add what the attempt ledger shows: how long requests can still take effect, and whether any did."""
        has_other_requests = not inputs.has_result or (attempts.started_count > 1 and self._tool.idempotent)
        had_no_effect = inputs.had_no_effect
        had_no_effect |= attempts.outcome is AttemptOutcome.NO_EFFECT and not self._is_caused_by_late_result()
        if is_finishing(self._target.labels):
            inputs = replace(inputs, deadline_ms=0)  # the ledger covers the deadlines of all attempts
            lands_ms = settled_at_ms(attempts, inputs.settle_ms)
        else:
            had_no_effect |= attempts.started_count == 1 and self._recovery.require_live_call(self._run).has_failed_late
            lands_ms = attempts.lands_until_ms
        other_attempts_land_ms = lands_ms if has_other_requests else 0
        return replace(inputs, other_attempts_land_ms=other_attempts_land_ms, had_no_effect=had_no_effect)

    def _is_caused_by_late_result(self) -> bool:
        """The initial idempotency key ends in ":compensate", and only a late Result replaces it."""
        return not self._run.idempotency_key.endswith(":compensate")

    async def _require_no_expired_duplicate(self) -> None:
        """Raise PersonNeeded if the undo could remove the effect of an expired call with the same key."""
        has_keyed_undo = KEY_LABEL in self._target.labels and self._tool.undo is not None
        if has_keyed_undo and await used_keys.has_earlier_effect(self._call_log, self._target.ref):
            raise PersonNeeded(used_keys.UNDO_REFUSAL_REASON)

    async def _require_no_later_duplicate(self) -> None:
        """Raise PersonNeeded if undoing a late result could remove the effect of a later identical call."""
        run = self._run
        if self._start_entry is not None or is_undo(run.call_id) or not self._is_caused_by_late_result():
            return  # with a start entry, the resource claims detect later calls
        dedup_key = compute_target(self._tool, run.arguments)
        if dedup_key is None:
            return
        later_ids = await self._recovery.fetch_duplicates_since(run, dedup_key, self._target.occurred_ms)
        duplicate_ledger = self._call_log.ledger(ledgers.equal_calls(*dedup_key))
        async for record in duplicate_ledger.iter_newest_first(await duplicate_ledger.fetch_head()):
            if record.at_ms < self._target.occurred_ms or record.entry.call_id == run.call_id:
                break
            later_ids.append(record.entry.call_id)
        # Stop if a newer epoch took over during the reads.
        self._recovery.require_live_call(run)
        for later_id in later_ids:
            if await self._call_log.may_have_effect(later_id) is not False:  # None: the call has expired
                raise PersonNeeded(f"an equal call was made since ({later_id}), and the undo could remove its effect")

    async def _run_lookup(self) -> None:
        """Check whether the effect has appeared. Errors are ignored, because the final stage checks again."""
        assert self._tool.lookup is not None
        is_refused = False
        with suppress(Exception):
            try:
                async with timeout(self._tool.timeout_ms / 1000):
                    self._is_effect_found = await self._tool.lookup(replace(self._effect, is_last=False)) is not None
            except NoEffect:
                is_refused = True
        self._lookup_count += 1
        backoff_ms = compute_backoff_ms(self._tool, self._lookup_count)
        self._next_lookup_ms = None if is_refused else self._call_log.now_ms() + backoff_ms

    async def _try_stage(self, lease: UndoLease, stage: UndoStage) -> bool:
        """Run a stage. Return False if this process cannot run the undo right now (see `Tool.can_undo`)."""
        can_undo = self._tool.can_undo
        with suppress(CannotUndoNow):
            if can_undo is None or await can_undo(self._effect, self._run.call_id):
                await lease.complete_stage(stage, partial(self._run_undo, is_last=stage is UndoStage.FINAL))
                return True
        return False

    async def _run_undo(self, final_check: AsyncCallback, *, is_last: bool) -> None:
        """Run the tool's undo once, after looking up the call's result if it is missing.

        Only the final stage may escalate, unless the lookup finds an effect and the tool has no undo.
        """
        tool = self._tool
        effect = replace(self._effect, is_last=is_last)
        with tracing.span("undo", tool.name, call_labels=self._target.labels, call_id=effect.call_id):
            try:
                effect = await self._look_up_missing_result(effect)
            except NoEffect:
                return
            if tool.undo is None and effect.answer is not None:
                raise PersonNeeded(ReasonCode.NO_UNDO.value)
            if tool.undo is None:
                return
            await final_check()
            try:
                await tool.undo(replace(effect, check_last=final_check))
            except PersonNeeded:
                if is_last:
                    raise

    async def _look_up_missing_result(self, effect: Effect) -> Effect:
        """Return `effect` with the result that `lookup` finds. Raises NoEffect if the call definitely failed."""
        if effect.answer is not None or self._tool.lookup is None:
            return effect
        try:
            result = await self._tool.lookup(effect)
        except NoEffect:
            if self._attempts is None or self._attempts.started_count == 1:
                raise
            # A refused retry says nothing about the first attempt.
            return effect
        except Exception:
            if self._tool.undo is None:
                raise
            # The undo can run without the result.
            return effect
        self._next_lookup_ms = self._call_log.now_ms() + compute_backoff_ms(self._tool, 0) if result is None else None
        return replace(effect, answer=result)

    # ---- completion --------------------------------------------------------------------------------------------------

    async def _wait_before_ok(self, lease: UndoLease) -> None:
        """Wait until it is safe to send the OK. The process that ran the final stage goes first."""
        await lease.complete_stage(UndoStage.FINAL, undo=None)
        if self._start_entry is not None:
            await lease.wait_for_release()  # the next call on the resource would wait for an unreleased lease
            # A request from a failed undo attempt may still take effect.
            await self._sleep_until(lease.in_doubt_until_ms)
        labels = self._target.labels
        # Free the key, so that the next call with it starts a new run.
        if KEY_LABEL in labels:
            await advance_newest_run(self._call_log, labels[KEY_LABEL], int(labels[KEY_RUN_LABEL]) + 1)
        if not lease.ran_final_stage:
            await self._sleep_until(self._call_log.now_ms() + _PEER_OK_GRACE_MS)
        self._recovery.require_live_call(self._run)

    async def _sleep_until(self, until_ms: int) -> None:
        """Sleep until `until_ms` on the log's clock. Raises NoAnswer if a newer epoch takes over."""
        while self._call_log.now_ms() < until_ms:
            await self._recovery.wait_for_change(self._run, until_ms)
