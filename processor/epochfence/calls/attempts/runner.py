"""Run one *attempt*, which is one start of a tool, so that no two processes make the same one.

Why a tool cannot start twice:

1. Attempt 1 belongs to the one request that the log has elected for the call_id (`lifecycle.py`, by the rule in
   `clients/start_election.py`). All others join it. If the winner dies, nobody else gets attempt 1.
2. There is a later attempt only if it cannot double the effect: the tool is `idempotent`, or it has `in_doubt="finish"`
   and its `lookup` has found nothing after every earlier request has settled.
3. Such a call has an *attempt ledger* in the log. A later attempt must win `claim_next_attempt`, a compare-and-set on
   that ledger, so only one process gets each number. It then renews a *lease* there, to show that it is alive. A first
   attempt that was slow to start checks that nobody has taken over: `confirm_first_attempt`.
4. No attempt starts once that ledger has an outcome, and whoever fails or undoes the call stores one first.

All attempts of a call share one idempotency key. `run` has the steps of an attempt, and a subclass is the *policy* for
one that ends in doubt: `UndoPolicy` lets the call be aborted and undone, and `FinishPolicy` keeps it open for a retry.
"""

import asyncio
from abc import ABC, abstractmethod
from contextlib import nullcontext
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls.attempts.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.attempts.lookup import Found, Polling, Refused, build_lookup_argument, poll_lookup
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.clients.function_runner import NoEffect, run_and_capture


class ToolOutcome(NamedTuple):
    """How the tool, and the lookup after its error, have ended. `error` is None if there is a result."""

    result: bytes = b""
    error: BaseException | None = None
    is_found_by_lookup: bool = False
    lookup_refusal: NoEffect | None = None


class AttemptRunner(ABC):
    """`execution` is the call's state in this process. `ledger` is None if the call cannot have a second attempt."""

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        execution: ToolExecution,
        ledger: AttemptLedger | None,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._prerequisites = prerequisites
        self.execution = execution
        self._lease = None if ledger is None else AttemptLease(services.call_log, ledger, execution)
        self.is_retry_forbidden = False
        """Set once it is useless to claim an attempt again, as after a rollback or a conflicting call."""

    async def confirm_first_attempt(self, *, is_start_delayed: bool) -> bool:
        """Return False if another process has taken over, or has ended the call.

        Others assume that the first lease began when the call opened, so only a delayed start has to write it.
        """
        return self._lease is None or not is_start_delayed or await self._lease.acquire_first()

    async def claim_next_attempt(self, snapshot: AttemptSnapshot) -> AttemptSnapshot | None:
        """Compete for the attempt that follows `snapshot`. Return the new state, or None if the tool must not start."""
        assert self._lease is not None, "only a call with an attempt ledger is retried"
        if not await self._prerequisites.prepare_retry(self.execution):
            self.is_retry_forbidden = True
            return None
        return await self._lease.acquire_next(snapshot)

    async def run(self) -> ToolOutcome:
        """Make the attempt that this process has confirmed or claimed."""
        # 1. Hold the lease, so that no other process takes this one for dead.
        async with self._lease or nullcontext():
            try:
                # 2. Invoke the tool, and look its result up if it raises.
                outcome = await self._execute()
            finally:
                # 3. Wait until the caller's cancellation, if any, is in the log.
                await self._let_cancellation_win()
            # 4. Report.
            await self._report(outcome)
        return outcome

    async def _invoke(self, context: ExecutionContext, before_state: bytes | None) -> ToolOutcome:
        """Invoke the tool once. `before_state` is the backend's old value, by which a lookup can detect a change."""
        result, error = await run_and_capture(self._call_tool, context)
        if error is None:
            return ToolOutcome(result or b"")
        polling = self._handle_error(error)
        if polling is None:
            return ToolOutcome(error=error)
        effect = replace(build_lookup_argument(context, before_state, self._request), is_first_look=True)
        answer = await poll_lookup(self._request.tool, effect, polling)
        if isinstance(answer, Found):
            return ToolOutcome(answer.result, is_found_by_lookup=True)
        return ToolOutcome(error=error, lookup_refusal=answer.error if isinstance(answer, Refused) else None)

    async def _call_tool(self, context: ExecutionContext) -> bytes:
        return await self._request.execute(context)  # on this loop, even if `execute` is no coroutine function

    async def _let_cancellation_win(self) -> None:
        """The first event in the log decides, so the result must not overtake a cancellation that is on its way."""
        if self.execution.cancel_task is not None:
            await asyncio.shield(self.execution.cancel_task)

    @abstractmethod
    async def _execute(self) -> ToolOutcome:
        """Call `_invoke` as often as the policy allows within one attempt."""

    @abstractmethod
    def _handle_error(self, error: BaseException) -> Polling | None:
        """Note that the tool has raised. Return how long to look its result up, or None for no lookup."""

    @abstractmethod
    async def _report(self, outcome: ToolOutcome) -> None:
        """Tell the log how the attempt has ended."""
