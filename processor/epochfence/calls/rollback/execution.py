"""Undo a list of tool calls, newest first, as in a saga. A failing undo delays those of the older calls.

Suppose `book_flight` has succeeded and `book_hotel` is still running when the trip is rolled back. The undo functions
are not called here, because a crash would lose them. Instead, whenever a call is aborted, the processor (the service
that writes the log) dispatches a durable *compensation*, which any replica with the tool can run. So `book_hotel` is
simply aborted. But a success is final, so `book_flight` gets a separate *undo call*, which is opened and immediately
cancelled. The compensation of that call cancels the flight.

`execute_plan` loads one step per call, and for each in turn:

1. `_execute_step` reloads the call, and aborts it if it is still running.
2. `_ensure_compensation` opens the undo call (`_open_undo`) if the call had succeeded (`Committed`).
3. `wait_for_undo` waits for the compensation. It returns a `Blocker`, the reason, if the call cannot be undone.

`rollbacks.py` calls `execute_plan` for a whole rollback, and the runtime calls `undo` for a single call. If a tool has
called other tools, its compensation calls `roll_back_nested_calls`. So once a parent's undo is stored, those of its
nested calls survive a crash too.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import NO_RUNNER, CallState, OpenedState, has_no_effect, require_known, to_call_ref
from epochfence.calls.cancellation import abort_call
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resource_conflicts import ResourceConflicts
from epochfence.calls.resource_holders import fetch_claim_positions, fetch_own_and_ancestor_resources, wait_for_parents
from epochfence.calls.rollback import holding, plan
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.calls.rollback.nested_failures import build_parent_error, is_failure
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import (
    UNORDERED,
    CallListing,
    LoadedCall,
    MissingCall,
    RollbackScope,
    ScopeKind,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, RollbackReport, UndoResult, build_report
from epochfence.calls.rollback.retention import mark_undo_opened, record_nested_outcome, run_in_batches
from epochfence.calls.rollback.undo_progress import fetch_undo_lease, wait_for_pickup, wait_for_undo
from epochfence.calls.rollback.undo_targets import SuccessfulCall, build_undo_call, is_id_reused, read_undo_target
from epochfence.calls.rollback.wait_limits import RollbackParent, compute_wait_limits_s, find_possibly_older_calls
from epochfence.calls.run_numbers import build_run_id
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.call_state import CallHistory
from epochfence.clients.cluster_retries import retry
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, Kept, Running
from epochfence.clients.planner import Terms
from epochfence.clients.round_trip import CallConflictError, cancel_and_wait, new_id
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRef, CallRolledBack, to_label
from epochfence.protocol.conventions.relations import CLAIMS_LABEL, CONVERSATION_LABEL, PARENT_LABEL, to_undo_id
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause

_NOTIFY_BATCH_SIZE = 32
_NOTIFICATION_TTL_S = 10.0
"""An older notification is repeated, because a conversation looks for the undo for only a minute after it."""
_PICKUP_TIMEOUT_S = 10.0
"""If no undo starts within this time, assume that no running process has the tool."""


class NestedRollbackResult(NamedTuple):
    """`error` is set if a nested call was not undone, unless that is only because another parent still uses it."""

    is_empty: bool
    error: PersonNeeded | None


@dataclass
class _PlanExecution:
    loader: PlanLoader
    wait: bool = True
    retry_refused: bool = True  # also retry the undos that were refused earlier
    parent: RollbackParent | None = None
    """The call whose nested calls are being rolled back."""
    wait_limits_s: dict[str, float] = field(default_factory=dict)
    """By call_id: how long to wait for an undo that could deadlock with `parent`. Other waits have no limit."""
    notified_until_s: dict[str, float] = field(default_factory=dict)
    """By call_id: when the notification to its conversations expires."""
    blocked_parents: set[str | None] = field(default_factory=set)
    """Parents with a nested call that was not undone. A plan names a parent by `nested_ledger_id`."""
    unavailable_tools: set[str] = field(default_factory=set)


class _ReusedIdError(UsageError):
    def __init__(self, call_id: str) -> None:
        super().__init__(f"{call_id!r} is the undo of an earlier call that had the same id")


class RollbackExecutor:
    """`agent` is the prefix of the agent's tool names. `has_tool` tests whether this process can run a tool's undo."""

    def __init__(self, call_log: CallLog, agent: str, open_calls: OpenCalls, has_tool: Callable[[str], bool]) -> None:
        self._call_log = call_log
        self._agent = agent
        self._open_calls = open_calls
        self._has_tool = has_tool
        self._conflicts = ResourceConflicts(call_log)
        self._targets_by_undo_id: dict[str, SuccessfulCall] = {}
        """Cached while this process waits for the undo."""

    # ---- executing a plan --------------------------------------------------------------------------------------------

    async def roll_back_nested_calls(
        self, parent: RollbackParent, local_call_ids: Sequence[str], *, retry_refused: bool = True
    ) -> NestedRollbackResult:
        """Prevent `parent` from making more nested calls, and roll back the existing ones.

        They are read from the parent's *ledger*, an append-only list in the log. During an upgrade, the processor may
        not support ledgers yet. Then `local_call_ids`, the calls seen by this process, are used.
        """
        nested_ledger_id = to_label(parent.nested_ledger_id)
        scope = RollbackScope(ScopeKind.NESTED_CALLS, nested_ledger_id)
        loader = PlanLoader(self._call_log, scope, is_preview=False, local_call_ids=local_call_ids)
        step_results = await self.execute_plan(
            loader, parent._replace(nested_ledger_id=nested_ledger_id), retry_refused=retry_refused
        )
        return NestedRollbackResult(
            not loader.inputs.nested_calls[nested_ledger_id], build_parent_error(nested_ledger_id, step_results)
        )

    async def execute_plan(
        self, loader: PlanLoader, parent: RollbackParent | None = None, *, retry_refused: bool = True
    ) -> list[tuple[UndoStep, UndoResult]]:
        """Load a plan and execute its steps, retrying while the log is unavailable."""
        steps = await retry(loader.load_steps)
        if not steps:
            return []
        await retry(partial(self._abort_retrying_calls, steps))
        # A failing undo can stall the plan for days. What the remaining steps need must not expire meanwhile.
        await retry(partial(loader.retention.renew, loader.inputs))
        renewal_task = asyncio.create_task(loader.retention.renew_periodically(loader.inputs))
        execution = _PlanExecution(loader, retry_refused=retry_refused, parent=parent)
        try:
            if parent is None:
                await retry(partial(self._wait_for_running_parents, steps, loader.scope.requester_ids))
            else:
                execution.wait_limits_s = await retry(partial(self._read_wait_limits_s, parent, steps))
            return await self._execute_steps(steps, execution)
        finally:
            await cancel_and_wait([renewal_task])

    async def _execute_steps(
        self, steps: Sequence[UndoStep], execution: _PlanExecution
    ) -> list[tuple[UndoStep, UndoResult]]:
        step_results = []
        for index, step in enumerate(steps):
            if index % _NOTIFY_BATCH_SIZE == 0:
                await retry(partial(self._notify_batch, steps[index : index + _NOTIFY_BATCH_SIZE], execution))
            result = await retry(partial(self._execute_step, step, execution))
            if result is None:
                continue
            step_results.append((step, result))
            if is_failure(result):
                execution.blocked_parents.add(step.parent_ledger_id)
        return step_results

    async def _wait_for_running_parents(self, steps: Sequence[UndoStep], requester_ids: Collection[str]) -> None:
        """Wait for running parents that locked the same resource as a step, whose undo could overwrite their writes.

        Parents that requested this rollback or are part of it are exempt.
        """
        to_undo = _select_calls_to_undo(steps)
        exempt_ids = {*requester_ids, *(loaded.call.call_id for loaded in to_undo)}
        nested = [loaded for loaded in to_undo if PARENT_LABEL in loaded.call.labels]
        if any(loaded.call.labels[PARENT_LABEL] not in exempt_ids for loaded in nested):
            with_resources = [to_call_ref(loaded.state) for loaded in nested if _locks_resources(loaded.call)]
            await run_in_batches(with_resources, lambda ref: wait_for_parents(self._call_log, ref, exempt_ids))

    async def _read_wait_limits_s(self, parent: RollbackParent, steps: Sequence[UndoStep]) -> dict[str, float]:
        """Return timeouts, by call_id, for the undos that could deadlock with `parent`. Most plans need no I/O.

        An undo waits for later calls that locked the same resource. If the plan includes a call older than `parent`,
        such as one whose result it reused, that undo may wait for `parent`, which must not wait forever in turn.
        """
        older = find_possibly_older_calls(parent, steps)
        if not older:
            return {}
        locked_resources = await fetch_own_and_ancestor_resources(self._call_log, parent.ref)
        if not locked_resources:
            return {}
        refs = [to_call_ref(loaded.state) for loaded in older]
        claims = {ref.call_id: await fetch_claim_positions(self._call_log, ref) for ref in refs}
        return compute_wait_limits_s(parent, steps, locked_resources, claims)

    async def _abort_retrying_calls(self, steps: Sequence[UndoStep]) -> None:
        """Abort all `in_doubt="finish"` calls up front, so that none is retried while it waits to be undone."""
        finishing = [loaded for loaded in _select_calls_to_undo(steps) if uses_forward_recovery(loaded.call.labels)]
        await run_in_batches(finishing, lambda loaded: abort_call(self._call_log, loaded.state, loaded.call))

    # ---- executing a step --------------------------------------------------------------------------------------------

    async def _execute_step(self, step: UndoStep, execution: _PlanExecution) -> UndoResult | None:
        """Undo one call, and return its entry for the report:

        - None if the call never had an effect, so the report omits it;
        - a result with a blocker if the call cannot be undone;
        - a result without one if it is undone, or if its undo is stored and `execution` says not to wait any longer.
        """
        if step.loaded is None or step.blocker is not None:  # an expired call cannot be loaded
            return _to_blocked_result(step)
        call_id = step.listed.call_id
        for tracked_id in (call_id, to_undo_id(call_id)):
            self._open_calls.follow(tracked_id)  # so that background recovery does not time it out
        try:
            return await self._abort_and_undo(step, step.loaded, execution)
        finally:
            self._targets_by_undo_id.pop(to_undo_id(call_id), None)
            for tracked_id in (call_id, to_undo_id(call_id)):
                self._open_calls.unfollow(tracked_id)

    async def _abort_and_undo(
        self, step: UndoStep, planned: LoadedCall, execution: _PlanExecution
    ) -> UndoResult | None:
        """Act on the call's current state, which may differ from `planned` because the earlier steps took time."""
        call_id = step.listed.call_id
        tool = planned.call.tool
        current = await self._refresh_call(planned, execution.loader)
        if current is MissingCall.EXPIRED:
            return UndoResult(call_id, tool, Blocker(NotUndoneReason.EXPIRED))
        if current is MissingCall.NO_EFFECT:
            was_undone_meanwhile = isinstance(planned.state, Committed | Compensating | Escalated)
            return UndoResult(call_id, tool) if was_undone_meanwhile else None
        if current.is_suspended:
            return None  # the tool only asked for user input

        # The abort races the tool's result, so the call can still turn out to have succeeded or failed.
        state = await abort_call(self._call_log, current.state, current.call)
        if isinstance(state, Compensating | Escalated):
            await execution.loader.retention.record_aborted(call_id, step.parent_ledger_id)
        if isinstance(state, Failed | Cancelled) and has_no_effect(state):
            return None
        assert not isinstance(state, Cancelled)
        blocker = await self._undo_and_wait(step._replace(loaded=LoadedCall(state, current.call)), execution)
        return UndoResult(call_id, tool, blocker)

    async def _refresh_call(self, loaded: LoadedCall, loader: PlanLoader) -> LoadedCall | MissingCall:
        if isinstance(loaded.state, Committed) and self._call_log.is_within_retention(loaded.call.occurred_at_ms):
            return loaded
        return await loader.read_call(CallListing(loaded.call.call_id))

    async def _undo_and_wait(self, step: UndoStep, execution: _PlanExecution) -> Blocker | None:
        """Start the undo, and return its blocker, if any. The first case that applies decides how long to wait:

        `execution.wait` is False    not at all
        the wait could deadlock      up to its limit, after which the undo continues in the background
        this process lacks the tool  up to _PICKUP_TIMEOUT_S for another process to start it, and then as below
        otherwise                    until the call is undone or blocked
        """
        assert step.loaded is not None
        loaded = step.loaded
        if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
            return Blocker(NotUndoneReason.NO_UNDO)
        limit_s = execution.wait_limits_s.get(loaded.call.call_id, math.inf)
        could_deadlock = limit_s < math.inf
        if could_deadlock:
            # The next undo may start before this one ends, which an audit must not report as a wrong order.
            step = step._replace(order_group=UNORDERED)
        with CallHistory(self._call_log.connection, to_undo_id(loaded.call.call_id), with_reason=False) as history:
            try:
                undo_state = await self._ensure_compensation(step, execution, history)
            except _ReusedIdError:
                return Blocker(NotUndoneReason.UNDO_ID_IN_USE)

            if not execution.wait:
                return None
            if could_deadlock:
                until_s = asyncio.get_running_loop().time() + limit_s
                states = self._call_log.watch_states(undo_state.call_id, until_s)
                return await wait_for_undo(self._call_log, states, loaded.call)
            tool = loaded.call.tool
            if not self._has_tool(tool) and not await self._wait_for_other_process(undo_state, tool, execution):
                await self._escalate(undo_state.call_id, tool)
                return Blocker(NotUndoneReason.NO_PROCESS_HAS_TOOL)
            if isinstance(loaded.state, Committed) and isinstance(undo_state, Compensating):
                # `history` already follows the undo call, which saves a query.
                return await wait_for_undo(self._call_log, self._call_log.watch_changes(history), loaded.call)
        return await wait_for_undo(self._call_log, self._call_log.watch_states(undo_state.call_id), loaded.call)

    async def _ensure_compensation(self, step: UndoStep, execution: _PlanExecution, history: CallHistory) -> CallState:
        """Return the state of the call that has the compensation: the aborted call itself, or a success's undo call."""
        assert step.loaded is not None
        state: CallState = step.loaded.state
        if isinstance(state, Committed):
            state = await self._open_undo(step, state, execution, history)
        if isinstance(state, Escalated) and await self._should_retry_undo(step.loaded, state, execution):
            await self._retry_undo(state)
        return state

    async def _open_undo(
        self, step: UndoStep, success: Committed, execution: _PlanExecution, history: CallHistory
    ) -> CallState:
        """Open and cancel the undo call. Its id derives from the call's, so all retries and processes share it."""
        assert step.loaded is not None
        call_log, call = self._call_log, step.loaded.call
        needs_notification = asyncio.get_running_loop().time() >= execution.notified_until_s.pop(call.call_id, 0)
        if needs_notification:
            await self._notify_conversations(call, execution)
        undo = build_undo_call(call, success, step.order)
        is_leaf = self._is_proven_leaf(step.loaded, execution.loader)
        self._targets_by_undo_id[undo.call_id] = SuccessfulCall(success, call, may_have_nested_calls=not is_leaf)
        state = await self.open_without_runner(undo, history)
        if not isinstance(state, Running | Cancelled) and not await call_log.is_undo_of(state, success):
            raise _ReusedIdError(undo.call_id)
        if not call_log.info.expires_by_time:
            return await self.cancel(state, history)
        # The undo call will expire. Without a longer-lived marker, a later rollback could undo the success again.
        state, _ = await asyncio.gather(self.cancel(state, history), mark_undo_opened(call_log, to_call_ref(success)))
        return state

    def _is_proven_leaf(self, loaded: LoadedCall, loader: PlanLoader) -> bool:
        """Whether planning found no nested calls and barred new ones. A ONE_CALL plan only reads, so it bars none."""
        is_list_final = self._call_log.info.has_ledgers and loader.scope.kind is not ScopeKind.ONE_CALL
        return is_list_final and loader.inputs.nested_calls.get(loaded.nested_ledger_id) == []

    async def open_without_runner(self, call: ToolCall, history: CallHistory) -> CallState:
        """Open a call that no process runs. It exists only for its compensation, which `cancel` triggers."""
        terms = Terms()  # the default call options
        call = replace(
            call,
            event_id=new_id(),
            runner=NO_RUNNER,
            source=self._call_log.source,
            occurred_at_ms=self._call_log.connection.now_ms(),
            policy=terms.policy,
            orphans=terms.orphans,
            max_epochs=terms.max_epochs,
        )
        try:
            return require_known(await history.submit(call, self._call_log.answer_timeout_ms))
        except CallConflictError:
            raise _ReusedIdError(call.call_id) from None

    async def cancel(self, state: CallState, history: CallHistory) -> CallState:
        """Cancel a call opened by `open_without_runner`, unless another process already has."""
        return await self._send_timeout(state, Cause.CANCELLED, history) if isinstance(state, Running) else state

    async def _send_timeout(self, state: OpenedState, cause: Cause, history: CallHistory) -> CallState:
        """End the call's current attempt (epoch), and return the resulting state."""
        now_ms = self._call_log.connection.now_ms()
        event = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, cause, self._call_log.source, now_ms)
        return require_known(await history.submit(event, self._call_log.answer_timeout_ms))

    # ---- single and shared calls -------------------------------------------------------------------------------------

    async def acquire_hold(self, success: Committed, conversation: str | None, parent: ToolExecution | None) -> bool:
        """Record that `parent` reuses the result of a call. Return False if a rollback has made that result unusable.

        Requests with the same `key=` value share one *keyed* call: two trips may need the same `buy_visa`. Each parent
        *holds* the call, as in reference counting, and the call is undone when the last hold is released.
        """
        holds = await holding.record_reuse(self._call_log, success, conversation, parent)
        if holds.is_undo_forced and await self._call_log.is_still_in_effect(success):
            # Someone overrode the holds to undo this call, but it has no undo call: that process may have died.
            await self.undo(success.call_id, wait=False)
        return not holds.is_withheld

    async def find_latest_run_id(self, call_id: str) -> str:
        """Return the call_id of the latest run. A call that failed without an effect may rerun under a derived id."""
        base_id = call_id
        run_number = 1
        state = await self._call_log.fetch_state(call_id)
        while isinstance(state, Failed):
            state = await self._call_log.fetch_state(build_run_id(base_id, run_number))
            if state is not None:
                call_id = state.call_id
            run_number += 1
        return call_id

    async def undo(self, call_id: str, *, wait: bool = True, requester_ids: Collection[str] = ()) -> RollbackReport:
        """Roll back one call, overriding any holds. Without `wait`, report it as undone once that is stored."""
        listed = CallListing(await self.find_latest_run_id(call_id))
        scope = RollbackScope(ScopeKind.ONE_CALL, listed=[listed], requester_ids=requester_ids)
        # A preview, which plans without writing, is enough: the call's own compensation rolls back its nested calls.
        loader = PlanLoader(self._call_log, scope, is_preview=True)
        steps = await loader.load_steps()
        await self._wait_for_running_parents(steps, requester_ids)
        step = next((step for step in steps if step.listed.call_id == listed.call_id), None)
        if step is None:
            return RollbackReport()
        loaded = step.loaded
        if loaded is None or step.blocker is not None:
            return build_report([_to_blocked_result(step)])
        if not self._has_tool(loaded.call.tool):
            blocker = Blocker(NotUndoneReason.TOOL_NOT_REGISTERED)
            return build_report([UndoResult(listed.call_id, loaded.call.tool, blocker)])
        if loaded.is_keyed:
            ledger = HoldsLedger(self._call_log, loaded, is_preview=False)
            loader.inputs.holds[listed.call_id] = await ledger.update(holding.override_holds)
        result = await self._execute_step(step, _PlanExecution(loader, wait=wait))
        if result is None:
            return RollbackReport()
        released = await self._finish_released_calls(self._preview_nested_calls(loaded)) if wait else []
        return build_report([result, *released])

    async def wait_until_undone(self, aborted: Compensating | Escalated) -> RollbackReport:
        """Wait for an aborted transaction's undo. Report like `undo`, plus the keyed calls that it only reused."""
        call = await self._call_log.fetch_tool_call(aborted.call_id, aborted.incarnation)
        blocker = await wait_for_undo(self._call_log, self._call_log.watch_states(call.call_id), call)
        nested = self._preview_nested_calls(LoadedCall(aborted, call))
        transaction = RollbackParent(to_call_ref(aborted), nested.scope.plan_id, is_resumed=False)
        # These undos may need a resource that the enclosing tool has locked, so waiting for them could deadlock.
        may_be_blocked = await self._read_wait_limits_s(transaction, await nested.load_steps())
        released = await self._finish_released_calls(nested, excluded_ids=may_be_blocked)
        retained = plan.find_retained_shared_calls(await nested.load_steps(), nested.inputs)
        return build_report([UndoResult(call.call_id, call.tool, blocker), *released, *retained])

    def _preview_nested_calls(self, parent: LoadedCall) -> PlanLoader:
        return PlanLoader(
            self._call_log, RollbackScope(ScopeKind.NESTED_CALLS, parent.nested_ledger_id), is_preview=True
        )

    async def _finish_released_calls(self, nested: PlanLoader, excluded_ids: Collection[str] = ()) -> list[UndoResult]:
        """After a trip is undone, report what became of the keyed calls that it held, such as the visa.

        Either another trip still holds the visa, or it has an undo of its own. That undo may have been refused or still
        be running, so `_execute_step` retries or awaits it.
        """
        execution = _PlanExecution(nested)
        results = []
        for step in await nested.load_steps():
            if step.loaded is None or step.listed.call_id in excluded_ids:
                continue
            is_held = step.blocker is not None and step.blocker.reason is NotUndoneReason.HELD
            if is_held or await self._is_undone_separately(step):
                results.append(await self._execute_step(step, execution))
        return [result for result in results if result is not None]

    async def _is_undone_separately(self, step: UndoStep) -> bool:
        undo = await self._call_log.fetch_state(to_undo_id(step.listed.call_id))
        is_part_of_parent_undo = step.parent_ledger_id is not None
        is_still_running = isinstance(undo, Compensating)
        return undo is not None and (is_still_running or not is_part_of_parent_undo)

    # ---- hooks for running calls and compensations -------------------------------------------------------------------

    async def record_nested_outcome(self, parent: ToolExecution, tool: str, state: CallState) -> None:
        """Record a nested call's outcome with its parent, so that an undo can find it after the call expires."""
        await record_nested_outcome(self._call_log, parent, tool, state)

    async def find_undo_target(self, undo: CallRef) -> SuccessfulCall | None:
        """Return the successful call that an undo call rolls back, or None if it can no longer be undone."""
        target = self._targets_by_undo_id.get(undo.call_id) or await read_undo_target(self._call_log, undo)
        if target is None:
            return None
        if await is_id_reused(self._call_log, target):
            return None  # the new call has the same idempotency key, so the undo could remove its effect
        return target

    # ---- notifying conversations -------------------------------------------------------------------------------------

    async def _notify_batch(self, steps: Sequence[UndoStep], execution: _PlanExecution) -> None:
        """Announce the upcoming undos concurrently, which is faster than doing so step by step."""
        until_s = asyncio.get_running_loop().time() + _NOTIFICATION_TTL_S
        succeeded = [loaded.call for loaded in _select_calls_to_undo(steps) if isinstance(loaded.state, Committed)]
        await run_in_batches(succeeded, lambda call: self._notify_conversations(call, execution))
        execution.notified_until_s = dict.fromkeys((call.call_id for call in succeeded), until_s)

    async def _notify_conversations(self, call: ToolCall, execution: _PlanExecution) -> None:
        """Record the rollback in every conversation that made the call or reused its result.

        This must precede the undo, or a crash could leave an undo that the model never learns about.
        """
        agent = f"{call.runner}/" if call.tool.startswith(f"{call.runner}/") else self._agent
        conversations = set()
        if CONVERSATION_LABEL in call.labels:
            conversations.add(call.labels[CONVERSATION_LABEL])
        if (holds := execution.loader.inputs.holds.get(call.call_id)) is not None:
            conversations |= holds.conversations
        entry = CallRolledBack(call.call_id, call.tool, agent)
        for conversation in sorted(conversations):
            await self._call_log.ledger(ledgers.conversation(conversation)).append(entry)

    # ---- escalated undos ---------------------------------------------------------------------------------------------

    async def _should_retry_undo(self, loaded: LoadedCall, undo: Escalated, execution: _PlanExecution) -> bool:
        """Whether to dispatch an undo again that was escalated to an operator.

        Each failure could raise a new alert, so retry only if the cause may be gone. The lease, which a process takes
        when it starts the undo, shows the cause:

        - No lease: no process had the tool. This one has it, so retry if the tool has an undo.
        - A lease without a refusal: the undo function failed. Nothing here changes that.
        - A refusal: retry, unless a nested call is still not undone or a later write is still in the way.
        """
        if isinstance(undo, Kept) or not execution.retry_refused or not self._has_tool(loaded.call.tool):
            return False
        lease = await fetch_undo_lease(self._call_log, undo)
        if lease is None:
            return not has_no_undo(loaded.call)
        if lease.refusal_reason is None or loaded.nested_ledger_id in execution.blocked_parents:
            return False
        if not _locks_resources(loaded.call):
            return True
        to_undo = []
        if execution.parent is not None and loaded.call.call_id in execution.wait_limits_s:
            to_undo = [execution.parent.ref.call_id, *execution.wait_limits_s]  # the undo will wait for these
        return not await self._conflicts.has_undo_conflict(to_call_ref(loaded.state), to_undo)

    async def _retry_undo(self, undo: Escalated) -> None:
        with suppress(NothingToResolveError):
            async for _ in Operator(self._call_log.connection, self._call_log.source).retry_undo(undo.call_id):
                pass

    async def _wait_for_other_process(self, undo_state: CallState, tool: str, execution: _PlanExecution) -> bool:
        """Return whether another process starts this compensation in time. A plan times out only once per tool."""
        timeout_s = 0 if tool in execution.unavailable_tools else _PICKUP_TIMEOUT_S
        if await wait_for_pickup(self._call_log, undo_state, timeout_s):
            return True
        execution.unavailable_tools.add(tool)
        return False

    async def _escalate(self, call_id: str, tool: str) -> None:
        """Hand the call to an operator by timing out all its attempts. A process with the tool may still undo it."""
        self._open_calls.missing_tools.add(tool)
        state = await self._call_log.fetch_state(call_id)
        with CallHistory(self._call_log.connection, call_id, with_reason=False) as history:
            while isinstance(state, Compensating):
                state = await self._send_timeout(state, Cause.WATCHDOG, history)


def _select_calls_to_undo(steps: Sequence[UndoStep]) -> list[LoadedCall]:
    return [step.loaded for step in steps if step.loaded is not None and step.blocker is None]


def _to_blocked_result(step: UndoStep) -> UndoResult:
    tool = step.listed.tool if step.loaded is None else step.loaded.call.tool
    return UndoResult(step.listed.call_id, tool, step.blocker)


def _locks_resources(call: ToolCall) -> bool:
    return CLAIMS_LABEL in call.labels
