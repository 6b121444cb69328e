"""Run a tool's undo function as often as it takes to remove the effect of one call, the *target*.

The request of a timed-out booking may still arrive after its cancellation. So the undo runs in up to three *stages*:
IMMEDIATE, INTERMEDIATE if the booking has probably arrived since, and FINAL once it no longer can. `rules.next_step`
decides what is due. Raising `PersonNeeded` escalates the call to an operator.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from epochfence.calls import older_records, tracing
from epochfence.calls.attempts.lookup import Absent, Found, LookupFailed, Refused, compute_backoff_ms, look_up
from epochfence.calls.keys import used_keys
from epochfence.calls.locks.state_history import LoggedStateHistory
from epochfence.calls.tools import CannotUndoNow, Effect, NoUndoError, PersonNeeded, Tool
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import UndoAction, UndoStage
from epochfence.calls.undoing.stage_coordinator import AsyncCallback, StageCoordinator
from epochfence.calls.undoing.tool_progress import ToolProgress
from epochfence.calls.undoing.undo_target import UndoTarget
from epochfence.conventions.relations import KEY_LABEL

_CAN_UNDO_POLL_MS = 1_000
_FIRST_LOOK_S = 2.0


@dataclass(eq=False, repr=False)  # a repr would show the call's arguments
class StageRunner:
    guard: UndoGuard  # raises once the undo is no longer needed
    coordinator: StageCoordinator  # lets one replica at a time run a stage, under a lease
    tool: Tool
    target: UndoTarget
    effect: Effect  # the argument for `undo` and `lookup`
    progress: ToolProgress  # knows until when the request can take effect
    holds_up_rollback: bool  # whether a rollback must wait for the last undo of a success, whatever its tool's options

    _poll_count: int = field(default=0, init=False)
    _next_poll_ms: int | None = field(default=0, init=False)  # None: no further lookup between the stages can help
    _is_effect_found: bool = field(default=False, init=False)

    async def run(self) -> None:
        completed_stage: UndoStage | None = None
        while True:
            inputs = self.progress.build_undo_inputs()
            setback_ms = self.guard.compute_setback_ms(rules.schedule_stages(inputs)[UndoStage.FINAL])
            inputs = replace(
                inputs,
                now_ms=inputs.now_ms + setback_ms,
                completed_stage=completed_stage or 0,
                is_effect_found=self._is_effect_found,
                next_lookup_ms=self._next_poll_ms and self._next_poll_ms + setback_ms,
            )
            step = rules.next_step(inputs)
            if step.action is UndoAction.DONE:
                return
            if step.action is UndoAction.ESCALATE:
                raise NoUndoError(rules.schedule_stages(inputs)[UndoStage.FINAL])
            await self._escalate_if_later_call_at_risk()
            if step.action is UndoAction.WAIT:
                await self.guard.wait_for_change(step.until_ms - setback_ms, step.final_stage_ms - setback_ms)
            elif step.action is UndoAction.LOOKUP:
                await self._poll_lookup()  # a find leads to INTERMEDIATE or ESCALATE on the next pass
            elif await self._try_stage(step.stage, inputs):  # UndoAction.RUN
                completed_stage = step.stage

    async def _poll_lookup(self) -> None:
        """Check whether the effect has appeared. Errors are ignored, because the final undo looks again."""
        effect = replace(self.effect, is_last=False)
        outcome = await look_up(self.tool, effect, timeout_ms=self.tool.timeout_ms, warns=False)
        if isinstance(outcome, Found | Absent):
            self._is_effect_found = isinstance(outcome, Found)
        self._poll_count += 1
        self._next_poll_ms = None if isinstance(outcome, Refused) else self._after_backoff_ms(self._poll_count)

    def _after_backoff_ms(self, poll_count: int) -> int:
        return self.guard.call_log.now_ms() + compute_backoff_ms(self.tool, poll_count)

    def _is_settling(self, stage: UndoStage, inputs: rules.UndoInputs) -> bool:
        """Whether a further stage follows only because the result may have preceded its effect."""
        if self.target.accepted_at_ms is None or self.holds_up_rollback:
            return False
        return stage is not UndoStage.FINAL and inputs.other_attempts_settled_at_ms <= inputs.now_ms

    async def _escalate_if_later_call_at_risk(self) -> None:
        """A late result repeats the undo of an aborted booking. By then, a new call may have booked the same seat."""
        guard, target = self.guard, self.target
        if target.locks_resources:
            return  # its locks already detect later calls
        was_aborted = not target.has_succeeded  # as opposed to a success that is being rolled back
        if was_aborted and guard.is_caused_by_late_result:
            await guard.later_calls.escalate_if_any_has_effect(
                self.tool, guard.dispatch.arguments, target.requested_at_ms, guard.get_call_or_raise_if_obsolete
            )

    async def _try_stage(self, stage: UndoStage, inputs: rules.UndoInputs) -> bool:
        """Run a stage. If this process cannot do so now, e.g. without credentials, wait briefly and return False."""
        await self._escalate_if_key_was_used_before()
        await self._escalate_if_record_is_older()
        is_settling = self._is_settling(stage, inputs)
        sufficient_stage = rules.find_sufficient_stage(stage, inputs)
        can_undo = self.tool.can_undo
        with suppress(CannotUndoNow):
            if can_undo is None or await can_undo(self.effect, self.guard.dispatch.call_id):
                run_undo = partial(self._run_undo, is_final_stage=stage is UndoStage.FINAL, is_settling=is_settling)
                await self.coordinator.complete_stage(
                    stage, run_undo, is_settling=is_settling, sufficient_stage=sufficient_stage
                )
                return True
        # This may never change, so infinity tells a shutdown not to wait for it.
        await self.guard.wait_for_change(self.guard.call_log.now_ms() + _CAN_UNDO_POLL_MS, earliest_finish_ms=math.inf)
        return False

    async def _escalate_if_key_was_used_before(self) -> None:
        """Raise PersonNeeded if an expired call sent the same idempotency key: the undo could remove its effect."""
        has_keyed_undo = KEY_LABEL in self.target.labels and self.tool.undo is not None
        if has_keyed_undo and await used_keys.has_earlier_effect(self.guard.call_log, self.target.ref):
            raise PersonNeeded(used_keys.UNDO_REFUSAL_REASON)

    async def _escalate_if_record_is_older(self) -> None:
        may_follow_conflict = self.tool.may_follow_conflict
        if may_follow_conflict is None or not may_follow_conflict(self.effect):
            return
        if await older_records.has_conflict(self.guard.call_log, self.target.ref):
            raise PersonNeeded(older_records.UNDO_REFUSAL_REASON)

    def _mark_first_look(self, effect: Effect) -> Effect:
        history = effect.state_history
        if not isinstance(history, LoggedStateHistory):
            return effect
        return replace(
            effect,
            is_first_look=not self.guard.is_caused_by_late_result and self._take_first_look(),
            is_outer_first_look=any(self._is_fresh(outer.call_id) for outer in history.outer_calls),
        )

    def _take_first_look(self) -> bool:
        call_id = self.guard.dispatch.call_id
        call = self.guard.open_calls.calls.get(call_id)
        if call is None or call.is_first_look_taken:
            return False
        call.is_first_look_taken = True
        return self._is_fresh(call_id)

    def _is_fresh(self, call_id: str) -> bool:
        """Whether this process runs the call's tool, and has given it up only just now or not at all."""
        open_calls = self.guard.open_calls
        call = open_calls.calls.get(call_id)
        if call is None or call_id not in open_calls.executions:
            return False
        return call.abort_read_s is None or asyncio.get_running_loop().time() - call.abort_read_s < _FIRST_LOOK_S

    async def _run_undo(self, confirm_lease: AsyncCallback, *, is_final_stage: bool, is_settling: bool) -> None:
        tool = self.tool
        effect = replace(self.effect, is_last=is_final_stage)
        with tracing.span("undo", tool.name, call_labels=self.target.labels, call_id=effect.call_id):
            if effect.answer is None and tool.lookup is not None:
                match await look_up(tool, effect, warns=False):
                    case Found(result):
                        effect = replace(effect, answer=result)
                        self._next_poll_ms = None
                    case Absent():
                        self._next_poll_ms = self._after_backoff_ms(0)
                    case Refused() if not self.progress.has_several_attempts:
                        return  # the call has failed. A refused retry would say nothing about the first attempt
                    case LookupFailed(error) if tool.undo is None:  # an undo could run without the result
                        raise error
            if tool.undo is None:
                # The stage ran only for its lookup. If that found nothing, there is nothing to remove.
                if effect.answer is not None:
                    raise NoUndoError
                return
            await confirm_lease()  # the lookup may have outlasted the lease
            effect = self._mark_first_look(effect)
            try:
                # The undo may have to wait before it starts, so it confirms the lease again at the last moment.
                await tool.undo(replace(effect, check_last=confirm_lease, report_doubt=self.coordinator.report_doubt))
            except PersonNeeded:
                if is_final_stage or is_settling:  # otherwise nothing is reported yet, and the final stage may succeed
                    raise
