"""Drives an `in_doubt="finish"` call towards a result while a caller is waiting for it.

The caller that opened the call runs the first attempt. If that fails or is overdue, the loop follows `rules.next_step`:
it waits, searches the backend with the tool's `lookup`, or starts another attempt. A caller that repeats the call runs
the same loop, even after the call is fenced. A caller that runs out of time fences the call (times it out in the log),
and `Reconciler` takes over.

`Permit` is the state of an open call that is not yet fenced. A *slot* reserves a thread for the tool. `_ms` timestamps
use the log's clock, and `_s` timestamps use the event loop's.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any

from epochfence.call_view.progress import cancels
from epochfence.calls.call_log import Standing, is_over, known
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.attempt import Attempt, report_refusal
from epochfence.calls.finishing.lease import Lease
from epochfence.calls.finishing.opened_call import Lookups, OpenedCall
from epochfence.calls.finishing.retry_rules import Reaction
from epochfence.calls.finishing.rules import Doubt, NextAction
from epochfence.calls.finishing.tries_ledger import Reading, TriesLedger, first_try
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Outcome, Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.run_state import Phase, Run, RunEvent, RunningCall, effect_of
from epochfence.clients.call_state import CallHistory
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed, Permit, UnderWay
from epochfence.clients.planner_call import next_now
from epochfence.clients.round_trip import new_id, question
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import CLAIMS
from epochfence.protocol.conventions.tries import Ending
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.system.asyncio_compat import TimeLimit, timeout_at
from epochfence.system.bulkhead import Slot

_ENDINGS = {NextAction.CLOSE: Ending.ABSENT, NextAction.UNDO: Ending.DROPPED}
_NEVER_MS = 2**62


class RetryLoop:
    """One caller's retry loop.

    `tool_call` is the event that opened the call, `run` holds the state of this caller's attempts, and `history`
    receives the call's decisions.
    """

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        opening: ToolCall,
        run: Run,
        history: CallHistory,
    ) -> None:
        ref = CallRef(run.call_id, run.incarnation)
        timeout_ms, _ = run.tool.timeouts_of(opening.timeout_ms)
        ledger = TriesLedger(services.calls, ref, first_try(services.opened_ms(run.call_id), timeout_ms))
        call = OpenedCall(services.calls, run.tool, ref, ledger, CLAIMS in opening.labels)
        self._services = services
        self._request = request
        self._prerequisites = prerequisites
        self._call = call
        self._opening = opening
        self.run = run
        self._history = history
        self._loop = asyncio.get_running_loop()
        self._unpaused_until_s = self._loop.time() + call.tool.longest_ms / 1000
        self._lookups = Lookups(call.calls, call.tool)
        self._reading = Reading(call.ledger.first, 0)
        self._may_try = True
        self._has_started = not call.has_resources
        self._before: bytes | None = None
        self._newest_try: Attempt | None = None
        self._try_at_ms = 0
        self._has_overtaken = False
        """This caller started an attempt while another process held a lease. That process may still succeed."""
        self._has_answer = False
        self._is_cancelled = False
        self._next_slot: Slot | None = None
        """The slot for a retry that is due."""
        self._pause: TimeLimit | None = None
        """The timeout of the current wait. `_wake` expires it early."""

    # ---- caller interface --------------------------------------------------------------------------------------------

    def begin_first_try(self, free: list[Free], *, is_delayed: bool) -> None:
        """Start the tool of a call that this caller opened. A delayed start must record its lease explicitly."""
        self._has_started = True
        self._spawn_try(self._first_try(free, is_delayed=is_delayed), self._prerequisites.waiting.hand_over_slot())

    async def join(self) -> Outcome:
        """Wait for a call that another request opened.

        If the call is just a duplicate of an earlier one, close it here, in case its opener died before doing so.
        """
        self._prerequisites.waiting.free_slot()
        self._may_try &= self._has_logged_arguments
        refusal = await self._prerequisites.refusal_of_opener(self.run.call_id)
        if refusal is not None:
            await report_refusal(self._services, self._call, self._running_call(1), refusal)
        calls = self._call.calls
        asked = question(self.run.call_id, calls.source, calls.connection.now_ms())
        return await self.wait(known(await self._history.ask(asked, calls.answer_timeout_ms)))

    def stop_trying(self) -> None:
        """Start no more attempts, because the caller was cancelled. The call itself continues."""
        self._may_try = False
        self.run.has_lost_caller = True

    def stop_waiting(self) -> None:
        """Stop waiting now, as if `max_timeout` had expired."""
        self._unpaused_until_s = -math.inf
        self._wake()

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still start an attempt after this delay."""
        return self._may_try and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self._until_s)

    async def wait_for_slot(self) -> bool:
        """Wait until the running attempt has a thread again. Return False if the caller times out first."""
        slot = self._services.request_slot(self._request, is_retry=True)
        self.run.occupy(slot)
        return slot is None or await slot.wait(max(self._until_s - self._loop.time(), 0))

    async def may_try_now(self) -> bool:
        """Whether the running attempt may execute the tool again."""
        is_wanted = self._may_try and not self._is_cancelled and self.run.cancelling is None and not self.run.is_over
        return is_wanted and self._loop.time() < self._until_s and await self._prerequisites.may_try_again(self.run)

    async def wait(self, state: Standing) -> Outcome:
        """Return the call's final outcome, or its current state once this caller can do nothing more."""
        try:
            return await self._follow(state)
        finally:
            self._free_next_slot()

    async def _follow(self, state: Standing) -> Outcome:
        while True:
            state = await self._after_news(state)
            if not isinstance(state, Permit) and (is_over(state) or isinstance(state, Committed | Failed)):
                self._may_try = False
                self.run.is_closed = True
                return state
            if isinstance(state, Permit) and self._has_own_try_in_time:
                # Nothing has gone wrong yet, so just wait for the attempt.
                state = await self._after_pause(state, self.run.deadline_s)
                continue
            doubt = await self._read_doubt(state)
            action, until_ms = rules.next_step(self._call.options, doubt)
            if action in _ENDINGS and doubt.tries.ending is None:
                await self._call.ledger.replace(self._reading, rules.end(doubt.tries, _ENDINGS[action]))
            elif action in (*_ENDINGS, NextAction.ASK_A_PERSON) and not self._has_outdated_alarm(state):
                return await self._fenced(state)
            elif isinstance(state, Compensated) and action is not NextAction.KEEP:
                return state
            elif self._loop.time() >= self._until_s:
                return _as_under_way(await self._fenced(state))
            elif action is NextAction.LOOK:
                await self._look()
            elif action in (NextAction.RETRY, NextAction.RERUN) and not self._waits_for_slot:
                await self._begin_try(is_retry=action is NextAction.RETRY)
            else:
                if not self._waits_for_slot:
                    self._free_next_slot()
                state = await self._after_pause(state, self._on_loop_clock_s(until_ms))

    # ---- call state --------------------------------------------------------------------------------------------------

    @property
    def _until_s(self) -> float:
        """When this caller stops waiting. Time during which the run was paused does not count."""
        return self._unpaused_until_s + self.run.paused_s

    @property
    def _has_logged_arguments(self) -> bool:
        """Whether this caller's arguments match the logged ones.

        A caller with the same key but other arguments must not retry, because the undo would not cover its effect.
        """
        target = self.run.tool.target
        return target(self._request.arguments) == target(self._opening.arguments or b"")

    @property
    def _has_own_try(self) -> bool:
        return self.run.task is not None and not self.run.task.done()

    @property
    def _has_own_try_in_time(self) -> bool:
        """Whether this caller's attempt is running, within both its own deadline and the caller's."""
        return self._has_own_try and not self.run.is_late and self._loop.time() < self._until_s

    def _has_outdated_alarm(self, state: Standing) -> bool:
        """Whether the call is escalated but will close automatically, as happens after all replicas were down."""
        return isinstance(state, Escalated) and rules.will_be_closed(self._call.options, self._reading.tries.ending)

    def _on_loop_clock_s(self, at_ms: int | None) -> float:
        """Convert a log timestamp to event loop time, adding 1 ms so as not to wake early. None means never."""
        if at_ms is None:
            return math.inf
        return self._loop.time() + (at_ms - self._call.calls.now_ms() + 1) / 1000

    async def _after_news(self, state: Standing) -> Standing:
        while (committed := next_now(self._history)) is not None:
            state = await self._after_decision(state, committed)
        return state

    async def _after_pause(self, state: Standing, until_s: float) -> Standing:
        """Wait for a decision, for a local attempt to finish, or until `until_s`. Return the call's state."""
        committed = await self._unless_woken(self._history.next(), min(until_s, self._until_s))
        return state if committed is None else await self._after_decision(state, committed)

    async def _after_decision(self, state: Standing, committed: CommittedDecision) -> Standing:
        """Return the state after a decision, and record whether it cancels the call or carries a late result."""
        decision = committed.decision
        if decision.incarnation != self._call.ref.incarnation or decision.is_question:
            return state
        self._is_cancelled |= cancels(decision)
        self._has_answer |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return known(await self._history.standing(committed))

    async def _read_doubt(self, state: Standing) -> Doubt:
        """Load the inputs for `rules.next_step`. Skip the log while the call is open and our attempt is running."""
        unfinished, call_id = self._services.unfinished, self.run.call_id
        was_running = unfinished.is_tool_running(call_id)
        if not (self._has_own_try and isinstance(state, Permit)):
            await self._read_ledgers()
        if was_running and not unfinished.is_tool_running(call_id):
            # The attempt finished during the first read, which may therefore be stale.
            await self._read_ledgers()
        is_outer_over = self.run.outer is not None and self.run.outer.is_over
        has_lost_resources = isinstance(state, Escalated) and self._call.has_resources
        doubt = Doubt(
            self._reading.tries,
            self._call.calls.now_ms(),
            has_answer=self._has_answer or self.run.phase is Phase.ANSWERED,
            runs_here=unfinished.is_tool_running(call_id),
            may_try=self.can_wait_ms(self._reading.tries.retry_after_ms - self._call.calls.now_ms())
            and self._call.tool.has_attempt_after(self._reading.tries.begun)
            and not is_outer_over
            and not has_lost_resources,
            opened_ms=self._opening.occurred_at_ms,
            has_tried=self._newest_try is not None,
            try_at_ms=_NEVER_MS if self._waits_for_slot else self._try_at_ms,
            has_started=self._has_started,
        )
        return self._lookups.added_to(doubt)

    async def _read_ledgers(self) -> None:
        """Refresh the call's start entry and attempt state. If it was cancelled, record that outcome first."""
        unfinished = self._services.unfinished.calls.get(self.run.call_id)
        if self._is_cancelled or (unfinished is not None and unfinished.is_cancelled):
            await self._call.ledger.end(Ending.TAKEN_BACK)
        if not self._has_started:
            start = await self._call.read_start()
            self._has_started = start is not None
            self._before = None if start is None else start.before
        self._reading = await self._call.ledger.read()

    # ---- interruptible waits -----------------------------------------------------------------------------------------

    async def _unless_woken(self, work: Coroutine[Any, Any, Any], until_s: float) -> Any:
        """Return the coroutine's result, or None if `until_s` passes or a local attempt finishes first."""
        running = self._services.unfinished.runs.get(self.run.call_id)
        task = None if running is None or not running.is_at_work else running.task
        if task is not None:
            task.add_done_callback(self._wake)
        try:
            async with timeout_at(until_s) as self._pause:
                return await work
        except TimeoutError:
            return None
        finally:
            self._pause = None
            if task is not None:
                task.remove_done_callback(self._wake)

    def _wake(self, _: object = None) -> None:
        """Interrupt the current wait. The unused argument lets this serve as a done callback."""
        if self._pause is not None and not self._pause.expired():
            self._pause.reschedule(self._loop.time())

    # ---- actions -----------------------------------------------------------------------------------------------------

    async def _look(self) -> None:
        """Run the tool's `lookup` once, and report the result or definite failure that it finds."""
        calm_in_s = self.run.deadline_s + self._call.tool.settle_ms / 1000 - self._loop.time()
        # Look up a running attempt only once it has exceeded `timeout + settle`.
        if self._has_own_try and calm_in_s > 0:
            self._lookups.begin_at(self._call.calls.now_ms() + math.ceil(calm_in_s * 1000))
            return
        running = self._running_call(self._reading.tries.begun)
        effect = effect_of(running, self._before, self._request.labels)
        try:
            answer = await self._unless_woken(self._lookups.ask(effect, running.attempt), self._until_s)
        except NoEffect as refusal:
            await report_refusal(self._services, self._call, running, refusal)
        except Exception:  # noqa: BLE001 - the user's `lookup` cannot tell, so the doubt stays
            return
        else:
            if answer is not None:
                self._has_answer = True
                await self._call.send_answer(answer, FinishedBy.LOOKUP)

    async def _begin_try(self, *, is_retry: bool) -> None:
        """Acquire a slot and the lease, then start another attempt.

        A rollback or a conflicting later call prevents it. If no slot is free, queue for one and return, so that the
        loop re-evaluates the rules once the slot is granted.
        """
        slot = self._next_slot = self._next_slot or self._services.request_slot(self._request, is_retry=True)
        if slot is not None and not slot.is_held:
            slot.granted.add_done_callback(self._wake)
            return
        if not await self._prerequisites.may_try_again(self.run):
            self._may_try = False
            return
        taken = await Lease(self._call.calls, self._call.ledger, self.run).take_next(self._reading)
        if taken is not None:
            self._has_overtaken |= self._call.calls.now_ms() < rules.lease_end_ms(self._reading.tries)
            self._reading = taken
            self.run.apply(RunEvent.ENTERED)
            self._next_slot = None
            self._spawn_try(self._try(taken.tries.begun, is_retry=is_retry), slot)

    @property
    def _waits_for_slot(self) -> bool:
        return self._next_slot is not None and not self._next_slot.is_held

    def _free_next_slot(self) -> None:
        if self._next_slot is not None:
            self._next_slot.release()
            self._next_slot = None

    async def _fenced(self, state: Standing) -> Outcome:
        calls, history = self._call.calls, self._history
        now_ms = calls.connection.now_ms()
        is_taken_back = self._reading.tries.ending is Ending.TAKEN_BACK
        has_raised = self._newest_try is not None and self._newest_try.error_remark != ""
        if isinstance(state, Permit) and self._newest_try is not None and has_raised and not is_taken_back:
            await self._call.send_unknown(self._newest_try.error_remark)
            state = known(await history.ask(question(state.call_id, calls.source, now_ms), calls.answer_timeout_ms))
        elif isinstance(state, Permit):
            cause = Cause.CANCELLED if is_taken_back else Cause.DEADLINE
            fence = Timeout(new_id(), state.call_id, 1, state.incarnation, cause, calls.source, now_ms)
            state = known(await history.ask(fence, calls.answer_timeout_ms))
        assert not isinstance(state, Permit), "an event of the live epoch has ended it"
        return state

    # ---- attempts ----------------------------------------------------------------------------------------------------

    def _spawn_try(self, attempt: Coroutine[Any, Any, None], slot: Slot | None) -> None:

        async def in_slot() -> None:
            try:
                await attempt
            finally:
                self.run.free_slot()

        self.run.occupy(slot)
        self.run.task = self._services.spawn(attempt if slot is None else in_slot())
        self._services.unfinished.note_try(self.run)

    async def _first_try(self, free: list[Free], *, is_delayed: bool) -> None:
        """Store the prerequisites, such as resource claims, and run the tool for the first time."""
        if is_delayed and not await Lease(self._call.calls, self._call.ledger, self.run).take_first():
            self.run.apply(RunEvent.GIVEN_UP)
            return
        try:
            self._before = await self._prerequisites.enter(self.run, free)
        except NoEffect as not_started:
            await report_refusal(self._services, self._call, self._running_call(1), not_started)
        else:
            await self._try(1, is_retry=False)

    async def _try(self, number: int, *, is_retry: bool) -> None:
        """Run one attempt, then schedule the next lookup and retry."""
        running = self._running_call(number)
        attempt = Attempt(
            self._services,
            self._request,
            self._call,
            running,
            is_retry=is_retry,
            before=self._before,
            previous=self._newest_try,
        )
        self._newest_try = attempt
        reaction = await attempt.run(self)
        self._lookups.begin_at(self._call.calls.now_ms())
        self._try_at_ms = attempt.try_at_ms
        if reaction is not Reaction.GO_ON:
            self._may_try = False
        awaits_other_attempt = self._has_overtaken and not self._call.tool.has_attempt_after(number)
        if reaction is Reaction.LEAVE and not awaits_other_attempt:
            self.stop_waiting()

    def _running_call(self, number: int) -> RunningCall:
        """Build the argument for the tool. All attempts share epoch 1 and one idempotency key."""
        opening, ref = self._opening, self._call.ref
        key = opening.idempotency_key or str(ref)
        token = FenceToken(ref.incarnation, 1)
        deadline_s = self.run.deadline_s
        return RunningCall(
            ref.call_id, opening.tool, opening.arguments, token, key, new_id(), deadline_s, number, self.run
        )


def _as_under_way(state: Outcome) -> Outcome:
    """Convert Compensating to UnderWay: the call is fenced, but it is being reconciled rather than undone."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state
