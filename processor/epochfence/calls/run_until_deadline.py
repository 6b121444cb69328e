"""Run a tool with `in_doubt="undo"`: it gets one attempt, and is aborted if there is no result by the deadline.

Two things can still save the call before the deadline:

- If the tool raises, or its process may have died, the tool's `lookup` searches the backend for the result.
- If the tool is `idempotent`, a repeated request takes over once the attempt's lease expires (see `finishing.lease`).

`lifecycle.Call` calls `start_first_attempt` and `wait` if its request may start the tool, and `join` otherwise.
`Permit` is the state of an open call. A *refusal* (NoEffect) is a failure that is known to have had no effect.
"""

import asyncio
from contextlib import nullcontext, suppress
from functools import partial

from epochfence.calls.call_log import Standing, known, ref_of
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.lease import Lease, lease_ms
from epochfence.calls.finishing.tries_ledger import TriesLedger
from epochfence.calls.inner_calls import take_back_inner_calls
from epochfence.calls.large_answers import fitted_answer
from epochfence.calls.lookup_polling import poll_lookup
from epochfence.calls.open_calls import target_of
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Outcome, Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.run_state import Phase, Run, RunEvent, RunningCall, effect_of
from epochfence.clients import tracing
from epochfence.clients.attempt_verdict import may_show_later, verdict_of
from epochfence.clients.call_state import CallHistory
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Committed, Failed, Permit
from epochfence.clients.round_trip import end_tasks, question
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.relations import CLAIMS
from epochfence.protocol.conventions.tries import Tries
from epochfence.protocol.events import ToolCall


class OtherTryInDoubtError(EpochfenceError):
    """This attempt had no effect, but another attempt of the call may have, so the call is undone."""


class SingleAttempt:
    """Runs an open call's tool for one request, or waits for the request that does.

    `run` holds the state of the local attempt, and `history` receives the call's decisions.
    """

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        opening: ToolCall,
        run: Run,
        history: CallHistory,
        permit: Permit,
    ) -> None:
        self._services = services
        self._calls = services.calls
        self._request = request
        self._prerequisites = prerequisites
        self._opening = opening
        self.run = run
        self._history = history
        self._permit = permit
        self._has_try = False
        self._other_deadline_s = 0.0
        """The deadline of a takeover attempt in another process."""
        self._ledger: TriesLedger | None = None
        """The shared record of attempts. Set only if a takeover is possible."""
        if run.tool.idempotent and CLAIMS not in opening.labels:
            length_ms = lease_ms(run.tool.timeout_ms, finishes=False)
            first = Tries(runs_until_ms=services.opened_ms(run.call_id) + length_ms)
            self._ledger = TriesLedger(self._calls, ref_of(permit), first, finishes=False)
        self._call_run = services.call_run(history)

    def begin_first_try(self, free: list[Free], *, is_delayed: bool) -> None:
        """Start the tool. With `is_delayed`, record the lease, since replicas cannot infer it from the open time."""
        self.run.occupy(self._prerequisites.waiting.hand_over_slot())
        self._begin_try(1, free, is_delayed=is_delayed)

    async def wait(self, state: Standing) -> Outcome:
        """Wait until the call commits or is aborted. After an abort, make duplicate calls wait for its undo."""
        unfinished = self._services.unfinished
        try:
            if isinstance(state, Permit):
                state = known(await self._call_run.to_the_end(self._permit, self._deadline_s))
        finally:
            # Break the reference cycle, which is costly to garbage-collect.
            del self._call_run
            if self._has_try and isinstance(state, Committed | Failed):
                unfinished.runs.pop(self.run.call_id, None)
            elif self._has_try:
                self.run.apply(RunEvent.GIVEN_UP)
                unfinished.note_target(self.run.call_id, target_of(self.run.tool, self._opening.arguments))
        assert not isinstance(state, Permit), "the run has ended"
        return state

    async def join(self) -> Outcome:
        """Wait for a call started by another request, and try to complete it in case that process has died."""
        self._prerequisites.waiting.free_slot()
        call_id = self.run.call_id
        asked = question(call_id, self._calls.source, self._calls.connection.now_ms())
        state = known(await self._history.ask(asked, self._calls.answer_timeout_ms))
        if isinstance(state, Permit) and state.token != self._permit.token:
            self._permit = state
            self._ledger = None
        standing_in = []
        if isinstance(state, Permit) and call_id not in self._services.unfinished.runs:
            if self.run.tool.lookup is not None:
                standing_in.append(
                    asyncio.create_task(_answer_by_lookup(self._services, self._request, state, self._ledger))
                )
            if self._ledger is not None and self._opening.arguments == self._request.arguments:
                standing_in.append(asyncio.create_task(self._take_over(self._ledger)))
        try:
            return await self.wait(state)
        finally:
            await end_tasks(standing_in)

    @property
    def has_run_tool(self) -> bool:
        return self.run.phase not in (Phase.ENTERING, Phase.NOT_STARTED)

    def _deadline_s(self) -> float:
        if self._has_try:
            return self.run.deadline_s
        running = self._services.unfinished.runs.get(self.run.call_id, self.run)
        return max(self._permit.deadline_s + running.paused_s, self._other_deadline_s)

    async def _take_over(self, ledger: TriesLedger) -> None:
        """Start another attempt once the current attempt's lease expires, if the call allows one."""
        unfinished = self._services.unfinished
        while True:
            reading = await retry(ledger.read)
            due_ms = rules.takeover_ms(reading.tries, age_ms=self._calls.now_ms() - self._opening.occurred_at_ms)
            if due_ms is None or self.run.call_id in unfinished.runs or not self._calls.has_ledgers:
                return
            left_ms = rules.deadline_ms(reading.tries, self.run.tool.settle_ms) - self._calls.now_ms()
            self._other_deadline_s = asyncio.get_running_loop().time() + left_ms / 1000
            if not self.run.tool.has_attempt_after(reading.tries.begun):
                return
            if self._calls.now_ms() < due_ms:
                await asyncio.sleep((due_ms - self._calls.now_ms() + 1) / 1000)
                continue
            taken = None
            slot = self._services.request_slot(self._request, is_retry=True)
            self.run.occupy(slot)
            try:
                if slot is not None:
                    await slot.wait()
                if self.run.is_over or not await self._prerequisites.may_try_again(self.run):
                    return
                taken = await Lease(self._calls, ledger, self.run).take_next(reading)
            except ClusterError:
                return  # the call ends at its deadline
            finally:
                if taken is None:
                    self.run.free_slot()
            if taken is not None:
                break
        self._begin_try(taken.tries.begun, [], is_delayed=False)
        unfinished.follow(self.run.call_id)
        try:
            # Keep the call marked as locally handled until `join` cancels this task.
            await asyncio.Future()
        finally:
            unfinished.leave(self.run.call_id)

    # ---- running an attempt ------------------------------------------------------------------------------------------

    def _begin_try(self, number: int, free: list[Free], *, is_delayed: bool) -> None:
        self._has_try = True
        self._services.unfinished.runs[self.run.call_id] = self.run
        self._call_run.start(self._opening, partial(self._run_try, free, is_delayed), self._permit, number)

    async def _run_try(self, free: list[Free], is_delayed: bool, given: ToolRun) -> bytes:
        """Run one attempt for the planner. Return the result to log, or raise NoEffect if no attempt had an effect.

        If the caller has cancelled, wait for the cancellation to be logged first, so that the result is rejected as
        late.
        """
        run = self.run
        unfinished = self._services.unfinished
        run.task = asyncio.current_task()
        assert run.task is not None
        run.task.add_done_callback(lambda _: unfinished.forget_if_over(run.call_id) if run.is_given_up else None)
        lease = None if self._ledger is None else Lease(self._calls, self._ledger, run)
        try:
            if lease is not None and is_delayed and not await lease.take_first():
                run.apply(RunEvent.REFUSED)
            async with lease or nullcontext():
                answer = await self._execute(RunningCall.of(given, run), free)
            if run.is_late:
                with tracing.span("late answer", run.tool.name, call_id=run.call_id):
                    return answer
            return answer
        finally:
            run.free_slot()
            if run.cancelling is not None:
                await asyncio.shield(run.cancelling)

    async def _execute(self, call: RunningCall, free: list[Free]) -> bytes:
        """Write the prerequisites, run the tool and update the run's phase. A refusal rolls back nested calls."""
        try:
            before = await self._prerequisites.enter(self.run, free)
            answer = await _answer_of_tool_or_lookup(self._request, call, before)
        except NoEffect as refusal:
            if call.attempt > 1 or not await _end_after_first_try(self._ledger):
                self.run.apply(RunEvent.RAISED)
                raise OtherTryInDoubtError from refusal
            await take_back_inner_calls(self._services, self.run, refusal)
            self.run.apply(RunEvent.REFUSED)
            raise
        except BaseException:
            self.run.apply(RunEvent.RAISED)
            raise
        self.run.apply(RunEvent.RETURNED)
        return await fitted_answer(self._calls, self.run.tool, answer)


async def _end_after_first_try(ledger: TriesLedger | None) -> bool:
    """Record that the first attempt was refused. Return False if another attempt has already started."""
    if ledger is None:
        return True
    tries = await retry(partial(ledger.change, partial(rules.refuse, number=1)))
    return tries.begun == 1


async def _answer_of_tool_or_lookup(request: Request, call: RunningCall, before: bytes | None) -> bytes:
    """Run the tool. After an ambiguous error, poll `lookup` for the result, and re-raise if none is found."""
    run = call.run
    follows_doubt = call.attempt > 1
    try:
        return await request.execute(call)
    except Exception as error:
        verdict = verdict_of(error, is_declared=isinstance(error, NoEffect), follows_doubt=follows_doubt)
        if not verdict.needs_lookup or request.tool.lookup is None or run.is_late:
            raise
        run.apply(RunEvent.LOST)
        answer = await poll_lookup(
            request.tool,
            effect_of(call, before, request.labels),
            deadline_s=run.deadline_s,
            may_show_later=may_show_later(error, follows_doubt=follows_doubt),
            goes_on=lambda: not run.is_late,
        )
        if answer is None:
            raise
        return answer


async def _answer_by_lookup(services: Services, request: Request, permit: Permit, ledger: TriesLedger | None) -> None:
    """Complete another process's open call with what `lookup` finds before the deadline. Ignore log errors."""
    calls = services.calls
    with suppress(EpochfenceError):
        opening = await calls.tool_call(permit.call_id, permit.incarnation)
        start = await calls.ledger(ledgers.start(ref_of(permit))).read_newest()
        left_ms = opening.occurred_at_ms + request.tool.timeout_ms - calls.now_ms()
        if left_ms <= 0:
            return
        deadline_s = asyncio.get_running_loop().time() + left_ms / 1000
        key = permit.idempotency_key
        given = ToolRun(opening.call_id, opening.tool, opening.arguments, permit.token, key, "", deadline_s, 1)
        effect = effect_of(given, None if start is None else start.before, request.labels)
        try:
            answer = await poll_lookup(
                request.tool, effect, deadline_s=deadline_s, may_show_later=True, goes_on=lambda: True
            )
        except NoEffect as refusal:
            if await _end_after_first_try(ledger):
                await calls.planner.fail(permit, refusal.payload)
            return
        if answer is not None:
            await calls.planner.complete(permit, await fitted_answer(calls, request.tool, answer))
