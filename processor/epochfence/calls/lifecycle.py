"""Drive one request from admission to its result (`Ended`). `Call.run` lists the steps.

A call has one or more *runs*, each with its own call_id. A new run starts only if the earlier ones left no effect.
Several requests, possibly in different replicas, can ask for the same run. The log grants one of them the *start
right*; it runs the tool, and the others *join*, waiting for the outcome.

For example, a booking with the key `order-42` timed out in run 0. A second request with that key finds run 0 in the
log, waits for its undo, then opens run 1 and books. `repetition_rules` makes these choices.

`Permit` is the state of an open call. `request.outer` is the parent of a nested call. A *finishing* call
(`in_doubt="finish"`) is completed by lookup or retry instead of being undone after a timeout.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, nullcontext
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls import repetition_rules, used_keys
from epochfence.calls.advice.facts import read_for_request
from epochfence.calls.advice.rules import NOT_DONE, CallFacts, EffectStatus, GivenUp, classify_effect
from epochfence.calls.call_log import Opened, Standing, is_absent, is_over, kind_of, known, ref_of
from epochfence.calls.conversations import has_later_effect
from epochfence.calls.earlier_call_wait import EarlierCallWait
from epochfence.calls.finishing.opened_call import finish_options
from epochfence.calls.finishing.retry_loop import RetryLoop
from epochfence.calls.finishing.rules import may_run_anew
from epochfence.calls.finishing.tries_ledger import START_DELAY_MS, stored_ending
from epochfence.calls.identity import Identity, newest_run, raise_newest_run
from epochfence.calls.inner_calls import pausing_deadlines
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError, find_conflict
from epochfence.calls.opening_event import opening_event
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.repetition_rules import TAKEN_BACK, NextStep, Outcome, RunEnd
from epochfence.calls.request import Ended, OuterCallEndedError, Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_state import Lineage, Phase, Run
from epochfence.calls.run_until_deadline import SingleAttempt
from epochfence.clients.call_state import CallHistory
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    KeptAnswer,
    Permit,
)
from epochfence.clients.planner_call import CallRun
from epochfence.clients.round_trip import CallConflictError
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.ledgers import CallAwaited, CallTold
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.relations import TRANSACTION, undo_id
from epochfence.protocol.events import ToolCall

_MOST_RUNS = 1_000
"""The maximum number of runs that one request iterates over."""


class _OpenedRun(NamedTuple):
    """The log's response to opening or looking up a run."""

    state: Standing
    sent: ToolCall | None = None
    """This request's ToolCall, if the log accepted it."""
    free: list[Free] | None = None
    """The resources to claim (possibly []) if this request has the start right. None if it does not."""
    is_delayed: bool = False
    """Whether the start right came so late that other replicas cannot infer the start time from the open time."""


class Call:
    """The state of one request in progress. `on_open` is called each time `call_id` is set to an open call."""

    def __init__(self, services: Services, request: Request, at_open: Callable[["Call"], None]) -> None:
        self.request = request
        self.call_id: str | None = None
        """The open call that this request is waiting on."""
        self.is_waiting = False
        """Whether the request is blocked on other calls. It has no open call then, so it is safe to cancel."""
        self.conflict: KeyConflict | None = None
        """Set if the current run has the same key as this request but different arguments."""
        self.facts = CallFacts()
        """Details for the message that explains an aborted call."""
        self.is_cancelled = False
        self.is_to_be_given_up = False
        self._services = services
        self._calls = services.calls
        self._at_open = at_open
        self._waiting = EarlierCallWait(services, request)
        self._prerequisites = Prerequisites(services, request, self._waiting)
        self._history: CallHistory | None = None
        """A subscription to the current run's decisions."""
        self._followed: str | None = None
        self._retry_loop: RetryLoop | None = None
        """Set while the current run is a finishing call."""
        self._identity = request.identity
        self._number = 0
        self._lineage: Lineage | None = None
        """The earlier run whose nested calls the current run inherits."""
        self._wait_until_s = self._end_of_a_wait_s()
        self._stops_waiting = False

    def _end_of_a_wait_s(self) -> float:
        return asyncio.get_running_loop().time() + self._services.wait_timeout_ms / 1000

    async def run(self) -> Ended:
        """Run or join the call and return its result.

        Raises BusyError, OuterCallEndedError, KeyConflictError, errors from `request.before` and the planner, and
        ClusterError if the log does not respond.
        """
        if self.request.outer is not None:
            self.request.outer.has_inner_requests = True
        for _ in range(_MOST_RUNS):
            try:
                # 1. Wait for blocking calls, then open the run or find it in the log.
                opened = await self._open_run()
                if self._identity.is_key and opened.free is None:
                    opened = await self._meet_earlier_call(opened)

                # 2. Start the tool if this request has the start right. Otherwise join the run.
                tries = self._start_tool(opened) if opened.free is not None else await self._join(opened.state)

                # 3. Wait until the run commits or is aborted. `recovery` and `undoing` handle an aborted run.
                ended = await self._wait_for_outcome(opened, tries)
            finally:
                self._leave_run()

            # 4. If this request did not produce the outcome, either reuse it or move on to another run.
            if not await self._claim_own_outcome(opened, ended):
                end = await self._read_end(ended.outcome)
                step = repetition_rules.next_step(end)
                if step is not NextStep.ANSWER and not self.is_cancelled:
                    await self._go_on(step, end)
                    continue
                ended = Ended(await self._answer_of(end), None)
                self._note_dead_end(end)

            # 5. Record what the caller receives, so that later changes can be reported to its conversation.
            if isinstance(ended.outcome, GivenUp) and kind_of(ended.outcome.call_id) != TRANSACTION:
                self.facts = await read_for_request(self._services, self.request, ended.outcome, ended.run)
            await self._record_what_the_caller_learns(ended)
            return ended
        raise UsageError(f"{self.request.tool.name} was run {_MOST_RUNS:,} times for one call, without an effect")

    def is_for_call_of(self, other: "Call") -> bool:
        """Return whether both requests are known to share a call. An unkeyed step call has no id until it opens."""
        if other.conflict is not None and other._identity.refuses_conflicts:
            return False
        if self._identity.step and not self._identity.is_key:
            return self.call_id is not None and self.call_id == other.call_id
        return self._identity.first_id == other._identity.first_id

    def leave_finishing_call(self) -> None:
        """Let a finishing call continue without its cancelled caller. A later duplicate request gets its result."""
        if self._retry_loop is not None and self.call_id is not None:
            self._retry_loop.stop_trying()
            self._services.spawn(self._append_to_conversation(self._awaited(self.call_id)))

    def stop_waiting(self) -> None:
        """Make the request return now and leave its finishing call in progress, as at `max_timeout`."""
        self._stops_waiting = True
        if self._retry_loop is not None:
            self._retry_loop.stop_waiting()

    # ---- 1. open the run ---------------------------------------------------------------------------------------------

    async def _open_run(self) -> _OpenedRun:
        """Find the current run in the log, or open it.

        The first pass does not wait for blocking calls, since the run may already exist. The loop repeats after such a
        wait, or if the chosen id turns out to belong to a different call.
        """
        identity = self._identity
        is_first = self._number == 0
        self.conflict = None
        free = None
        while True:
            async with identity.choosing() if is_first else nullcontext():
                if is_first:
                    await identity.choose(self._calls)
                call_id = identity.run_id(self._number)
                if free is None:
                    free = await self._waiting.admit(call_id, None)
                is_outer_over = self.request.outer is not None and self.request.outer.is_over
                self._stop_watching()
                opened = await (self._find(call_id) if free is None or is_outer_over else self._send(call_id, free))
                if opened is not None and is_first:
                    if opened.sent is None and not await self._is_ours(opened.state):
                        continue
                    identity.opened(self.request.tool.name, is_new=opened.free is not None)
                if opened is not None:
                    return opened
            if is_outer_over:
                raise OuterCallEndedError
            free = await self._wait_for_admission(call_id)

    async def _find(self, call_id: str) -> _OpenedRun | None:
        state = await self._calls.state(call_id, with_reason=True)
        return None if state is None else _OpenedRun(state)

    async def _send(self, call_id: str, free: list[Free]) -> _OpenedRun:
        """Send the run's ToolCall and request the start right."""
        if self.request.last_arguments is not None:
            self.request.arguments = await self.request.last_arguments()
        key = None
        if self._number and self._prerequisites.has_business_key:
            key = await used_keys.inherited_key(self._calls, call_id)
        call_run = self._services.call_run(self._watch(call_id))
        # A request that rejects key conflicts defers its ledger entries until `_check_key_conflict` passes.
        if not self._identity.refuses_conflicts:
            self._prerequisites.send_entries(call_id)
        event = opening_event(self._calls, self.request, self._identity, self._number, self._lineage, key)
        opened = await self._ask_to_open(call_run, event, free)
        if opened.sent is None and isinstance(opened.state, Permit) and not self._identity.is_key:
            # An identical request may have opened the call with a different random idempotency key and never used the
            # start right. Resend with the stored key to compete for it.
            first = await self._calls.tool_call(call_id, opened.state.incarnation)
            if (first.tool, first.arguments) == (event.tool, event.arguments):
                key = first.idempotency_key
                event = opening_event(self._calls, self.request, self._identity, self._number, self._lineage, key)
                return await self._ask_to_open(call_run, event, free)
        return opened

    async def _ask_to_open(self, call_run: CallRun, event: ToolCall, free: list[Free]) -> _OpenedRun:
        loop = asyncio.get_running_loop()
        sent_s = loop.time()
        try:
            state = known(await call_run.open(event, None, idempotent=False))
        except CallConflictError as error:
            if error.standing is None:
                raise
            return _OpenedRun(known(error.standing))
        if not isinstance(state, Permit) or not call_run.has_started:
            return _OpenedRun(state, event)
        is_delayed = not state.opened_here or (loop.time() - sent_s) * 1000 > START_DELAY_MS
        return _OpenedRun(state, event, free, is_delayed)

    async def _meet_earlier_call(self, opened: _OpenedRun) -> _OpenedRun:
        """Compare this request's arguments with those of the existing call with the same key.

        If they differ and the identity rejects conflicts, wait for that call to settle. Raise KeyConflictError unless
        it leaves no effect, which frees the key.
        """
        if opened.sent is None:
            self.conflict = await find_conflict(self._calls, self._identity, opened.state)
        may_stand = not is_absent(opened.state)
        if self._prerequisites.has_business_key and may_stand and not isinstance(opened.state, Cancelled):
            await used_keys.warn_if_repeat(self._calls, ref_of(opened.state))
        if not self._identity.refuses_conflicts:
            return opened
        if self.conflict is None:
            await self._prerequisites.enter_repetition(opened.state.call_id)
            return opened
        self._leave_run()
        if self.is_cancelled:
            raise asyncio.CancelledError
        state = await self._wait_for_state(opened.state.call_id, _has_no_undo_to_come)
        _, undo = await self._calls.with_undo(state)
        last = state if undo is None else await self._wait_for_state(undo.call_id, _has_no_undo_to_come)
        if state is None or not is_absent(last):
            self.conflict.report(self.request.tool.name)
            raise KeyConflictError(self.conflict, state or opened.state, is_rolled_back=undo is not None)
        self.conflict = None
        return _OpenedRun(state)

    async def _is_ours(self, state: Standing) -> bool:
        """Return whether the existing call with the chosen id is the one requested."""
        if not isinstance(state, Cancelled) and not self._identity.is_key:
            call = await self._calls.tool_call(state.call_id, state.incarnation)
            if (call.tool, call.arguments) == (self.request.tool.name, self.request.arguments):
                return True
        return await self._identity.is_ours(self._calls, state)

    async def _wait_for_admission(self, call_id: str) -> list[Free] | None:
        """Wait for blocking calls and return the free resources, or None if admission must be checked again.

        A request that will reuse a duplicate call's result starts no tool, so it does not wait.
        """
        await self._prerequisites.look_for_equal_call(call_id)
        if self._prerequisites.equal_call is not None:
            self._waiting.leave()
            return []
        await self._prerequisites.record_waiting()
        if self.is_cancelled:
            raise asyncio.CancelledError
        self.is_waiting = True
        try:
            return await self._waiting.admit(call_id, self._wait_until_s)
        finally:
            self.is_waiting = False

    # ---- 2. start the tool, or join the run --------------------------------------------------------------------------

    def _start_tool(self, opened: _OpenedRun) -> SingleAttempt | RetryLoop:
        """Start the first attempt in its own task. Do not await between getting the start right and this call."""
        permit, event, free, is_delayed = opened
        assert isinstance(permit, Permit), "only an open call starts"
        assert event is not None
        assert free is not None
        tries = self._tries_of(permit, event)
        if self.request.outer is not None:
            self.request.outer.inner.append(permit.call_id)
        tries.begin_first_try(free, is_delayed=is_delayed)
        return tries

    async def _join(self, state: Standing) -> SingleAttempt | RetryLoop | None:
        """Return a runner that waits on a run started by another request, or None if the outcome is already known.

        The stored labels determine whether it is a finishing call, since the tool's options may have changed.
        """
        self._stop_watching()
        self._waiting.leave()
        if isinstance(state, Cancelled | Committed | Failed) or is_over(state):
            return None
        event = await self._calls.tool_call(state.call_id, state.incarnation)
        if not isinstance(state, Permit) and not is_finishing(event.labels):
            return None
        self._watch(state.call_id, is_followed=is_finishing(event.labels))
        return self._tries_of(state, event)

    def _tries_of(self, state: Opened, event: ToolCall) -> SingleAttempt | RetryLoop:
        """Return a `RetryLoop` for a finishing call, otherwise a `SingleAttempt`."""
        assert self._history is not None, "the run is watched"
        request = self.request
        run = Run(request.tool, state.call_id, request.outer, self._services.record_heartbeat)
        run.opened(state.incarnation, self._lineage)
        run.resources = frozenset(request.resources)
        run.is_later_run = run.lineage.call_id != self._identity.first_id
        if is_finishing(event.labels):
            self._retry_loop = RetryLoop(self._services, request, self._prerequisites, event, run, self._history)
            return self._retry_loop
        assert isinstance(state, Permit), "a fenced call has no further try"
        return SingleAttempt(self._services, request, self._prerequisites, event, run, self._history, state)

    # ---- 3. wait for the outcome -------------------------------------------------------------------------------------

    async def _wait_for_outcome(self, opened: _OpenedRun, tries: SingleAttempt | RetryLoop | None) -> Ended:
        """Wait for the outcome and record it on the parent call, unless a late result could still change it."""
        state = opened.state
        if tries is not None:
            self.call_id = state.call_id
            self._at_open(self)
            if self._stops_waiting:
                self.stop_waiting()
            state = await (tries.join() if opened.free is None else tries.wait(state))
            self._note_success(state)
        assert not isinstance(state, Permit), "an open run is waited for"
        self._leave_run()
        if tries is not None and self._prerequisites.has_business_key and isinstance(state, Failed):
            await used_keys.record_no_effect(self._calls, ref_of(state))
        state = await self._wait_until_outer_may_write(state)
        is_finished = isinstance(tries, RetryLoop)
        if is_finished:
            # Time spent finishing the call does not count against the timeout for waiting on other calls.
            self._wait_until_s = self._end_of_a_wait_s()
        if self.request.outer is not None and (not is_finished or repetition_rules.is_final(state)):
            await self._services.rollback.note_end(self.request.outer, self.request.tool.name, state)
        if self._prerequisites.error is not None:
            raise self._prerequisites.error
        has_own_try = opened.free is not None or (isinstance(tries, SingleAttempt) and tries.has_run_tool)
        return Ended(state, tries.run if tries is not None and has_own_try else None)

    async def _wait_until_outer_may_write(self, outcome: Outcome) -> Outcome:
        """If this aborted call shares a resource with a parent, wait for its final undo. Return the latest outcome.

        Otherwise the parent's tool could resume and make a write that the undo then erases.
        """
        request = self.request
        if request.outer is None or request.tool.undo is None or not isinstance(outcome, Compensating):
            return outcome
        sharing = [run for run in request.outer.chain if not run.resources.isdisjoint(request.resources)]
        if not sharing or self.is_cancelled:
            return outcome
        states = self._calls.states(outcome.call_id, self._end_of_a_wait_s(), with_reason=True)
        with pausing_deadlines(request.outer):
            async with aclosing(states):
                async for state in states:
                    if state is not None and not isinstance(state, Permit) and _has_no_undo_to_come(state):
                        return state
        return outcome

    def _note_success(self, outcome: Outcome) -> None:
        """Cache a success, saving a state query for the next duplicate call or the next call on the resource."""
        if not isinstance(outcome, Committed):
            return
        if self.request.resources:
            self._services.resources.note_success(outcome)
        if self._retry_loop is not None and self.request.conversation is not None:
            self._services.equal_calls.note_success(self.request.conversation, outcome)

    def _watch(self, call_id: str, *, is_followed: bool = True) -> CallHistory:
        """Subscribe to a run's decisions. With `is_followed`, local recovery leaves the run to this request."""
        if is_followed:
            self._services.unfinished.follow(call_id)
            self._followed = call_id
        self._history = CallHistory(self._calls.connection, call_id)
        return self._history

    def _stop_watching(self) -> None:
        if self._history is not None:
            self._history.close()
        if self._followed is not None:
            self._services.unfinished.leave(self._followed)
        self._history = None
        self._followed = None

    def _leave_run(self) -> None:
        """Release everything held for the current run. Idempotent."""
        self._waiting.leave()
        self._stop_watching()
        self._retry_loop = None
        self.call_id = None

    # ---- 4. reuse the outcome, or move to another run ----------------------------------------------------------------

    async def _claim_own_outcome(self, opened: _OpenedRun, ended: Ended) -> bool:
        """Return whether this request produced the outcome and can return it unchanged.

        A request that started a keyed call's tool late may not be the one that opened it, so it must first acquire a
        hold (a reference that keeps another caller's rollback from undoing the shared call).
        """
        outcome, run = ended
        if run is None or not repetition_rules.is_own_end(outcome, has_started=_has_started(run)):
            return False
        if not isinstance(outcome, Committed):
            self._note_dead_end(RunEnd(outcome, is_wanted=self._identity.is_key or self.request.tool.finishes))
        is_opener = opened.free is not None and not opened.is_delayed
        if not is_opener and self._identity.is_key and isinstance(outcome, Committed):
            return await self._services.rollback.hold(outcome, self.request.conversation, self.request.outer)
        return True

    def _note_dead_end(self, end: RunEnd) -> None:
        """Flag this call on its parent if every retry of the parent's tool would get the same failure."""
        if self.request.outer is not None and repetition_rules.is_dead_end(end):
            self.request.outer.dead_inner.add(end.outcome.call_id)

    async def _read_end(self, outcome: Outcome) -> RunEnd:
        """Load the inputs that `repetition_rules.choose_action` asks for, until it can decide."""
        end = await self._first_facts(outcome)
        while True:
            step = repetition_rules.next_step(end)
            if step is NextStep.WAIT_FOR_UNDO:
                end = await self._wait_for_undo(end)
            elif step is NextStep.ASK_ABOUT_STEP:
                end = replace(end, has_step_gone_on=await self._has_step_gone_on(end.outcome))
            else:
                return end

    async def _first_facts(self, outcome: Outcome) -> RunEnd:
        """Return the initial rule inputs: the run's undo, if any, and whether the call may run again after one."""
        is_key = self._identity.is_key
        if isinstance(outcome, Committed):
            if is_key:
                await self._hold_or_wait_for_undo_call(outcome)
            remembered, undo = await self._calls.with_undo(outcome)
            return RunEnd(outcome, undo, is_forgotten=remembered is None, is_wanted=is_key)
        if is_key or isinstance(outcome, Failed | Cancelled) or not self.request.tool.finishes:
            return RunEnd(outcome, is_wanted=is_key)
        ending = await stored_ending(self._calls, ref_of(outcome))
        return RunEnd(outcome, is_wanted=may_run_anew(finish_options(self.request.tool), ending))

    async def _hold_or_wait_for_undo_call(self, success: Committed) -> None:
        """Acquire a hold on a keyed call, so that it is not rolled back while this caller depends on it.

        A rejected hold means that a rollback has started. In that case wait for the undo call to open, and raise
        TakenBackInPartError if it does not.
        """
        if await self._services.rollback.hold(success, self.request.conversation, self.request.outer):
            return
        if await self._calls.with_undo(success) != (success, None):
            return
        if self.request.tool.undo is None:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        undo = await self._wait_for_state(undo_id(success.call_id), _is_opened)
        if not _is_opened(undo):
            raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _wait_for_undo(self, end: RunEnd) -> RunEnd:
        """Wait until the undo settles or is escalated, and return `completed` with the new state."""
        state = await self._wait_for_state(end.given_up.call_id, _has_no_undo_to_come)
        # A finishing call can still succeed through a late result.
        if isinstance(state, Committed):
            return await self._first_facts(state)
        if end.undo is not None and not isinstance(state, Cancelled):
            return replace(end, undo=state or end.undo, has_waited=True)
        assert not isinstance(state, Permit), "the call was given up"
        return replace(end, outcome=state or end.outcome, has_waited=True)

    async def _wait_for_state(self, call_id: str, is_enough: Callable[[Standing | None], bool]) -> Standing | None:
        """Return the first state that satisfies `predicate`, or the last state seen before the wait deadline."""
        await self._prerequisites.record_waiting()
        state = None
        self.is_waiting = True
        try:
            async with aclosing(self._calls.states(call_id, self._wait_until_s, with_reason=True)) as states:
                async for state in states:
                    if is_enough(state):
                        break
        finally:
            self.is_waiting = False
        return state

    async def _has_step_gone_on(self, ended: Outcome) -> bool:
        """Return whether the agent step went on to cause another effect instead of rerunning this call."""
        if isinstance(ended, Cancelled):
            return False
        if not await has_later_effect(self._calls, ended, self._identity, self.request.conversation):
            return False
        return await self._calls.state(self._identity.run_id(self._number + 1)) is None

    async def _answer_of(self, end: RunEnd) -> Outcome:
        """Return the outcome for the caller, after checking whether the undo of a late effect was refused."""
        state = end.given_up
        is_undo_refused = False
        if isinstance(state, Compensated) and state.unsettled:
            is_undo_refused = await self._calls.refusal(state) is not None
        return repetition_rules.answer_of(end, is_undo_refused=is_undo_refused)

    async def _go_on(self, step: NextStep, end: RunEnd) -> None:
        outcome = end.outcome
        reason = no_effect_reason(outcome.payload) if isinstance(outcome, Failed) else None
        if step is NextStep.FOLLOW_EQUAL_CALL and reason is not None:
            # `reason.text` is the call_id of the earlier call that this run duplicates.
            self._identity = Identity(reason.text, is_same=lambda _: True)
            self._number = 0
        elif step is NextStep.NEXT_RUN:
            await self._pass_on_used_key(outcome)
            self._number += 1
        self._number = max(self._number, self._prerequisites.newest_run)
        if self._identity.is_key and self._number:
            self._number = await raise_newest_run(self._calls, self._identity.first_id, self._number)

        # A run that stopped to ask for input passes its nested calls on, until a later run really executes the tool.
        if reason is not None and reason.kind is NoEffectKind.ASKED and isinstance(outcome, Failed):
            self._lineage = self._lineage or Lineage(outcome.call_id, outcome.incarnation)
        elif step is not NextStep.SAME_RUN and (reason is None or reason.kind is not NoEffectKind.NOT_STARTED):
            self._lineage = None

        is_undone = reason is None and is_absent(end.given_up)
        self._prerequisites.begin_run(self._identity, self._number, outcome.call_id if is_undone else None)

    async def _pass_on_used_key(self, outcome: Outcome) -> None:
        """Pass a failed run's idempotency key to the next run where needed (see `used_keys`).

        Only the key's newest run does this. An older one was undone or has already passed it on.
        """
        if not isinstance(outcome, Failed) or not self._prerequisites.has_business_key:
            return
        if await newest_run(self._calls, self._identity.first_id) <= self._number:
            await used_keys.pass_on(self._calls, ref_of(outcome), self._identity.run_id(self._number + 1))

    # ---- 5. record the delivery --------------------------------------------------------------------------------------

    async def _record_what_the_caller_learns(self, ended: Ended) -> None:
        """Record in the conversation what the caller receives, so that the model gets each outcome exactly once.

        An interim outcome appends `CallAwaited`, so that the final one is reported later. A final outcome that could
        look unreported (of a repeated or kept call) appends `CallReported`.
        """
        outcome = ended.outcome
        if isinstance(outcome, Cancelled) or kind_of(outcome.call_id) == TRANSACTION:
            return
        is_given_up = not isinstance(outcome, Committed | Failed)
        if not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK:
            # A rollback writes its own conversation entry.
            return
        may_seem_untold = ended.run is None or isinstance(outcome, KeptAnswer | Kept)
        if not repetition_rules.is_final(outcome):
            await self._append_to_conversation(self._awaited(outcome.call_id, outcome))
        elif may_seem_untold and not self.is_cancelled and (is_given_up or self.request.tool.finishes):
            await self._append_to_conversation(CallTold(outcome.call_id, self._services.agent, self.request.note))

    def _awaited(self, call_id: str, outcome: Outcome | None = None) -> CallAwaited:
        """Build the entry for a caller that got the interim `outcome`, or None if it was cancelled."""
        request = self.request
        outer = None if request.outer is None else request.outer.lineage.call_id
        effect = classify_effect(outcome, self.facts) if isinstance(outcome, GivenUp) else None
        return CallAwaited(
            call_id,
            request.tool.name,
            self._services.agent,
            outer,
            request.note,
            expects_person=effect in (EffectStatus.UNKNOWN, EffectStatus.ESCALATED),
            expects_undo=effect in NOT_DONE and not self.is_cancelled,
        )

    async def _append_to_conversation(self, entry: CallAwaited | CallTold) -> None:
        if self.request.conversation is not None:
            conversation = self._calls.ledger(ledgers.conversation(self.request.conversation))
            await conversation.append(entry, keep_ms=self.request.tool.quiet_ms)


def _has_started(run: Run) -> bool:
    return run.phase is not Phase.NOT_STARTED


def _is_opened(state: Standing | None) -> bool:
    return state is not None and not isinstance(state, Cancelled)


def _has_no_undo_to_come(state: Standing | None) -> bool:
    return is_over(state) or isinstance(state, Escalated | Kept)
