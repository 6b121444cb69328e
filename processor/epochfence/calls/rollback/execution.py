"""The entry points for undoing tool calls: a whole plan, the nested calls of a parent, or a single call.

`PlanLoader` reads a *plan* from the event log: one `UndoStep` per call, newest first, with a `Blocker` if the call
cannot be undone. `StepExecutor` logs each undo before running it, so another process can complete it after a crash.
A call's state is `Committed` (succeeded), `Compensating` (being undone) or `Escalated` (left to an operator).

A tool can call other tools: the undo of the parent `book_trip` calls `roll_back_nested_calls`, which undoes its
`buy_visa`. Trips that use the same deduplication key share one visa. Each has a *hold* on it, as in reference counting,
and it is undone when the last hold is released.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.cancellation import abort_call
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resource_conflicts import (
    ResourceConflicts,
    fetch_claim_positions,
    fetch_own_and_ancestor_resources,
    wait_for_parents,
)
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.call_reader import fetch_latest_call_id
from epochfence.calls.rollback.holding import HoldsLedger, override_holds, record_reuse
from epochfence.calls.rollback.nested_failures import build_parent_error
from epochfence.calls.rollback.plan import find_retained_shared_calls
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import (
    LoadedCall,
    RollbackCandidate,
    RollbackScope,
    ScopeKind,
    UndoStep,
    select_calls_to_undo,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, RollbackReport, UndoResult, build_report
from epochfence.calls.rollback.step_executor import StepExecutor, UndoContext
from epochfence.calls.rollback.undo_requests import wait_for_undo
from epochfence.calls.rollback.undo_targets import SuccessfulCall, is_id_reused, read_undo_target
from epochfence.calls.rollback.wait_limits import RollbackParent, compute_wait_limits_s, find_possibly_older_calls
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.cluster_retries import retry
from epochfence.clients.outcomes import Committed, Compensating, Escalated
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRef, fit_into_label
from epochfence.protocol.conventions.relations import PARENT_LABEL, to_undo_id


class NestedRollbackResult(NamedTuple):
    """`error` is set if a nested call was not undone, unless that is only because another parent still uses it."""

    is_empty: bool
    error: PersonNeeded | None


class RollbackExecutor:
    """`agent` is the prefix of the agent's tool names. `has_tool` tests whether this process can run a tool's undo."""

    def __init__(self, call_log: CallLog, agent: str, open_calls: OpenCalls, has_tool: Callable[[str], bool]) -> None:
        self._call_log = call_log
        conflicts = ResourceConflicts(call_log)
        self._context = UndoContext(call_log, agent, open_calls, has_tool, conflicts, targets_by_undo_id={})

    async def roll_back_nested_calls(
        self, parent: RollbackParent, local_call_ids: Sequence[str], *, retry_escalated: bool = True
    ) -> NestedRollbackResult:
        """Prevent `parent` from making more nested calls, and roll back the existing ones.

        They are read from the parent's *ledger*, an append-only list in the log. During an upgrade, the log may
        not support ledgers yet. Then `local_call_ids`, the calls seen by this process, are used.
        """
        nested_ledger_id = fit_into_label(parent.nested_ledger_id)  # shortened if it is too long to store
        scope = RollbackScope(ScopeKind.NESTED_CALLS, nested_ledger_id)
        loader = PlanLoader(self._call_log, scope, is_preview=False, local_call_ids=local_call_ids)
        step_results = await self.execute_plan(
            loader, parent._replace(nested_ledger_id=nested_ledger_id), retry_escalated=retry_escalated
        )
        return NestedRollbackResult(
            not loader.inputs.nested_calls[nested_ledger_id], build_parent_error(nested_ledger_id, step_results)
        )

    async def execute_plan(
        self, loader: PlanLoader, parent: RollbackParent | None = None, *, retry_escalated: bool = True
    ) -> list[tuple[UndoStep, UndoResult]]:
        """Load a plan and execute its steps, retrying while the log is unavailable.

        `retry_escalated` also retries undos that were left to an operator, e.g. for fear of overwriting a later write.
        """
        steps = await retry(loader.load_steps)
        if not steps:
            return []
        await retry(partial(self._abort_retrying_calls, steps))
        # A failing undo can stall the plan for days. Keep the loaded records (`inputs`) from expiring.
        await retry(partial(loader.retention.renew, loader.inputs))
        renewal_task = asyncio.create_task(loader.retention.renew_periodically(loader.inputs))
        wait_limits_s = None
        try:
            if parent is None:  # an undo must not overwrite the writes of a parent that is still running
                await retry(partial(_wait_for_running_parents, self._call_log, steps, loader.scope.requester_ids))
            else:
                wait_limits_s = await retry(partial(_fetch_wait_limits_s, self._call_log, parent, steps))
            executor = StepExecutor(self._context, loader, parent, wait_limits_s, retry_escalated=retry_escalated)
            return await executor.execute_all(steps)
        finally:
            await cancel_and_wait([renewal_task])

    async def _abort_retrying_calls(self, steps: Sequence[UndoStep]) -> None:
        """Abort the calls that retry until they succeed. They would otherwise go on while earlier steps are undone."""
        retrying = [loaded for loaded in select_calls_to_undo(steps) if uses_forward_recovery(loaded.call.labels)]
        await run_in_batches(retrying, lambda loaded: abort_call(self._call_log, loaded.state, loaded.call))

    async def acquire_hold(self, success: Committed, conversation: str | None, parent: ToolExecution | None) -> bool:
        """Record that `parent` reuses a call's result. Return False if a rollback has made that result unusable."""
        holds = await record_reuse(self._call_log, success, conversation, parent)
        if holds.is_undo_forced and await self._call_log.is_still_in_effect(success):
            # Someone overrode the holds to undo this call, but never stored the undo: that process may have died.
            await self.undo(success.call_id, wait=False)
        return not holds.is_withheld  # a result is withheld from new requests once its undo is due

    async def undo(self, call_id: str, *, wait: bool = True, requester_ids: Collection[str] = ()) -> RollbackReport:
        """Roll back one call, even if others hold it. Without `wait`, report it as undone once the undo is stored.

        `requester_ids` are the running calls whose tools asked for this.
        """
        listed = RollbackCandidate(
            await fetch_latest_call_id(self._call_log, call_id)
        )  # a failed call may have been rerun
        scope = RollbackScope(ScopeKind.ONE_CALL, selected=[listed], requester_ids=requester_ids)
        # A preview, which plans without writing, is enough: the call's own undo rolls back its nested calls.
        loader = PlanLoader(self._call_log, scope, is_preview=True)
        steps = await loader.load_steps()
        await _wait_for_running_parents(self._call_log, steps, requester_ids)
        step = next((step for step in steps if step.call_id == listed.call_id), None)
        if step is None:
            return RollbackReport()
        loaded = step.loaded
        if loaded is None or step.blocker is not None:  # an expired call cannot be loaded
            return build_report([UndoResult(step.call_id, step.tool, step.blocker)])
        if not self._context.has_tool(loaded.call.tool):
            blocker = Blocker(NotUndoneReason.TOOL_NOT_REGISTERED)
            return build_report([UndoResult(listed.call_id, loaded.call.tool, blocker)])
        if loaded.has_deduplication_key:  # has a deduplication key, so may be shared
            ledger = HoldsLedger(self._call_log, loaded, is_preview=False)
            loader.inputs.holds[listed.call_id] = await ledger.update(override_holds)
        result = await StepExecutor(self._context, loader, wait=wait).execute(step)
        if result is None:
            return RollbackReport()
        if not wait:
            return build_report([result])
        released = await _wait_for_released_calls(self._context, _preview_nested_calls(self._call_log, loaded))
        return build_report([result, *released])

    async def wait_until_undone(self, aborted: Compensating | Escalated) -> RollbackReport:
        """Wait for the undo of an aborted transaction: a block of calls that is logged as their parent call.

        The report also lists the shared calls that it held.
        """
        call = await self._call_log.fetch_tool_call(aborted.call_id, aborted.incarnation)
        blocker = await wait_for_undo(self._call_log, self._call_log.watch_states(call.call_id), call)
        loaded = LoadedCall(aborted, call)
        loader = _preview_nested_calls(self._call_log, loaded)
        # Only a tool, not a transaction, can be suspended for user input and resumed.
        transaction = RollbackParent(to_call_ref(aborted), loaded.nested_ledger_id, is_resumed=False)
        # These undos may need a resource that the enclosing tool has locked, so waiting for them could deadlock.
        deadlock_prone_ids = set(await _fetch_wait_limits_s(self._call_log, transaction, await loader.load_steps()))
        released = await _wait_for_released_calls(self._context, loader, excluded_ids=deadlock_prone_ids)
        retained = find_retained_shared_calls(await loader.load_steps(), loader.inputs)  # its reads are cached
        return build_report([UndoResult(call.call_id, call.tool, blocker), *released, *retained])

    async def find_undo_target(self, undo: CallRef) -> SuccessfulCall | None:
        """Return the successful call that `undo` rolls back, or None if it can no longer be undone."""
        target = self._context.targets_by_undo_id.get(undo.call_id) or await read_undo_target(self._call_log, undo)
        if target is None:
            return None
        if await is_id_reused(self._call_log, target):
            return None  # the new call has the same idempotency key, so the undo could remove its effect
        return target


async def _wait_for_running_parents(
    call_log: CallLog, steps: Sequence[UndoStep], requester_ids: Collection[str]
) -> None:
    """Wait for the running parents of the calls to undo, if they locked the same resource.

    The undo of a nested call could otherwise overwrite its parent's writes. Parents that requested this rollback
    (`requester_ids`) or are themselves being undone are exempt.
    """
    to_undo = select_calls_to_undo(steps)
    exempt_ids = {*requester_ids, *(loaded.call.call_id for loaded in to_undo)}
    nested = [loaded for loaded in to_undo if PARENT_LABEL in loaded.call.labels]
    if any(loaded.call.labels[PARENT_LABEL] not in exempt_ids for loaded in nested):
        with_resources = [to_call_ref(loaded.state) for loaded in nested if loaded.locks_resources]
        await run_in_batches(with_resources, lambda ref: wait_for_parents(call_log, ref, exempt_ids))


async def _fetch_wait_limits_s(
    call_log: CallLog, parent: RollbackParent, steps: Sequence[UndoStep]
) -> dict[str, float]:
    """Return timeouts, by call_id, for the undos that could deadlock with `parent`. Most plans need no I/O.

    An undo waits for later calls that locked the same resource. If the plan includes a call older than `parent`,
    such as one whose result it reused, that undo may wait for `parent`, which must not wait forever in turn.
    """
    older = find_possibly_older_calls(parent, steps)
    if not older:
        return {}
    locked_resources = await fetch_own_and_ancestor_resources(call_log, parent.ref)
    if not locked_resources:
        return {}
    refs = [to_call_ref(loaded.state) for loaded in older]
    lock_positions = {ref.call_id: await fetch_claim_positions(call_log, ref) for ref in refs}
    return compute_wait_limits_s(parent, steps, locked_resources, lock_positions)


def _preview_nested_calls(call_log: CallLog, parent: LoadedCall) -> PlanLoader:
    """Return a read-only loader of the calls that `parent` made or reused."""
    return PlanLoader(call_log, RollbackScope(ScopeKind.NESTED_CALLS, parent.nested_ledger_id), is_preview=True)


async def _wait_for_released_calls(
    context: UndoContext, nested: PlanLoader, excluded_ids: Collection[str] = ()
) -> list[UndoResult]:
    """Report the shared calls that are still held, and retry or await the undos of those that are not."""
    executor = StepExecutor(context, nested)
    results = []
    for step in await nested.load_steps():
        has_expired = step.loaded is None
        if has_expired or step.call_id in excluded_ids:
            continue
        is_held = step.blocker is not None and step.blocker.reason is NotUndoneReason.HELD
        if is_held or await _is_undone_separately(context.call_log, step):
            results.append(await executor.execute(step))
    return [result for result in results if result is not None]


async def _is_undone_separately(call_log: CallLog, step: UndoStep) -> bool:
    """Whether the call has an undo that the parent's result does not cover."""
    undo = await call_log.fetch_state(to_undo_id(step.call_id))
    is_part_of_parent_undo = step.parent_ledger_id is not None  # None if the parent only reused the call
    is_still_running = isinstance(undo, Compensating)
    return undo is not None and (is_still_running or not is_part_of_parent_undo)
