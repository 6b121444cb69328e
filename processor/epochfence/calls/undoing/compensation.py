"""Runs a call's compensation, from the processor's dispatch to the OK that closes the call.

1. For an `in_doubt="finish"` call, first try to recover its result (`Reconciler`). If that works, nothing is undone.
2. Close the call's ledgers, so that neither its tool nor a nested call can start any more.
3. Roll back its nested calls, newest first.
4. Run the tool's undo as scheduled by `rules`. The compensation stays open while a request may still take effect. A
   late result starts a new epoch, whose compensation takes over.

A successful call cannot be changed, so it is rolled back by compensating a separate *undo call*. Raising `PersonNeeded`
escalates to an operator. Raising `NoAnswer` ends the attempt without reporting anything.
"""

import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from epochfence.calls import used_keys
from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, CallLog, kind_of
from epochfence.calls.finishing.opened_call import OpenedCall, pause_ms
from epochfence.calls.finishing.reconciler import Reconciler
from epochfence.calls.finishing.rules import quiet_ms
from epochfence.calls.finishing.tries_ledger import TriesLedger, first_try
from epochfence.calls.identity import raise_newest_run
from epochfence.calls.labels import of_user
from epochfence.calls.open_calls import UnfinishedCall, target_of
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.request import Services
from epochfence.calls.rollback import Rollbacks, WhyNotUndone
from epochfence.calls.rollback.wait_limits import OuterCall
from epochfence.calls.run_state import Phase, RunEvent
from epochfence.calls.tools import CannotUndoNow, Effect, PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.rules import Removal, Stage, UndoAction
from epochfence.calls.undoing.undo_lease import UndoLease, Work
from epochfence.clients import tracing
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Escalated
from epochfence.clients.token import FenceToken
from epochfence.clients.undo_slots import UndoSlots
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.ledgers import CallRef, StartEntry
from epochfence.protocol.conventions.relations import CLAIMS, KEY, KEY_RUN, LINEAGE, ROLLBACK, TRANSACTION, is_undo
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.conventions.right_to_start import HOLD_MAX_MS
from epochfence.protocol.conventions.tries import Ending, Tries
from epochfence.system.asyncio_compat import timeout

_OTHERS_OK_MS = 3_000
"""How long to wait for the OK of the process that ran the final undo. A second OK would be flagged as a violation."""
_ASK_AGAIN_MS = 1_000
_UNDOS_OF_A_TOOL = 64


@dataclass(frozen=True, slots=True)
class UndoneCall:
    """The call whose effect is removed: the aborted call itself, or the successful call behind an undo call."""

    ref: CallRef
    effect: Effect
    labels: dict[str, str]
    occurred_ms: int
    may_have_inner_calls: bool = True

    @property
    def lineage(self) -> str:
        """The id of the ledger that lists this call's nested calls."""
        return self.labels.get(LINEAGE, str(self.ref))


class CompensationRunner:
    """Runs the compensations of an agent's tools. The compensator calls `undo` for each dispatch."""

    def __init__(
        self, services: Services, tools: dict[str, Tool], recovery: CallRecovery, rollbacks: Rollbacks
    ) -> None:
        self._services = services
        self._calls = services.calls
        self._tools = tools
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots = defaultdict[str, UndoSlots](partial(UndoSlots, _UNDOS_OF_A_TOOL))

    async def undo(self, run: CompensationRun) -> None:
        """Return once the effect is removed. Raises the undo function's own error, PersonNeeded or NoAnswer."""
        try:
            await retry(partial(self._compensate, run))
        except UndoFailedError as failed:
            raise failed.args[0] from None
        except PersonNeeded as error:
            call = self._recovery.live(run)
            if error.reason != Why.NO_UNDO:
                compensated = CallRef(run.call_id, run.token.incarnation)
                await retry(partial(self._calls.record_refusal, compensated, run.token.epoch, error.reason))
            call.is_refused = True
            raise

    async def _compensate(self, run: CompensationRun) -> None:
        is_escalated = self._recovery.require_due(run).is_escalated
        if is_escalated and await self._calls.refusal(Escalated(run.call_id, *run.token)) is not None:
            self._recovery.leave_to_a_person(run)
        if is_undo(run.call_id):
            undone = await self._read_success(run)
        else:
            undone = await _read_given_up(self._calls, run)
        tool = self._tools[run.tool]
        slots = self._slots[run.tool]
        await CompensationAttempt(self._services, self._recovery, self._rollbacks, slots, run, tool, undone).run()

    async def _read_success(self, run: CompensationRun) -> UndoneCall:
        """Load the successful call that this undo call rolls back. Raises PersonNeeded if it has expired."""
        success = await self._services.rollback.success_undone_by(CallRef(run.call_id, run.token.incarnation))
        if success is None:
            raise PersonNeeded(WhyNotUndone.FORGOTTEN.value)
        state, call, may_have_inner_calls = success
        # A FenceGuard compares tokens per call_id, so the undo's token must be higher than the original call's.
        token = FenceToken(state.incarnation, state.epoch + run.token.epoch)
        effect = _effect_of(replace(run, call_id=state.call_id, token=token, evidence=state.payload), call.labels)
        ref = CallRef(state.call_id, state.incarnation)
        return UndoneCall(ref, effect, call.labels, call.occurred_at_ms, may_have_inner_calls)


async def _read_given_up(calls: CallLog, run: CompensationRun) -> UndoneCall:
    """Load the aborted call that `run` compensates. Raises PersonNeeded if its ToolCall is deleted or corrupt.

    Only that event shows whether the call saved a previous state, which the undo would have to restore.
    """
    ref = CallRef(run.call_id, run.token.incarnation)
    try:
        call = await calls.tool_call(*ref)
    except LogError:
        raise PersonNeeded("the event that opened the call cannot be read any more") from None
    return UndoneCall(ref, _effect_of(run, call.labels), call.labels, call.occurred_at_ms)


def _effect_of(run: CompensationRun, labels: dict[str, str]) -> Effect:
    """Build the argument for the tool's undo. `_close_start_ledger` fills in `before` later."""
    key = run.call_idempotency_key
    return Effect(run.call_id, run.arguments or b"", key, run.evidence, None, of_user(labels), True, run)


async def _require_live(recovery: CallRecovery, run: CompensationRun) -> None:
    """Raise NoAnswer if an operator has closed the call or a newer epoch has taken over."""
    await recovery.until_current()
    recovery.live(run)


class CompensationAttempt:
    """One attempt of the compensation `run`, which removes the effect of `target`."""

    def __init__(
        self,
        services: Services,
        recovery: CallRecovery,
        rollbacks: Rollbacks,
        slots: UndoSlots,
        run: CompensationRun,
        tool: Tool,
        undone: UndoneCall,
    ) -> None:
        self._services = services
        self._calls = services.calls
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots = slots
        self._run = run
        self._tool = tool
        self._undone = undone
        self._effect = replace(undone.effect, check_last=partial(_require_live, recovery, run))
        self._start: StartEntry | None = None
        """The resource claims and saved previous state, if the call has resources."""
        self._tries: Tries | None = None
        """The final state of the tool's attempts, if it can have more than one."""
        self._paused_ms = 0
        """How far the call's deadline was extended while its tool waited for nested undos."""
        self._is_found = False
        self._looks = 0
        self._look_at_ms: int | None = 0

    async def run(self) -> None:
        """Return when the OK may be sent."""
        if is_finishing(self._undone.labels):
            self._tries = await self._end_finishing()
        elif self._tool.idempotent:
            self._tries = await TriesLedger(self._calls, self._undone.ref, Tries(), finishes=False).end(Ending.DROPPED)
        own_run = self._services.unfinished.runs.get(self._run.call_id)
        if own_run is not None:
            own_run.apply(RunEvent.GIVEN_UP)
        has_started = await self._close_start()
        lease = self._new_lease()
        kind = kind_of(self._effect.call_id)

        inner_refusal = None
        if kind == ROLLBACK:
            await self._rollbacks.compensate(self._run.call_id, self._run.arguments)
        elif self._undone.may_have_inner_calls and (has_started or LINEAGE in self._undone.labels):
            inner_refusal = await self._roll_back_inner_calls([] if own_run is None else own_run.inner)
        if has_started and kind not in (ROLLBACK, TRANSACTION):
            await self._remove_effect(lease)
        if inner_refusal is not None:
            # The escalation is recorded in the same ledger, so the lease release must be written first.
            await lease.until_written()
            raise inner_refusal
        await self._wait_before_ok(lease)

    def _new_lease(self) -> UndoLease:
        """Create the undo lease. If the call has resources, they are reclaimed before each stage."""
        claim_resources = None
        if self._start is not None and self._start.claims:
            claim_resources = partial(self._claim_resources, self._start)
        return UndoLease(self._calls, self._recovery, self._slots, self._run, self._tool, claim_resources)

    async def _claim_resources(self, start: StartEntry) -> None:
        """Wait for the call's resources, and claim them. Raises NoAnswer if an operator has closed it meanwhile."""
        compensated = CallRef(self._run.call_id, self._run.token.incarnation)
        await self._services.resources.claim_again(compensated, self._undone.ref, start.claims, self._tool.quiet_ms)
        await _require_live(self._recovery, self._run)

    def _opened_ms(self, call: UnfinishedCall) -> int:
        """Return when the call was opened on the log's clock, or an upper bound if that is unknown."""
        if call.opened_ms is None or is_undo(self._run.call_id):
            return self._undone.occurred_ms + HOLD_MAX_MS
        return call.opened_ms

    # ---- steps 1 to 3: reconcile, close ledgers, roll back nested calls ----------------------------------------------

    async def _end_finishing(self) -> Tries:
        """Conclude forward recovery and return the final attempt state. Raises NoAnswer if the call is kept."""
        call = self._recovery.live(self._run)
        ledger = TriesLedger(self._calls, self._undone.ref, first_try(self._opened_ms(call), call.timeouts_ms[0]))
        if is_undo(self._run.call_id):
            return (await ledger.read()).tries
        opened = OpenedCall(self._calls, self._tool, self._undone.ref, ledger, CLAIMS in self._undone.labels)
        reconciler = Reconciler(self._recovery, self._services.unfinished, opened, self._run, self._undone.lineage)
        return await reconciler.keep_or_let_undo(self._effect)

    async def _close_start(self) -> bool:
        """Prevent the tool from starting, and return whether it may already have started.

        Also copy the saved previous state into the effect. Raises PersonNeeded if that state may have expired.
        """
        if CLAIMS in self._undone.labels:
            starts = self._calls.ledger(ledgers.start(self._undone.ref))
            start = await starts.newest(await starts.close(keep_ms=KEEP_WHILE_UNDONE_MS))
            if start is None and (self._effect.answer is not None or self._may_be_forgotten()):
                raise PersonNeeded("the log has forgotten the state before the call")
            if start is None:
                return False
            self._start = start.entry
            self._effect = replace(self._effect, before=start.entry.before)
        return self._own_phase() is not Phase.NOT_STARTED

    def _own_phase(self) -> Phase | None:
        """Return the tool's phase if this process ran its only attempt, otherwise None."""
        own_run = self._services.unfinished.runs.get(self._run.call_id)
        has_several_tries = self._tries is not None and self._tries.begun > 1
        if own_run is None or has_several_tries:
            return None
        return own_run.phase

    def _may_be_forgotten(self) -> bool:
        """Whether the call's ledgers may have expired, in which case an empty ledger proves nothing."""
        age_ms = self._calls.now_ms() - self._undone.occurred_ms
        return age_ms > self._calls.surely_remembered_ms + self._tool.quiet_ms

    async def _roll_back_inner_calls(self, known_here: list[str]) -> PersonNeeded | None:
        """Undo the nested calls. Return the error to escalate with if one of them cannot be undone."""
        call = self._services.unfinished.calls.get(self._run.call_id)
        # The first attempt may have removed whatever blocked a nested undo. Further retries would only repeat the
        # alerts.
        asks_again = call is None or not call.is_refused or call.failures <= 1
        outer = OuterCall(self._undone.ref, self._undone.lineage, LINEAGE in self._undone.labels)
        inner = await self._services.rollback.inner_calls(outer, known_here, asks_again=asks_again)
        if inner.is_empty and kind_of(self._effect.call_id) == TRANSACTION and self._may_be_forgotten():
            return PersonNeeded("the log has forgotten its calls")
        if not inner.is_empty and not is_undo(self._run.call_id):
            heartbeat = await self._calls.ledger(ledgers.heartbeats(self._undone.ref)).read_newest()
            self._paused_ms = 0 if heartbeat is None else heartbeat.paused_ms
        return inner.refusal

    # ---- step 4: undo the call's own effect --------------------------------------------------------------------------

    async def _remove_effect(self, lease: UndoLease) -> None:
        """Wait, run lookups and run undo stages until the effect is certain to be removed.

        Raises PersonNeeded if an effect may exist and the tool has no undo.
        """
        done = 0
        while True:
            step = rules.next_step(self._removal(done))
            if step.action is UndoAction.DONE:
                return
            if step.action is UndoAction.ASK_A_PERSON:
                raise PersonNeeded(Why.NO_UNDO.value)
            await self._refuse_after_equal_call()
            if step.action is UndoAction.RUN:
                await self._refuse_after_expired_call()
            if step.action is UndoAction.WAIT:
                await self._recovery.pause(self._run, step.until_ms, step.last_ms)
            elif step.action is UndoAction.LOOK:
                await self._look()
            elif await self._try_stage(lease, step.stage):
                done = step.stage
            else:
                await self._recovery.pause(self._run, self._calls.now_ms() + _ASK_AGAIN_MS, math.inf)

    def _removal(self, done: int) -> Removal:
        call = self._recovery.live(self._run)
        tool = self._tool
        given_up_ms = call.given_up_ms or 0
        timeout_ms, longest_ms = call.timeouts_ms
        deadline_ms = min(self._opened_ms(call) + longest_ms + self._paused_ms, given_up_ms + timeout_ms)
        removal = Removal(
            now_ms=self._calls.now_ms(),
            has_undo=tool.undo is not None,
            has_lookup=tool.lookup is not None,
            settle_ms=tool.settle_ms,
            deadline_ms=deadline_ms,
            linger_until_ms=min(deadline_ms, given_up_ms) + tool.linger_ms if tool.linger_ms else 0,
            ended_ms=call.heard_ms,
            has_answer=self._effect.answer is not None,
            settles_after_answer=tool.settles_after_answer and not is_undo(call.call_id),
            had_no_effect=call.had_no_effect or self._own_phase() is Phase.NO_EFFECT,
            is_found=self._is_found,
            look_at_ms=self._look_at_ms,
            done=done,
            head_start_ms=self._recovery.head_start_ms(call),
        )
        if self._tries is None:
            return removal
        return self._with_tries(removal, self._tries)

    def _with_tries(self, removal: Removal, tries: Tries) -> Removal:
        """Add what the attempt ledger shows: how long requests can still take effect, and whether any did."""
        has_other_requests = not removal.has_answer or (tries.begun > 1 and self._tool.idempotent)
        is_absent = tries.ending is Ending.ABSENT and not self._follows_late_result()
        if not is_finishing(self._undone.labels):
            is_absent |= tries.begun == 1 and self._recovery.live(self._run).has_failed_late
            lands_ms = tries.lands_until_ms if has_other_requests else 0
            return replace(removal, other_tries_land_ms=lands_ms, had_no_effect=removal.had_no_effect or is_absent)
        return replace(
            removal,
            deadline_ms=0,
            other_tries_land_ms=quiet_ms(tries, removal.settle_ms) if has_other_requests else 0,
            had_no_effect=removal.had_no_effect or is_absent,
        )

    def _follows_late_result(self) -> bool:
        """The initial idempotency key ends in ":compensate", and only a late Result replaces it."""
        return not self._run.idempotency_key.endswith(":compensate")

    async def _refuse_after_expired_call(self) -> None:
        """Raise PersonNeeded if the undo could remove the effect of an expired call with the same key."""
        has_keyed_undo = KEY in self._undone.labels and self._tool.undo is not None
        if has_keyed_undo and await used_keys.has_earlier_effect(self._calls, self._undone.ref):
            raise PersonNeeded(used_keys.WHY_NOT_UNDONE)

    async def _refuse_after_equal_call(self) -> None:
        """Raise PersonNeeded if undoing a late result could remove the effect of a later identical call."""
        run = self._run
        if self._start is not None or is_undo(run.call_id) or not self._follows_late_result():
            return
        target = target_of(self._tool, run.arguments)
        if target is None:
            return
        later_calls = await self._recovery.equal_calls_since(run, target, self._undone.occurred_ms)
        equal_calls = self._calls.ledger(ledgers.equal(*target))
        async for equal in equal_calls.newest_first(await equal_calls.head()):
            if equal.at_ms < self._undone.occurred_ms or equal.entry.call_id == run.call_id:
                break
            later_calls.append(equal.entry.call_id)
        # Stop if a newer epoch took over during the reads.
        self._recovery.live(run)
        for later in later_calls:
            if await self._calls.has_effect(later) is not False:
                raise PersonNeeded(f"an equal call was made since ({later}), and the undo could remove its effect")

    async def _look(self) -> None:
        """Check whether the effect has appeared. Errors are ignored, because the final stage checks again."""
        assert self._tool.lookup is not None
        is_refused = False
        with suppress(Exception):
            try:
                async with timeout(self._tool.timeout_ms / 1000):
                    self._is_found = await self._tool.lookup(replace(self._effect, is_last=False)) is not None
            except NoEffect:
                is_refused = True
        self._looks += 1
        self._look_at_ms = None if is_refused else self._calls.now_ms() + pause_ms(self._tool, self._looks)

    async def _try_stage(self, lease: UndoLease, stage: Stage) -> bool:
        """Run a stage. Return False if this process cannot run the undo right now (see `Tool.can_undo`)."""
        can_undo = self._tool.can_undo
        with suppress(CannotUndoNow):
            if can_undo is None or await can_undo(self._effect, self._run.call_id):
                await lease.do_stage(stage, partial(self._run_undo, is_last=stage is Stage.LAST))
                return True
        return False

    async def _run_undo(self, check_last: Work, *, is_last: bool) -> None:
        """Run the tool's undo once, after looking up the call's result if it is missing.

        Only the final stage may escalate, unless the lookup finds an effect and the tool has no undo.
        """
        tool = self._tool
        effect = replace(self._effect, is_last=is_last)
        with tracing.span("undo", tool.name, of_call=self._undone.labels, call_id=effect.call_id):
            try:
                effect = await self._with_lost_answer(effect)
            except NoEffect:
                return
            if tool.undo is None and effect.answer is not None:
                raise PersonNeeded(Why.NO_UNDO.value)
            if tool.undo is None:
                return
            await check_last()
            try:
                await tool.undo(replace(effect, check_last=check_last))
            except PersonNeeded:
                if is_last:
                    raise

    async def _with_lost_answer(self, effect: Effect) -> Effect:
        """Return `effect` with the result that `lookup` finds. Raises NoEffect if the call definitely failed."""
        if effect.answer is not None or self._tool.lookup is None:
            return effect
        try:
            answer = await self._tool.lookup(effect)
        except NoEffect:
            if self._tries is None or self._tries.begun == 1:
                raise
            # A refused retry says nothing about the first attempt.
            return effect
        except Exception:
            if self._tool.undo is None:
                raise
            # The undo can run without the result.
            return effect
        self._look_at_ms = None if answer is not None else self._calls.now_ms() + pause_ms(self._tool, 0)
        return replace(effect, answer=answer)

    # ---- completion --------------------------------------------------------------------------------------------------

    async def _wait_before_ok(self, lease: UndoLease) -> None:
        """Wait until it is safe to send the OK. The process that ran the final stage goes first."""
        await lease.do_stage(Stage.LAST, None)
        if self._start is not None:
            await lease.until_written()  # the next call on the resource would wait for an unreleased lease
            # A request from a failed undo attempt may still take effect.
            await self._pause_until(lease.doubt_until_ms)
        labels = self._undone.labels
        # Free the key, so that the next call with it starts a new run.
        if KEY in labels:
            await raise_newest_run(self._calls, labels[KEY], int(labels[KEY_RUN]) + 1)
        if not lease.has_run_last:
            await self._pause_until(self._calls.now_ms() + _OTHERS_OK_MS)
        self._recovery.live(self._run)

    async def _pause_until(self, until_ms: int) -> None:
        """Sleep until `until_ms` on the log's clock. Raises NoAnswer if a newer epoch takes over."""
        while self._calls.now_ms() < until_ms:
            await self._recovery.pause(self._run, until_ms)
