"""Run a tool with `in_doubt="undo"`: it gets one attempt, and is aborted if there is no result by the deadline.

Two things can still save the call before the deadline:

- If the tool raises, or its process may have died, the tool's `lookup` searches the backend for the result.
- If the tool is `idempotent`, a repeated request takes over once the attempt's lease expires (see `finishing.lease`).

`lifecycle.Call` calls `start_first_attempt` and `wait` if its request may start the tool, and `join` otherwise.
`Permit` is the state of an open call. A *refusal* (NoEffect) is a failure that is known to have had no effect.
A *slot* is a thread for a sync tool. `run.is_late` means that the call is aborted or past its deadline.
"""

import asyncio
from contextlib import nullcontext, suppress
from functools import partial

from epochfence.calls.call_log import CallLog, CallState, require_known, to_call_ref
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.attempt_ledger import AttemptLedger
from epochfence.calls.finishing.lease import AttemptLease, lease_duration_ms
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.lookup_polling import poll_lookup
from epochfence.calls.nested_calls import roll_back_nested_calls
from epochfence.calls.open_calls import compute_target
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, RunOutcome, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_state import Run, RunEvent, RunningCall, RunPhase, build_lookup_effect
from epochfence.clients import tracing
from epochfence.clients.attempt_verdict import classify_attempt, may_appear_later
from epochfence.clients.call_state import CallHistory
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Committed, Failed, Permit
from epochfence.clients.round_trip import build_state_query, cancel_and_wait
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.protocol.conventions.relations import CLAIMS_LABEL
from epochfence.protocol.events import ToolCall


class OtherTryInDoubtError(EpochfenceError):
    """This attempt had no effect, but another attempt of the call may have, so the call is undone."""


class SingleAttempt:
    """Serves one request. `run` holds the state of the local attempt, and `history` receives the call's decisions."""

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        tool_call: ToolCall,
        run: Run,
        history: CallHistory,
        permit: Permit,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._prerequisites = prerequisites
        self._tool_call = tool_call
        self.run = run
        self._history = history
        self._permit = permit
        self._has_attempt = False
        self._remote_deadline_s = 0.0
        """The deadline of a takeover attempt in another process."""
        self._ledger: AttemptLedger | None = None
        """The shared record of attempts. Set only if a takeover is possible."""
        if run.tool.idempotent and CLAIMS_LABEL not in tool_call.labels:  # the call locks no resources
            duration_ms = lease_duration_ms(run.tool.timeout_ms, finishes=False)
            first_attempt = Attempts(lease_until_ms=services.get_opened_ms(run.call_id) + duration_ms)
            self._ledger = AttemptLedger(self._call_log, to_call_ref(permit), first_attempt, finishes=False)
        self._driver = services.create_driver(history)  # sends the result, or the timeout at the deadline

    def start_first_attempt(self, free_resources: list[FreeResource], *, is_delayed: bool) -> None:
        """Start the tool. With `is_delayed`, record the lease, since replicas cannot infer it from the open time."""
        self.run.assign_slot(self._prerequisites.admission.hand_over_slot())
        self._start_attempt(1, free_resources, is_delayed=is_delayed)

    async def wait(self, state: CallState) -> RunOutcome:
        """Wait until the call commits or is aborted. After an abort, make duplicate calls wait for its undo."""
        open_calls = self._services.open_calls
        try:
            if isinstance(state, Permit):
                state = require_known(await self._driver.wait_for_outcome(self._permit, self._get_deadline_s))
        finally:
            del self._driver  # break the reference cycle, which is costly to garbage-collect
            if self._has_attempt and isinstance(state, Committed | Failed):
                open_calls.runs.pop(self.run.call_id, None)
            elif self._has_attempt:
                self.run.apply(RunEvent.ABORTED)
                open_calls.add_target(self.run.call_id, compute_target(self.run.tool, self._tool_call.arguments))
        assert not isinstance(state, Permit), "the run has ended"
        return state

    async def join(self) -> RunOutcome:
        """Wait for a call started by another request, and try to complete it in case that process has died."""
        self._prerequisites.admission.release_slot()
        call_id = self.run.call_id
        query = build_state_query(call_id, self._call_log.source, self._call_log.connection.now_ms())
        state = require_known(await self._history.submit(query, self._call_log.answer_timeout_ms))
        if isinstance(state, Permit) and state.token != self._permit.token:
            # The call has a new epoch or incarnation, which the attempt ledger does not describe.
            self._permit = state
            self._ledger = None
        recovery_tasks = []
        if isinstance(state, Permit) and call_id not in self._services.open_calls.runs:  # not running here
            if self.run.tool.lookup is not None:
                lookup = _complete_by_lookup(self._call_log, self._request, state, self._ledger)
                recovery_tasks.append(asyncio.create_task(lookup))
            if self._ledger is not None and self._tool_call.arguments == self._request.arguments:
                recovery_tasks.append(asyncio.create_task(self._take_over(self._ledger)))
        try:
            return await self.wait(state)
        finally:
            await cancel_and_wait(recovery_tasks)

    @property
    def has_run_tool(self) -> bool:
        return self.run.phase not in (RunPhase.PREPARING, RunPhase.NOT_STARTED)

    def _get_deadline_s(self) -> float:
        if self._has_attempt:
            return self.run.deadline_s
        active_run = self._services.open_calls.runs.get(self.run.call_id, self.run)
        return max(self._permit.deadline_s + active_run.paused_s, self._remote_deadline_s)

    async def _take_over(self, ledger: AttemptLedger) -> None:
        """Start another attempt once the current attempt's lease expires, if the call allows one."""
        open_calls = self._services.open_calls
        while True:
            snapshot = await retry(ledger.read)
            age_ms = self._call_log.now_ms() - self._tool_call.occurred_at_ms
            due_ms = rules.takeover_ms(snapshot.attempts, age_ms=age_ms)
            if due_ms is None or self.run.call_id in open_calls.runs or not self._call_log.has_ledgers:
                return
            remaining_ms = rules.deadline_ms(snapshot.attempts, self.run.tool.settle_ms) - self._call_log.now_ms()
            self._remote_deadline_s = asyncio.get_running_loop().time() + remaining_ms / 1000
            if not self.run.tool.has_attempt_after(snapshot.attempts.started_count):
                return
            if self._call_log.now_ms() < due_ms:
                await asyncio.sleep((due_ms - self._call_log.now_ms() + 1) / 1000)
                continue
            acquired = None
            slot = self._services.request_slot(self._request, is_retry=True)
            self.run.assign_slot(slot)
            try:
                if slot is not None:
                    await slot.wait()
                if self.run.rejects_nested_calls or not await self._prerequisites.prepare_retry(self.run):
                    return  # e.g. this call or an enclosing one was aborted meanwhile
                acquired = await AttemptLease(self._call_log, ledger, self.run).acquire_next(snapshot)
            except ClusterError:
                return  # the call ends at its deadline
            finally:
                if acquired is None:
                    self.run.release_slot()
            if acquired is not None:
                break
        self._start_attempt(acquired.attempts.started_count, free_resources=[], is_delayed=False)
        open_calls.follow(self.run.call_id)
        try:
            # Keep the call marked as locally handled until `join` cancels this task.
            await asyncio.Future()
        finally:
            open_calls.unfollow(self.run.call_id)

    # ---- running an attempt ------------------------------------------------------------------------------------------

    def _start_attempt(self, attempt_number: int, free_resources: list[FreeResource], *, is_delayed: bool) -> None:
        self._has_attempt = True
        self._services.open_calls.runs[self.run.call_id] = self.run
        run_attempt = partial(self._run_attempt, free_resources, is_delayed)
        self._driver.start(self._tool_call, run_attempt, self._permit, attempt_number)

    async def _run_attempt(self, free_resources: list[FreeResource], is_delayed: bool, tool_run: ToolRun) -> bytes:
        """Run one attempt for the planner. Return the result to log, or raise NoEffect if no attempt had an effect.

        If the caller has cancelled, wait for the cancellation to be logged first, so that the result is rejected as
        late.
        """
        run = self.run
        open_calls = self._services.open_calls
        run.task = asyncio.current_task()
        assert run.task is not None
        run.task.add_done_callback(lambda _: open_calls.evict_if_finished(run.call_id) if run.is_aborted else None)
        lease = None if self._ledger is None else AttemptLease(self._call_log, self._ledger, run)
        try:
            if lease is not None and is_delayed and not await lease.acquire_first():
                run.apply(RunEvent.REFUSED)
            async with lease or nullcontext():
                result = await self._execute(RunningCall.of(tool_run, run), free_resources)
            if run.is_late:
                with tracing.span("late answer", run.tool.name, call_id=run.call_id):
                    return result
            return result
        finally:
            run.release_slot()
            if run.cancel_task is not None:
                await asyncio.shield(run.cancel_task)

    async def _execute(self, call: RunningCall, free_resources: list[FreeResource]) -> bytes:
        """Write the prerequisites, run the tool and update the run's phase. A refusal rolls back nested calls."""
        try:
            before = await self._prerequisites.complete(self.run, free_resources)  # the backend's prior state
            result = await _execute_with_lookup(self._request, call, before)
        except NoEffect as refusal:
            if call.attempt > 1 or not await _block_further_attempts(self._ledger):
                self.run.apply(RunEvent.RAISED)
                raise OtherTryInDoubtError from refusal
            await roll_back_nested_calls(self._services, self.run, refusal)
            self.run.apply(RunEvent.REFUSED)
            raise
        except BaseException:
            self.run.apply(RunEvent.RAISED)
            raise
        self.run.apply(RunEvent.RETURNED)
        return await replace_if_oversized(self._call_log, self.run.tool, result)


async def _block_further_attempts(ledger: AttemptLedger | None) -> bool:
    """Record that the first attempt was refused. Return False if another attempt has already started."""
    if ledger is None:
        return True
    attempts = await retry(partial(ledger.update, partial(rules.mark_refused, attempt_number=1)))
    return attempts.started_count == 1


async def _execute_with_lookup(request: Request, call: RunningCall, before: bytes | None) -> bytes:
    """Run the tool. After an ambiguous error, poll `lookup` for the result, and re-raise if none is found."""
    run = call.run
    is_retry = call.attempt > 1
    try:
        return await request.execute(call)
    except Exception as error:
        verdict = classify_attempt(error, is_declared_no_effect=isinstance(error, NoEffect), earlier_in_doubt=is_retry)
        if not verdict.needs_lookup or request.tool.lookup is None or run.is_late:
            raise
        run.apply(RunEvent.RESULT_LOST)
        result = await poll_lookup(
            request.tool,
            build_lookup_effect(call, before, request.labels),
            deadline_s=run.deadline_s,
            may_appear_later=may_appear_later(error, earlier_in_doubt=is_retry),
            should_continue=lambda: not run.is_late,
        )
        if result is None:
            raise
        return result


async def _complete_by_lookup(log: CallLog, request: Request, permit: Permit, ledger: AttemptLedger | None) -> None:
    """Complete another process's open call with what `lookup` finds before the deadline. Ignore log errors."""
    with suppress(EpochfenceError):
        tool_call = await log.fetch_tool_call(permit.call_id, permit.incarnation)
        start = await log.ledger(ledgers.tool_start(to_call_ref(permit))).fetch_newest_entry()
        remaining_ms = tool_call.occurred_at_ms + request.tool.timeout_ms - log.now_ms()
        if remaining_ms <= 0:
            return
        deadline_s = asyncio.get_running_loop().time() + remaining_ms / 1000
        key = permit.idempotency_key
        # A stand-in for attempt 1, whose execution id is unknown here.
        tool_run = ToolRun(tool_call.call_id, tool_call.tool, tool_call.arguments, permit.token, key, "", deadline_s, 1)
        effect = build_lookup_effect(tool_run, None if start is None else start.before, request.labels)
        try:
            result = await poll_lookup(
                request.tool, effect, deadline_s=deadline_s, may_appear_later=True, should_continue=lambda: True
            )
        except NoEffect as refusal:
            if await _block_further_attempts(ledger):
                await log.planner.fail(permit, refusal.payload)
            return
        if result is not None:
            await log.planner.complete(permit, await replace_if_oversized(log, request.tool, result))
