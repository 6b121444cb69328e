"""Run a tool's undo function as often as it takes to remove the effect of one call, the *target*.

The request of a timed-out booking may still arrive after its cancellation. So the undo runs at once, and again when the
request can no longer take effect. Each of these runs is a *stage*. Between them, the tool's optional `lookup` function
searches the backend for the booking.

`rules.next_step` decides what is due, and this module carries it out. `PersonNeeded` hands the call to an operator.
"""

import math
from contextlib import suppress
from dataclasses import replace
from functools import partial

from epochfence.calls import used_keys
from epochfence.calls.open_calls import compute_target
from epochfence.calls.tools import CannotUndoNow, Effect, PersonNeeded, Tool
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.effect_lookup import EffectLookup
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import UndoAction, UndoStage
from epochfence.calls.undoing.tool_progress import ToolProgress
from epochfence.calls.undoing.undo_lease import AsyncCallback, StageCoordinator
from epochfence.calls.undoing.undo_target import UndoTarget
from epochfence.clients import tracing
from epochfence.clients.function_runner import NoEffect
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.relations import KEY_LABEL

_CAN_UNDO_POLL_MS = 1_000


class StageRunner:
    """`effect` describes the target to the tool's `undo` and `lookup`. `coordinator` picks the replica for a stage."""

    def __init__(
        self,
        guard: UndoGuard,
        coordinator: StageCoordinator,
        tool: Tool,
        target: UndoTarget,
        effect: Effect,
        progress: ToolProgress,
    ) -> None:
        self._guard = guard
        self._call_log = guard.recovery.call_log
        self._coordinator = coordinator
        self._tool = tool
        self._target = target
        self._effect = effect
        self._progress = progress
        self._lookup = EffectLookup(self._call_log, tool)

    async def run(self) -> None:
        completed_stage = 0  # none yet
        while True:
            step = rules.next_step(self._progress.build_undo_inputs(self._lookup, completed_stage))
            if step.action is UndoAction.DONE:
                return
            if step.action is UndoAction.ESCALATE:
                raise PersonNeeded(ReasonCode.NO_UNDO.value)
            if self._needs_duplicate_check():
                await _require_no_later_duplicate(self._guard, self._tool, self._target.occurred_ms)
            if step.action is UndoAction.WAIT:
                await self._guard.wait_for_change(step.until_ms, needed_until_ms=step.final_stage_ms)
            elif step.action is UndoAction.LOOKUP:
                await self._lookup.poll(self._effect)
            elif await self._try_stage(step.stage):
                completed_stage = step.stage

    def _needs_duplicate_check(self) -> bool:
        """Whether a late result repeats the undo of an aborted call, which a caller may have made again since."""
        if self._target.locks_resources:
            return False  # its resource locks already detect later calls
        return not self._target.has_succeeded and self._guard.is_caused_by_late_result

    async def _try_stage(self, stage: UndoStage) -> bool:
        """Run a stage. If this process cannot do so now, e.g. without credentials, wait briefly and return False."""
        await self._require_no_expired_duplicate()
        can_undo = self._tool.can_undo
        with suppress(CannotUndoNow):
            if can_undo is None or await can_undo(self._effect, self._guard.dispatch.call_id):
                await self._coordinator.complete_stage(stage, partial(self._run_undo, is_last=stage is UndoStage.FINAL))
                return True
        # This may never change, so infinity tells a shutdown not to wait for it.
        await self._guard.wait_for_change(self._call_log.now_ms() + _CAN_UNDO_POLL_MS, needed_until_ms=math.inf)
        return False

    async def _require_no_expired_duplicate(self) -> None:
        """Raise PersonNeeded if an expired call sent the same idempotency key: the undo could remove its effect."""
        has_keyed_undo = KEY_LABEL in self._target.labels and self._tool.undo is not None
        if has_keyed_undo and await used_keys.has_earlier_effect(self._call_log, self._target.ref):
            raise PersonNeeded(used_keys.UNDO_REFUSAL_REASON)

    async def _run_undo(self, confirm_lease: AsyncCallback, *, is_last: bool) -> None:
        tool = self._tool
        effect = replace(self._effect, is_last=is_last)
        with tracing.span("undo", tool.name, call_labels=self._target.labels, call_id=effect.call_id):
            try:
                effect = await self._lookup.fill_in_result(effect, self._progress.attempts)
            except NoEffect:  # the lookup proved that the call failed
                return
            if tool.undo is None:
                if effect.answer is not None:
                    raise PersonNeeded(ReasonCode.NO_UNDO.value)
                return
            await confirm_lease()  # the lookup may have outlasted this replica's exclusive right to run the stage
            try:
                # The undo may have to wait before it starts, so it gets the check to repeat then.
                await tool.undo(replace(effect, check_last=confirm_lease))
            except PersonNeeded:
                if is_last:  # otherwise the final stage may still succeed
                    raise


async def _require_no_later_duplicate(guard: UndoGuard, tool: Tool, since_ms: int) -> None:
    """Raise PersonNeeded if a call since `since_ms` may have an effect on the same backend object as the undo.

    "Book seat 12" times out and is undone. A new call books seat 12 again. Then the first call's result arrives late,
    and triggers another undo, which would cancel the new booking. An operator has to decide instead.
    """
    dispatch, recovery = guard.dispatch, guard.recovery
    call_log = recovery.call_log
    object_key = compute_target(tool, dispatch.arguments)  # identifies "seat 12"
    if object_key is None:
        return
    await recovery.wait_until_current()
    later_ids = await recovery.find_duplicates_since(guard.require_live_call(), object_key, since_ms)
    # Add the calls that registered themselves in the object's ledger, an append-only list in the log.
    duplicate_ledger = call_log.ledger(ledgers.equal_calls(*object_key))
    async for record in duplicate_ledger.iter_newest_first(await duplicate_ledger.fetch_head()):
        if record.at_ms < since_ms or record.entry.call_id == dispatch.call_id:
            break
        later_ids.append(record.entry.call_id)
    guard.require_live_call()  # stop if the undo became obsolete during the reads
    for later_id in later_ids:
        if await call_log.may_have_effect(later_id) is not False:  # None: the call has expired
            raise PersonNeeded(f"an equal call was made since ({later_id}), and the undo could remove its effect")
