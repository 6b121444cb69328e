"""Undo the calls of a rollback one after the other, as in a saga. Each call is one `UndoStep`.

Undo functions are not called here, because a crash would lose them. Instead, aborting a call makes the log dispatch its
undo as a durable job, which any process with the tool can run. Say a hotel is still being booked, after a flight:

1. The hotel call is `Permit`. Abort it, and wait while its undo runs (`Compensating`).
2. The flight has succeeded (`Committed`), and a success cannot be aborted. So open an *undo call*, a dummy that stands
   in for the flight, abort that, and wait in the same way. Announce this first, so that the model learns of it.

An undo that does not succeed is `Escalated` to an operator, who may keep the effect (`Kept`, a subclass). A call that
is not undone is reported with the reason, its `Blocker`.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from epochfence.calls import landing
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, to_call_ref
from epochfence.calls.cancellation import abort_call
from epochfence.calls.locks.resource_conflicts import ResourceConflicts
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.rollback.announcements import UndoAnnouncer
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import (
    UNORDERED,
    LoadedCall,
    RollbackCandidate,
    SkipReason,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.calls.rollback.settling import (
    SETTLING,
    Settling,
    fetch_result_ms,
    find_dependent_ids,
    wait_for_first_undo,
)
from epochfence.calls.rollback.undo_requests import (
    PICKUP_TIMEOUT_S,
    ReusedIdError,
    abort_dummy_call,
    escalate_undo,
    fetch_last_undo_attempt,
    open_dummy_call,
    retry_escalated_undo,
    wait_for_pickup,
    wait_for_undo,
)
from epochfence.calls.rollback.undo_targets import SuccessfulCall, build_undo_call, mark_undo_started
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, Kept, Permit
from epochfence.clients.round_trip import new_id, retry
from epochfence.conventions.endings import has_no_undo
from epochfence.conventions.relations import parse_undo_order
from epochfence.wire.call_names import to_undo_id

_ANNOUNCE_BATCH_SIZE = 32
_OWN_GROUP_PREFIX = "~settling/"
"""Only its first undo holds up the earlier ones, so an audit must not compare its end with their starts."""

StallObserver = Callable[[list[UndoResult] | None], None]
"""Gets a plan's results so far when a failing undo is escalated, and None when the plan goes on."""


class UndoContext(NamedTuple):
    """What all rollbacks of one agent in this process share."""

    call_log: CallLog
    agent_prefix: str
    open_calls: OpenCalls
    has_tool: Callable[[str], bool]
    conflicts: ResourceConflicts
    targets_by_undo_id: dict[str, SuccessfulCall]  # a cache for the undos that this process is waiting for


class StepExecutor:
    """Executes the steps that `loader` has planned. For the nested calls of a `parent`, see `wait_limits.py`."""

    def __init__(
        self,
        context: UndoContext,
        loader: PlanLoader,
        parent: RollbackParent | None = None,
        wait_limits_s: Mapping[str, float] | None = None,
        *,
        wait: bool = True,
        retry_escalated: bool = True,
        on_stalled: StallObserver = lambda results: None,
    ) -> None:
        self._on_stalled = on_stalled
        self._results: list[tuple[UndoStep, UndoResult]] = []
        self._step_index = 0
        self._context = context
        self._call_log = context.call_log
        self._loader = loader
        self._parent = parent
        self._wait_limits_s = wait_limits_s or {}  # by call_id, for each undo that could deadlock with `parent`
        self._wait = wait
        self._retry_escalated = retry_escalated
        self._announcer = UndoAnnouncer(context.call_log, context.agent_prefix, loader.inputs.holds)
        self._unavailable_tools: set[str] = set()
        self._parents_with_blocked_calls: set[str | None] = set()
        self._steps: Sequence[UndoStep] = ()

    @cached_property
    def _dependent_ids(self) -> set[str]:
        return find_dependent_ids([step.loaded for step in self._steps if step.loaded is not None])

    async def execute_all(self, steps: Sequence[UndoStep]) -> list[tuple[UndoStep, UndoResult]]:
        self._steps = steps
        step_results = self._results
        for index, step in enumerate(steps):
            self._step_index = index
            if index % _ANNOUNCE_BATCH_SIZE == 0:
                await retry(partial(self._announcer.announce_batch, steps[index : index + _ANNOUNCE_BATCH_SIZE]))
            result = await retry(partial(self.execute, step))
            self._on_stalled(None)
            if result is None:
                continue
            step_results.append((step, result))
            if result.is_failure:
                self._parents_with_blocked_calls.add(step.parent_ledger_id)
        return step_results

    def _report_stall(self) -> None:
        """Report the finished steps, the current one, whose undo is escalated, and those that wait for it."""
        results = [result for _, result in self._results]
        for position, step in enumerate(self._steps[self._step_index :]):
            if step.loaded is None or step.blocker is not None:
                results.append(UndoResult(step.call_id, step.tool, step.blocker))
            elif not step.loaded.is_suspended:
                reason = NotUndoneReason.QUEUED if position else NotUndoneReason.STILL_FAILING
                results.append(UndoResult(step.call_id, step.tool, Blocker(reason)))
        self._on_stalled(results)

    async def _wait_for_undo(
        self, states: AsyncGenerator[CallState | None, None], loaded: LoadedCall
    ) -> Blocker | None:
        return await wait_for_undo(self._call_log, states, loaded.call, self._report_stall)

    async def execute(self, step: UndoStep) -> UndoResult | None:
        """Undo one call, and return its entry for the report, or None if it never had an effect.

        An entry without a blocker means that the call is undone, or that its undo is stored and no longer awaited.
        """
        if step.loaded is None or step.blocker is not None:  # an expired call cannot be loaded
            return UndoResult(step.call_id, step.tool, step.blocker)
        call_id = step.call_id
        for tracked_id in (call_id, to_undo_id(call_id)):
            self._context.open_calls.add_local_task(tracked_id)  # so that background recovery does not time it out
        try:
            return await self._abort_and_undo(step, step.loaded)
        finally:
            self._context.targets_by_undo_id.pop(to_undo_id(call_id), None)
            for tracked_id in (call_id, to_undo_id(call_id)):
                self._context.open_calls.remove_local_task(tracked_id)

    async def _abort_and_undo(self, step: UndoStep, planned: LoadedCall) -> UndoResult | None:
        """Act on the call's current state, which may differ from `planned` because the earlier steps took time."""
        call_id = step.call_id
        tool = planned.call.tool
        current = await self._refresh_call(planned)
        if current is SkipReason.EXPIRED:
            return UndoResult(call_id, tool, Blocker(NotUndoneReason.EXPIRED))
        if current is SkipReason.NO_EFFECT:
            was_undone_meanwhile = isinstance(planned.state, Committed | Compensating | Escalated)
            return UndoResult(call_id, tool) if was_undone_meanwhile else None
        if current.is_suspended:
            return None  # the tool only asked for user input

        # The abort races the tool's result, so the call can still turn out to have succeeded or failed.
        state = await abort_call(self._call_log, current.state, current.call)
        if isinstance(state, Compensating | Escalated):  # record the abort, in case the call expires before a restart
            await self._loader.rollback_index.record_aborted(call_id, step.parent_ledger_id)
        if isinstance(state, Failed | Cancelled) and has_no_effect(state):
            return None
        assert not isinstance(state, Cancelled)
        blocker = await self._undo_and_wait(step._replace(loaded=LoadedCall(state, current.call)))
        if blocker == SETTLING:
            return UndoResult(call_id, tool, is_settling=True)
        return UndoResult(call_id, tool, blocker)

    async def _refresh_call(self, loaded: LoadedCall) -> LoadedCall | SkipReason:
        if isinstance(loaded.state, Committed) and self._call_log.is_within_retention(loaded.call.occurred_at_ms):
            return loaded
        return await self._loader.reader.read_or_cancel(RollbackCandidate(loaded.call.call_id))

    async def _undo_and_wait(self, step: UndoStep) -> Blocker | Settling | None:
        """Start the undo, and return its blocker, if any. The first case that applies decides how long to wait:

        `wait` is False              not at all
        the wait could deadlock      up to its limit, after which the undo continues in the background
        this process lacks the tool  up to PICKUP_TIMEOUT_S for another process to start it, and then as below
        the success is settling      until its first undo has run; see `settling.py`
        otherwise                    until the call is undone or blocked
        """
        assert step.loaded is not None
        loaded = step.loaded
        if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
            return Blocker(NotUndoneReason.NO_UNDO)
        limit_s = self._wait_limits_s.get(loaded.call.call_id, math.inf)
        could_deadlock = limit_s < math.inf
        is_settling = await self._is_settling(loaded)
        if could_deadlock:
            # The next undo may start before this one ends. Exempt the logged `step.order` from the audit's check.
            step = step._replace(order_group=UNORDERED)
        elif is_settling and step.order_group != UNORDERED:
            step = step._replace(order_group=_OWN_GROUP_PREFIX + new_id())
        undo_id = to_undo_id(loaded.call.call_id)
        with CallSubscription(self._call_log.connection, undo_id, with_reason=False) as subscription:
            try:
                undo_state = await self._ensure_undo_started(step, subscription)
            except ReusedIdError:
                return Blocker(NotUndoneReason.UNDO_ID_IN_USE)

            if is_settling and isinstance(undo_state, Compensating):
                self._context.open_calls.adopted_ids.add(undo_id)  # so that a shutdown waits for its last undo
            if not self._wait:
                return None
            if could_deadlock:
                until_s = asyncio.get_running_loop().time() + limit_s
                states = self._call_log.watch_states(undo_state.call_id, until_s)
                return await wait_for_undo(self._call_log, states, loaded.call)
            tool = loaded.call.tool
            if not self._context.has_tool(tool) and not await self._wait_for_other_process(undo_state, tool):
                self._context.open_calls.missing_tools.add(tool)
                await escalate_undo(self._call_log, undo_state.call_id)
                return Blocker(NotUndoneReason.NO_PROCESS_HAS_TOOL)
            if is_settling and isinstance(undo_state, Compensating) and await self._is_unordered(undo_state):
                whole_undo = self._wait_for_undo(self._call_log.watch_changes(subscription), loaded)
                return await wait_for_first_undo(self._call_log, to_call_ref(undo_state), whole_undo)
            if isinstance(loaded.state, Committed) and isinstance(undo_state, Compensating):
                # `subscription` already follows the undo call, which saves a query.
                return await self._wait_for_undo(self._call_log.watch_changes(subscription), loaded)
        return await self._wait_for_undo(self._call_log.watch_states(undo_state.call_id), loaded)

    async def _is_settling(self, loaded: LoadedCall) -> bool:
        tool = self._context.open_calls.tools.get(loaded.call.tool)
        if tool is None or not tool.settles_after_answer or not isinstance(loaded.state, Committed):
            return False
        if loaded.call.call_id in self._dependent_ids:
            return False  # it is waited for like any other call
        result_ms = await fetch_result_ms(self._call_log, loaded.state)
        until_ms = landing.lands_until_ms(deadline_ms=result_ms, ended_ms=result_ms, settle_ms=tool.settle_ms)
        return self._call_log.now_ms() < until_ms

    async def _is_unordered(self, undo_state: Compensating) -> bool:
        """A process without the tool may have opened the undo call, and promised that earlier undos wait for it."""
        order = parse_undo_order((await self._call_log.fetch_tool_call(*to_call_ref(undo_state))).labels)
        return order is None or order.group == UNORDERED or order.group.startswith(_OWN_GROUP_PREFIX)

    async def _wait_for_other_process(self, undo_state: CallState, tool: str) -> bool:
        """Return whether another process starts this undo in time. A plan times out only once per tool."""
        timeout_s = 0 if tool in self._unavailable_tools else PICKUP_TIMEOUT_S
        if await wait_for_pickup(self._call_log, undo_state, timeout_s):
            return True
        self._unavailable_tools.add(tool)
        return False

    async def _ensure_undo_started(self, step: UndoStep, subscription: CallSubscription) -> CallState:
        """Return the state of the call that tracks the undo: the aborted call itself, or a success's undo call."""
        assert step.loaded is not None
        state: CallState = step.loaded.state
        if isinstance(state, Committed):
            state = await self._start_undo_call(step, state, subscription)
        if isinstance(state, Escalated) and await self._should_retry_undo(step.loaded, state):
            await retry_escalated_undo(self._call_log, state)
        return state

    async def _start_undo_call(self, step: UndoStep, success: Committed, subscription: CallSubscription) -> CallState:
        """Open and abort the undo call. Its id derives from the call's, so all retries and processes share it."""
        assert step.loaded is not None
        call_log, call = self._call_log, step.loaded.call
        await self._announcer.ensure_announced(call)
        undo_call = build_undo_call(call, success, step.order)
        # If this process runs the undo, it need not read the call again, nor look for nested calls if there are none.
        target = SuccessfulCall(success, call, self._loader.may_have_nested_calls(step.loaded))
        self._context.targets_by_undo_id[undo_call.call_id] = target
        state = await open_dummy_call(call_log, undo_call, subscription)
        if not isinstance(state, Permit | Cancelled) and not await call_log.is_undo_of(state, success):
            raise ReusedIdError(undo_call.call_id)
        if not call_log.info.expires_by_time:
            return await abort_dummy_call(call_log, state, subscription)
        # The undo call will expire. Without a longer-lived marker, a later rollback could undo the success again.
        state, _ = await asyncio.gather(
            abort_dummy_call(call_log, state, subscription), mark_undo_started(call_log, to_call_ref(success))
        )
        return state

    async def _should_retry_undo(self, loaded: LoadedCall, undo_state: Escalated) -> bool:
        """Whether to retry an escalated undo. Each failure can alert an operator, so only if the cause may be gone."""
        if isinstance(undo_state, Kept) or not self._retry_escalated or not self._context.has_tool(loaded.call.tool):
            return False
        last_attempt = await fetch_last_undo_attempt(self._call_log, undo_state)
        if last_attempt is None:  # no process has ever started the undo, but this one has the tool
            return not has_no_undo(loaded.call)
        if last_attempt.refusal_reason is None:  # the undo function failed, and nothing here changes that
            return False
        # The undo was refused as unsafe. Retry unless a nested call still remains, or a later write is in the way.
        if loaded.nested_ledger_id in self._parents_with_blocked_calls:
            return False
        if not loaded.locks_resources:
            return True
        undone_first_ids = []
        if self._parent is not None and loaded.call.call_id in self._wait_limits_s:
            # Say the parent `checkout` reused an older `reserve`, and both wrote to one seat. The undo of `reserve`
            # then runs after the parent's. So writes by the parent, or by others with a wait limit, are no conflict.
            undone_first_ids = [self._parent.ref.call_id, *self._wait_limits_s.keys()]
        return not await self._context.conflicts.has_undo_conflict(to_call_ref(loaded.state), undone_first_ids)
