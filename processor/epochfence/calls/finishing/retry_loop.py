"""The wait of one caller for a finishing call. It follows `rules.next_step`: it asks `lookup`, and begins tries.

The caller that has opened the call runs the first try. A caller that repeats the call takes the same steps, also after
the call is fenced. At the end of its wait a caller fences the call, and `reconciler` takes over.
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
    """One caller's wait for a finishing call.

    `opening` is the call's ToolCall. `run` has the state of this caller's tries, and `history` gets each new decision.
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
        """Whether this caller has begun an attempt beside that of another process, which may still answer."""
        self._has_answer = False
        self._is_cancelled = False
        self._next_slot: Slot | None = None
        """The slot for a retry that is due."""
        self._pause: TimeLimit | None = None
        """The limit of the present wait. `_wake` moves it to now."""

    # ---- from outside -----------------------------------------------------------------------------------------------

    def begin_first_try(self, free: list[Free], *, is_delayed: bool) -> None:
        """Start the tool of a call that this caller has opened. `is_delayed`: the try needs an entry for its lease."""
        self._has_started = True
        self._spawn_try(self._first_try(free, is_delayed=is_delayed), self._prerequisites.waiting.hand_over_slot())

    async def join(self) -> Outcome:
        """Wait for a call that another request has opened.

        If the call only stands for an equal one, this closes it, because its opener may have died before it could.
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
        """The caller is cancelled. The call goes on, but gets no further try from here."""
        self._may_try = False
        self.run.has_lost_caller = True

    def stop_waiting(self) -> None:
        """End the wait now, as `max_timeout` does."""
        self._unpaused_until_s = -math.inf
        self._wake()

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still begin a try after this delay."""
        return self._may_try and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self._until_s)

    async def wait_for_slot(self) -> bool:
        """Wait until this caller's running try has a thread again. Returns False if the caller's time ends first."""
        slot = self._services.request_slot(self._request, is_retry=True)
        self.run.occupy(slot)
        return slot is None or await slot.wait(max(self._until_s - self._loop.time(), 0))

    async def may_try_now(self) -> bool:
        """Whether this caller's running try may repeat its tool."""
        is_wanted = self._may_try and not self._is_cancelled and self.run.cancelling is None and not self.run.is_over
        return is_wanted and self._loop.time() < self._until_s and await self._prerequisites.may_try_again(self.run)

    async def wait(self, state: Standing) -> Outcome:
        """Follow the call from `state` on. Returns its end, or its state when this caller can do no more."""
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
                state = await self._after_pause(state, self.run.deadline_s)  # there is no doubt yet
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

    # ---- what is known ----------------------------------------------------------------------------------------------

    @property
    def _until_s(self) -> float:
        """The end of this caller's wait, on the event loop's clock."""
        return self._unpaused_until_s + self.run.paused_s

    @property
    def _has_logged_arguments(self) -> bool:
        """A key also joins a caller with other arguments. Its try would have an effect that the undo does not know."""
        target = self.run.tool.target
        return target(self._request.arguments) == target(self._opening.arguments or b"")

    @property
    def _has_own_try(self) -> bool:
        """Whether a try that this caller has begun still runs."""
        return self.run.task is not None and not self.run.task.done()

    @property
    def _has_own_try_in_time(self) -> bool:
        """Whether a try of this caller runs, and neither its deadline nor the end of the wait has come."""
        return self._has_own_try and not self.run.is_late and self._loop.time() < self._until_s

    def _has_outdated_alarm(self, state: Standing) -> bool:
        """Whether the call is escalated only until a replica closes it, as after a time in which no replica ran."""
        return isinstance(state, Escalated) and rules.will_be_closed(self._call.options, self._reading.tries.ending)

    def _on_loop_clock_s(self, at_ms: int | None) -> float:
        """The moment just after a time of the log's clock. None is never."""
        if at_ms is None:
            return math.inf
        return self._loop.time() + (at_ms - self._call.calls.now_ms() + 1) / 1000

    async def _after_news(self, state: Standing) -> Standing:
        """The state after the decisions that have come."""
        while (committed := next_now(self._history)) is not None:
            state = await self._after_decision(state, committed)
        return state

    async def _after_pause(self, state: Standing, until_s: float) -> Standing:
        """Wait for a decision, for the end of a try in this process, or until this time of the event loop's clock."""
        committed = await self._unless_woken(self._history.next(), min(until_s, self._until_s))
        return state if committed is None else await self._after_decision(state, committed)

    async def _after_decision(self, state: Standing, committed: CommittedDecision) -> Standing:
        """The call's state after a decision. Notes whether that cancels the call, or brings a late answer."""
        decision = committed.decision
        if decision.incarnation != self._call.ref.incarnation or decision.is_question:
            return state
        self._is_cancelled |= cancels(decision)
        self._has_answer |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return known(await self._history.standing(committed))

    async def _read_doubt(self, state: Standing) -> Doubt:
        """Gather the facts for `rules.next_step`. The log is not asked while the call is open and its own try runs."""
        unfinished, call_id = self._services.unfinished, self.run.call_id
        was_running = unfinished.is_tool_running(call_id)
        if not (self._has_own_try and isinstance(state, Permit)):
            await self._read_ledgers()
        if was_running and not unfinished.is_tool_running(call_id):
            await self._read_ledgers()  # the first reading may lack the end of that try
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
        """Read the call's start and its tries. If the call was cancelled, first record that its finishing has ended."""
        unfinished = self._services.unfinished.calls.get(self.run.call_id)
        if self._is_cancelled or (unfinished is not None and unfinished.is_cancelled):
            await self._call.ledger.end(Ending.TAKEN_BACK)
        if not self._has_started:
            start = await self._call.read_start()
            self._has_started = start is not None
            self._before = None if start is None else start.before
        self._reading = await self._call.ledger.read()

    # ---- waits that the end of a try interrupts ---------------------------------------------------------------------

    async def _unless_woken(self, work: Coroutine[Any, Any, Any], until_s: float) -> Any:
        """The result of `work`. None if `until_s` comes first, or the end of a try in this process."""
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
        """End the present wait now. As the callback of a task it gets that task, which it ignores."""
        if self._pause is not None and not self._pause.expired():
            self._pause.reschedule(self._loop.time())

    # ---- the steps --------------------------------------------------------------------------------------------------

    async def _look(self) -> None:
        """Ask the tool's `lookup` once, and send the answer or the refusal that it finds."""
        calm_in_s = self.run.deadline_s + self._call.tool.settle_ms / 1000 - self._loop.time()
        if self._has_own_try and calm_in_s > 0:  # a running try is looked up only if it takes unusually long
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
        """Start another try, if this caller gets a slot and then its lease.

        A rollback of the call, or a later call in the way, forbids it. Without a free slot, the caller queues for one
        and follows the call meanwhile. So the rules decide anew after the wait.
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
        """Fence the call if it is open. Returns its state."""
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

    # ---- tries ------------------------------------------------------------------------------------------------------

    def _spawn_try(self, attempt: Coroutine[Any, Any, None], slot: Slot | None) -> None:
        """Run a try in a task of its own."""

        async def in_slot() -> None:
            try:
                await attempt
            finally:
                self.run.free_slot()

        self.run.occupy(slot)
        self.run.task = self._services.spawn(attempt if slot is None else in_slot())
        self._services.unfinished.note_try(self.run)

    async def _first_try(self, free: list[Free], *, is_delayed: bool) -> None:
        """Store what the tool needs before its start, and run it for the first time. A delayed start needs a lease."""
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
        """Run the tool once as the try `number`. Then set the times for the next lookup and the next try."""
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
        """The argument of the tool for the try with this number.

        All tries have epoch 1 and the same idempotency key.
        """
        opening, ref = self._opening, self._call.ref
        key = opening.idempotency_key or str(ref)
        token = FenceToken(ref.incarnation, 1)
        deadline_s = self.run.deadline_s
        return RunningCall(
            ref.call_id, opening.tool, opening.arguments, token, key, new_id(), deadline_s, number, self.run
        )


def _as_under_way(state: Outcome) -> Outcome:
    """A fenced finishing call as UnderWay, because nothing is being undone. Any other state stays as it is."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state
