"""Executes a rollback plan one step at a time, newest call first. A failing undo holds up the older calls.

An open call is aborted, which triggers its compensation. A successful call cannot be changed, so it gets a separate
*undo call* with a deterministic id. That call is opened and immediately cancelled, which makes the processor dispatch a
durable compensation that any replica can run.

A parent's compensation plans the rollback of its own nested calls. Undoing one call therefore only stores that call's
undo, and everything that follows from it survives a crash.

Terms: a *keyed* call is shared by the parents that *hold* it, and is undone with its last holder. A *lineage* is the id
of a parent's nested-call ledger. `TakenBack` is the rollback report, and `PersonNeeded` escalates to an operator.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from epochfence.calls.call_log import NOBODY, CallLog, Opened, Standing, is_absent, is_over, known, ref_of
from epochfence.calls.cancellation import give_up
from epochfence.calls.identity import again_id
from epochfence.calls.labels import of_user
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resources import Resources
from epochfence.calls.rollback import holding
from epochfence.calls.rollback.fact_loading import PlanLoader
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.calls.rollback.plan import Gone, KnownCall, Listed, Scope, ScopeKind, UndoStep, left_to_others
from epochfence.calls.rollback.reports import Obstacle, TakenBack, UndoResult, WhyNotUndone, report_of
from epochfence.calls.rollback.retention import for_each, note_inner_call, note_undo
from epochfence.calls.rollback.wait_limits import OuterCall, possibly_older, wait_limits_s
from epochfence.calls.run_state import Run
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.call_state import CallHistory
from epochfence.clients.cluster_retries import retry
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, Kept, Permit
from epochfence.clients.planner import Terms
from epochfence.clients.round_trip import CallConflictError, end_tasks, new_id
from epochfence.errors import LogError, UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.ledgers import CallRef, CallTakenBack, as_label
from epochfence.protocol.conventions.relations import (
    CLAIMS,
    CONVERSATION,
    ORDER,
    OUTER,
    SUCCESS,
    UNDOES,
    order_of,
    success_seq_of,
    undo_id,
    undone_by,
)
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause

_TOLD_AHEAD = 32
_TOLD_FOR_S = 10.0
"""An older notification is repeated, because a conversation looks for the undo for only a minute after it."""
_OTHERS_BEGIN_WITHIN_S = 10.0
"""If no undo starts within this time, assume that no running process has the tool."""


class Success(NamedTuple):
    """The call that an undo call rolls back."""

    state: Committed
    call: ToolCall
    may_have_inner_calls: bool = True


class InnerCalls(NamedTuple):
    """`error` is set if a nested call was not undone, unless that is only because another call holds it."""

    is_empty: bool
    refusal: PersonNeeded | None


@dataclass
class _Work:
    """The options and progress of one plan's execution."""

    planning: PlanLoader
    wait: bool = True
    asks_again: bool = True
    """Whether to retry undos that were refused earlier."""
    outer: OuterCall | None = None
    """The call whose nested calls are being rolled back."""
    wait_limits_s: dict[str, float] = field(default_factory=dict)
    told_until_s: dict[str, float] = field(default_factory=dict)
    """By call_id: when the notification to its conversations expires."""
    with_calls_left: set[str | None] = field(default_factory=set)
    """The lineages of parents with a nested call that was not undone."""
    tools_of_nobody: set[str] = field(default_factory=set)


class _ReusedIdError(UsageError):
    def __init__(self, call_id: str) -> None:
        super().__init__(f"{call_id!r} is the undo of an earlier call that had the same id")


class RollbackExecutor:
    """Executes rollbacks in one process.

    `agent` is the prefix of the agent's tool names. `has_tool` tests whether this process can run a tool's undo.
    """

    def __init__(self, calls: CallLog, agent: str, unfinished: OpenCalls, has_tool: Callable[[str], bool]) -> None:
        self._calls = calls
        self._agent = agent
        self._unfinished = unfinished
        self._has_tool = has_tool
        self._resources = Resources(calls)
        self._successes: dict[str, Success] = {}
        """Cached while this process waits for the undo."""

    # ---- hooks for running calls and compensations -------------------------------------------------------------------

    async def hold(self, success: Committed, conversation: str | None, outer: Run | None) -> bool:
        """Record the reuse of a keyed call. Return whether its result may be used, in which case `parent` holds it."""
        holds = await holding.enter_repetition(self._calls, success, conversation, outer)
        if holds.is_overridden and await self._calls.with_undo(success) == (success, None):
            # The process that overrode the holds may have died before it opened the undo call.
            await self.undo(success.call_id, wait=False)
        return not holds.is_withheld

    async def note_end(self, outer: Run, tool: str, ended: Standing) -> None:
        """Record a nested call's outcome in its parent's ledger, so that an undo can find it after it expires."""
        await note_inner_call(self._calls, outer, tool, ended)

    async def success_undone_by(self, undo: CallRef) -> Success | None:
        """Return the successful call that an undo call rolls back, or None if it is no longer in the log.

        Also return None if a new call has reused its id. Both have the same idempotency key, so the undo could remove
        the new call's effect.
        """
        success = self._successes.get(undo.call_id) or await self._read_success(undo)
        if success is None or self._calls.is_surely_remembered(success.call.occurred_at_ms):
            return success
        now = await self._calls.state(success.call.call_id)
        if now is None or isinstance(now, Cancelled) or now.incarnation == success.state.incarnation:
            return success
        return None

    async def _read_success(self, undo: CallRef) -> Success | None:
        with suppress(LogError):
            labels = (await self._calls.tool_call(*undo)).labels
            call_id = undone_by(undo.call_id, labels) or undo.call_id
            seq = success_seq_of(labels)
            if seq is None:
                state = await self._calls.state(call_id)
            else:
                state = await self._calls.state_at(call_id, seq)
            order = order_of(labels)
            if isinstance(state, Committed) and (order is None or order.incarnation == state.incarnation):
                return Success(state, await self._calls.tool_call(call_id, state.incarnation))
        return None

    # ---- rollback entry points ---------------------------------------------------------------------------------------

    async def newest_run(self, call_id: str) -> str:
        """Return the call_id of the latest run. A call that failed without an effect may rerun under a derived id."""
        first_id = call_id
        number = 1
        state = await self._calls.state(call_id)
        while isinstance(state, Failed) and (state := await self._calls.state(again_id(first_id, number))) is not None:
            call_id = state.call_id
            number += 1
        return call_id

    async def undo(self, call_id: str, *, wait: bool = True, asking: Collection[str] = ()) -> TakenBack:
        """Roll back one call, overriding any holds. Without `wait`, report it as undone once the request is stored.

        The report also lists the keyed calls that were released: those still held, and those opened by others.
        """
        listed = Listed(await self.newest_run(call_id))
        planning = PlanLoader(self._calls, Scope(ScopeKind.ONE_CALL, listed=[listed], asking=asking), is_preview=True)
        steps = await planning.steps()
        await self._until_outer_calls_end(steps, asking)
        step = next((step for step in steps if step.listed.call_id == listed.call_id), None)
        if step is None:
            return TakenBack()
        found = step.found
        if found is not None and step.obstacle is None:
            if not self._has_tool(found.call.tool):
                step = step._replace(obstacle=Obstacle(WhyNotUndone.OTHER_TOOL))
            elif found.is_keyed:
                ledger = HoldsLedger(self._calls, found, is_preview=False)
                planning.facts.holds[listed.call_id] = await ledger.changed(holding.override)
        result = await self._take_back(step, _Work(planning, wait))
        if result is None:
            return TakenBack()
        if not wait or found is None or step.obstacle is not None:
            return report_of([result])
        return report_of([result, *await self._end_released_calls(self._preview_of_inner_calls(found))])

    async def until_undone(self, given_up: Compensating | Escalated) -> TakenBack:
        """Wait for an aborted transaction to be undone.

        The report is like that of `undo`, plus the keyed calls whose results the transaction only reused.
        """
        call = await self._calls.tool_call(given_up.call_id, given_up.incarnation)
        result = UndoResult(call.call_id, call.tool, await self._end(self._calls.states(call.call_id), call))
        inner = self._preview_of_inner_calls(KnownCall(given_up, call))
        transaction = OuterCall(ref_of(given_up), inner.scope.group, is_continued=False)
        # These undos may need a resource that the enclosing tool holds, so waiting for them could deadlock.
        may_be_blocked = await self._read_wait_limits_s(transaction, await inner.steps())
        released = await self._end_released_calls(inner, left_out=may_be_blocked)
        return report_of([result, *released, *left_to_others(await inner.steps(), inner.facts)])

    def _preview_of_inner_calls(self, outer: KnownCall) -> PlanLoader:
        return PlanLoader(self._calls, Scope(ScopeKind.INNER_CALLS, outer.lineage), is_preview=True)

    async def _end_released_calls(self, inner: PlanLoader, left_out: Collection[str] = ()) -> list[UndoResult]:
        """Collect the results for the keyed calls that a parent's completed undo has released.

        Each is either still held by others, or is undone because the parent was its last holder. The parent's undo has
        finished, so this method retries refused undos and waits for those that are still running.
        """
        work = _Work(inner)
        results = []
        for step in await inner.steps():
            if step.found is None or step.listed.call_id in left_out:
                continue
            is_held = step.obstacle is not None and step.obstacle.reason is WhyNotUndone.HELD
            if is_held or await self._is_undone_separately(step):
                results.append(await self._take_back(step, work))
        return [result for result in results if result is not None]

    async def _is_undone_separately(self, step: UndoStep) -> bool:
        """Whether the step has an undo whose outcome is not covered by the parent's completed undo."""
        undo = await self._calls.state(undo_id(step.listed.call_id))
        return undo is not None and (step.within is None or isinstance(undo, Compensating))

    async def inner_calls(self, outer: OuterCall, known_here: Sequence[str], *, asks_again: bool = True) -> InnerCalls:
        """Prevent `parent` from making more nested calls, and roll back the existing ones.

        `local_call_ids` are the nested calls seen by this process, used if the log does not support ledgers.
        """
        lineage = as_label(outer.lineage)
        planning = PlanLoader(
            self._calls, Scope(ScopeKind.INNER_CALLS, lineage), is_preview=False, known_here=known_here
        )
        ends = await self.carry_out(planning, outer._replace(lineage=lineage), asks_again=asks_again)
        return InnerCalls(not planning.facts.inner_calls[lineage], _refusal(lineage, ends))

    async def carry_out(
        self, planning: PlanLoader, outer: OuterCall | None = None, *, asks_again: bool = True
    ) -> list[tuple[UndoStep, UndoResult]]:
        """Load a plan and execute its steps, retrying while the log is unavailable."""
        steps = await retry(planning.steps)
        if not steps:
            return []
        await retry(partial(self._end_finishing, steps))
        await retry(partial(planning.memory.renew, planning.facts))
        renewing = asyncio.create_task(planning.memory.renew_while_waiting(planning.facts))
        work = _Work(planning, asks_again=asks_again, outer=outer)
        ends = []
        try:
            if outer is None:
                await retry(partial(self._until_outer_calls_end, steps, planning.scope.asking))
            else:
                work.wait_limits_s = await retry(partial(self._read_wait_limits_s, outer, steps))
            for index, step in enumerate(steps):
                if index % _TOLD_AHEAD == 0:
                    await retry(partial(self._tell_ahead, steps[index : index + _TOLD_AHEAD], work))
                result = await retry(partial(self._take_back, step, work))
                if result is None:
                    continue
                ends.append((step, result))
                if _is_left(result):
                    work.with_calls_left.add(step.within)
        finally:
            await end_tasks([renewing])
        return ends

    async def _until_outer_calls_end(self, steps: Sequence[UndoStep], asking: Collection[str]) -> None:
        """Wait for running parents that share a resource, unless they requested this rollback or are part of it."""
        going = [step.found for step in steps if step.found is not None and step.obstacle is None]
        exempt = {*asking, *(found.call.call_id for found in going)}
        inner = [found for found in going if CLAIMS in found.call.labels and OUTER in found.call.labels]
        if any(found.call.labels[OUTER] not in exempt for found in going if OUTER in found.call.labels):
            await for_each(inner, lambda found: self._resources.until_outer_calls_end(ref_of(found.state), exempt))

    async def _read_wait_limits_s(self, outer: OuterCall, steps: Sequence[UndoStep]) -> dict[str, float]:
        """Return timeouts, by call_id, for the undos that could deadlock with `parent`. Most plans need no I/O."""
        older = possibly_older(outer, steps)
        if not older:
            return {}
        held = await self._resources.held_around(outer.ref)
        if not held:
            return {}
        claims = {found.call.call_id: await self._resources.positions_of(ref_of(found.state)) for found in older}
        return wait_limits_s(outer, steps, held, claims)

    async def _end_finishing(self, steps: Sequence[UndoStep]) -> None:
        """Abort all `in_doubt="finish"` calls up front, so that none is retried while it waits to be undone."""
        going = [step.found for step in steps if step.found is not None and step.obstacle is None]
        finishing = [found for found in going if is_finishing(found.call.labels)]
        await for_each(finishing, lambda found: give_up(self._calls, found.state, found.call))

    # ---- executing a step --------------------------------------------------------------------------------------------

    async def _take_back(self, step: UndoStep, work: _Work) -> UndoResult | None:
        """Undo one call, waiting until it is undone or needs an operator. Return None if it never had an effect."""
        call_id = step.listed.call_id
        if step.found is None:
            return UndoResult(call_id, step.listed.tool, step.obstacle)
        tool = step.found.call.tool
        if step.obstacle is not None:
            return UndoResult(call_id, tool, step.obstacle)
        for followed in (call_id, undo_id(call_id)):
            self._unfinished.follow(followed)
        try:
            found = await self._present_fact(step.found, work.planning)
            if found is Gone.FORGOTTEN:
                return UndoResult(call_id, tool, Obstacle(WhyNotUndone.FORGOTTEN))
            if found is Gone.ABSENT and isinstance(step.found.state, Committed | Compensating | Escalated):
                return UndoResult(call_id, tool)
            if found is Gone.ABSENT or found.has_asked:
                return None
            state = await give_up(self._calls, found.state, found.call)
            if isinstance(state, Compensating | Escalated):
                await work.planning.memory.note_given_up(call_id, step.within)
            if isinstance(state, Failed | Cancelled) and is_absent(state):
                return None
            assert not isinstance(state, Cancelled)
            return UndoResult(call_id, tool, await self._undo(step._replace(found=KnownCall(state, found.call)), work))
        finally:
            self._successes.pop(undo_id(call_id), None)
            for followed in (call_id, undo_id(call_id)):
                self._unfinished.leave(followed)

    async def _present_fact(self, found: KnownCall, planning: PlanLoader) -> KnownCall | Gone:
        """Reload the call, unless it succeeded and is too recent to have expired."""
        if isinstance(found.state, Committed) and self._calls.is_surely_remembered(found.call.occurred_at_ms):
            return found
        return await planning.read_call(Listed(found.call.call_id))

    async def _undo(self, step: UndoStep, work: _Work) -> Obstacle | None:
        """Request a call's undo, and wait for it if `execution.wait` is set. Return the blocker, if any.

        A successful call gets an undo call. An aborted call is already being compensated.
        """
        assert step.found is not None
        found = step.found
        if isinstance(found.state, Committed) and has_no_undo(found.call):
            return Obstacle(WhyNotUndone.NO_UNDO)
        limit_s = work.wait_limits_s.get(found.call.call_id, math.inf)
        if limit_s < math.inf:
            step = step._replace(group="")  # the next undo may begin before this one ends
        with CallHistory(self._calls.connection, undo_id(found.call.call_id), with_reason=False) as history:
            compensated: Standing = found.state
            if isinstance(found.state, Committed):
                try:
                    compensated = await self._open_undo(step, found.state, work, history)
                except _ReusedIdError:
                    return Obstacle(WhyNotUndone.ID_OF_ITS_UNDO_IS_TAKEN)
            if isinstance(compensated, Escalated) and await self._may_succeed_now(found, compensated, work):
                await self._ask_again(compensated)
            if not work.wait:
                return None
            if limit_s < math.inf:
                until_s = asyncio.get_running_loop().time() + limit_s
                return await self._end(self._calls.states(compensated.call_id, until_s), found.call)
            if not self._has_tool(found.call.tool) and not await self._is_begun_elsewhere(compensated, found, work):
                await self._escalate(compensated.call_id, found.call.tool)
                return Obstacle(WhyNotUndone.NO_PROCESS_HAS_THE_TOOL)
            if isinstance(found.state, Committed) and isinstance(compensated, Compensating):
                return await self._end(self._calls.changes(history), found.call)
        return await self._end(self._calls.states(compensated.call_id), found.call)

    async def _open_undo(self, step: UndoStep, success: Committed, work: _Work, history: CallHistory) -> Standing:
        """Open and cancel the undo call for a successful call, and return its state."""
        assert step.found is not None
        call = step.found.call
        if asyncio.get_running_loop().time() >= work.told_until_s.pop(call.call_id, 0):
            await self._tell_conversations(call, work)
        labels = of_user(call.labels)
        if CONVERSATION in call.labels:
            labels[CONVERSATION] = call.labels[CONVERSATION]
        labels[UNDOES] = call.call_id
        labels[ORDER] = as_label(str(step.order))
        if success.seq:
            labels[SUCCESS] = str(success.seq)
        is_known_empty = work.planning.facts.inner_calls.get(step.found.lineage) == [] and self._calls.has_ledgers
        is_closed = work.planning.scope.kind is not ScopeKind.ONE_CALL
        self._successes[undo_id(call.call_id)] = Success(success, call, not (is_closed and is_known_empty))
        key = call.idempotency_key or str(ref_of(success))
        undo = replace(call, call_id=undo_id(call.call_id), idempotency_key=key, labels=labels)
        state = await self.open_for_nobody(undo, history)
        if not isinstance(state, Permit | Cancelled) and not await self._calls.is_undo_of(state, success):
            raise _ReusedIdError(undo.call_id)
        if not self._calls.forgets_by_time:
            return await self.cancel(state, history)
        state, _ = await asyncio.gather(self.cancel(state, history), note_undo(self._calls, ref_of(success)))
        return state

    async def open_for_nobody(self, call: ToolCall, history: CallHistory) -> Standing:
        """Open a call that no process runs. It exists only for its compensation, which `cancel` triggers."""
        terms = Terms()
        call = replace(
            call,
            event_id=new_id(),
            runner=NOBODY,
            source=self._calls.source,
            occurred_at_ms=self._calls.connection.now_ms(),
            policy=terms.policy,
            orphans=terms.orphans,
            max_epochs=terms.max_epochs,
        )
        try:
            return known(await history.ask(call, self._calls.answer_timeout_ms))
        except CallConflictError:
            raise _ReusedIdError(call.call_id) from None

    async def cancel(self, state: Standing, history: CallHistory) -> Standing:
        """Cancel a call opened by `open_without_runner`, unless another process already has."""
        if not isinstance(state, Permit):
            return state
        return await self._fence(state, Cause.CANCELLED, history)

    async def _fence(self, state: Opened, cause: Cause, history: CallHistory) -> Standing:
        """Send a Timeout for the call's current epoch and return the resulting state."""
        now_ms = self._calls.connection.now_ms()
        fence = Timeout(new_id(), state.call_id, state.epoch, state.incarnation, cause, self._calls.source, now_ms)
        return known(await history.ask(fence, self._calls.answer_timeout_ms))

    async def _end(self, states: AsyncGenerator[Standing | None, None], call: ToolCall) -> Obstacle | None:
        """Consume a compensation's `states` until it completes or is blocked. Return the blocker, if any.

        If `states` times out first, return None and let the undo continue in the background.
        """
        async with aclosing(states):
            async for state in states:
                if state is None:
                    return Obstacle(WhyNotUndone.FORGOTTEN)
                if isinstance(state, Cancelled) or is_absent(state):
                    return None
                if isinstance(state, Kept):
                    return Obstacle(WhyNotUndone.KEPT_BY_A_PERSON)
                if isinstance(state, Escalated) or getattr(state, "unsettled", False):
                    if (refusal := await self._calls.refusal(state)) is not None:
                        return Obstacle(WhyNotUndone.REFUSED, refusal)
                    if has_no_undo(call):
                        return Obstacle(WhyNotUndone.NO_UNDO)
        return None

    # ---- notifying conversations -------------------------------------------------------------------------------------

    async def _tell_ahead(self, steps: Sequence[UndoStep], work: _Work) -> None:
        """Announce the upcoming undos concurrently, which is faster than doing so step by step."""
        until_s = asyncio.get_running_loop().time() + _TOLD_FOR_S
        going = [step.found for step in steps if step.found is not None and step.obstacle is None]
        succeeded = [found.call for found in going if isinstance(found.state, Committed)]
        await for_each(succeeded, lambda call: self._tell_conversations(call, work))
        work.told_until_s = dict.fromkeys((call.call_id for call in succeeded), until_s)

    async def _tell_conversations(self, call: ToolCall, work: _Work) -> None:
        """Record the rollback in every conversation that made the call or reused its result.

        This must precede the undo, or a crash could leave an undo that the model never learns about.
        """
        agent = f"{call.runner}/" if call.tool.startswith(f"{call.runner}/") else self._agent
        conversations = set()
        if CONVERSATION in call.labels:
            conversations.add(call.labels[CONVERSATION])
        if (holds := work.planning.facts.holds.get(call.call_id)) is not None:
            conversations |= holds.conversations
        entry = CallTakenBack(call.call_id, call.tool, agent)
        for conversation in sorted(conversations):
            await self._calls.ledger(ledgers.conversation(conversation)).append(entry)

    # ---- escalated undos ---------------------------------------------------------------------------------------------

    async def _may_succeed_now(self, found: KnownCall, undo: Escalated, work: _Work) -> bool:
        """Whether the cause of an undo's escalation may have been resolved.

        Retrying unconditionally could raise a new alert for each failure.
        """
        if isinstance(undo, Kept) or not work.asks_again or not self._has_tool(found.call.tool):
            return False
        lease = await self._calls.ledger(ledgers.undos(ref_of(undo))).read_newest()
        if lease is None:
            return not has_no_undo(found.call)  # no process had the tool
        if lease.refused is None or found.lineage in work.with_calls_left:
            return False
        if CLAIMS not in found.call.labels:
            return True
        going = []
        if work.outer is not None and found.call.call_id in work.wait_limits_s:
            going = [work.outer.ref.call_id, *work.wait_limits_s]  # the undo will wait for these
        return not await self._resources.is_changed_since(ref_of(found.state), going)

    async def _ask_again(self, undo: Escalated) -> None:
        """Dispatch an escalated call's compensation again, as `epochfence resolve` does."""
        with suppress(NothingToResolveError):
            async for _ in Operator(self._calls.connection, self._calls.source).compensate_again(undo.call_id):
                pass

    async def _is_begun_elsewhere(self, compensated: Standing, found: KnownCall, work: _Work) -> bool:
        """Wait for another process to start this compensation, and return whether one did.

        After one timeout, the plan does not wait again for the same tool.
        """
        if isinstance(compensated, Cancelled) or is_over(compensated):
            return True
        until_s = asyncio.get_running_loop().time()
        if found.call.tool not in work.tools_of_nobody:
            until_s += _OTHERS_BEGIN_WITHIN_S
        async with aclosing(self._calls.states(compensated.call_id, until_s)) as states:
            async for state in states:
                if is_over(state):
                    return True
        if await self._calls.ledger(ledgers.undos(ref_of(compensated))).read_newest() is not None:
            return True
        work.tools_of_nobody.add(found.call.tool)
        return False

    async def _escalate(self, call_id: str, tool: str) -> None:
        """Exhaust the call's epochs, as the watchdog would. A process with the tool may still undo it later."""
        self._unfinished.lacking_tools.add(tool)
        state = await self._calls.state(call_id)
        with CallHistory(self._calls.connection, call_id, with_reason=False) as history:
            while isinstance(state, Compensating):
                state = await self._fence(state, Cause.WATCHDOG, history)


def _is_left(result: UndoResult) -> bool:
    """Whether a call should have been undone but was not. Being held by another call is not a failure."""
    return result.obstacle is not None and result.obstacle.reason is not WhyNotUndone.HELD


def _refusal(lineage: str, ends: Sequence[tuple[UndoStep, UndoResult]]) -> PersonNeeded | None:
    """Return the error that escalates the parent `lineage` if one of its direct nested calls was not undone."""
    left = [(step, result) for step, result in ends if _is_left(result) and step.within is not None]
    own = [result for step, result in left if step.within == lineage]
    if not own:
        return None
    more = f", and {len(own) - 1} more" if own[1:] else ""
    refusal = PersonNeeded(f"its inner call {own[0].in_words()}{more}")
    outer_calls = {step.within for step, _ in left}
    causes = [result for step, result in left if step.found is None or step.found.lineage not in outer_calls]
    if all(result.obstacle == Obstacle(WhyNotUndone.NO_UNDO) for result in causes):
        refusal.remark = Why.INNER_NO_UNDO
    return refusal
