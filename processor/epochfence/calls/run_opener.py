"""Open a request's call in the log, or find that another request already has.

Two replicas request `book(seat=12)`. In each, `RunOpener.open` does the following:

1. Have the request's `identity` choose a call_id, such as "first call of this model message".
2. Wait for admission: no call that conflicts, such as an earlier booking of seat 12 that is being undone, is left.
3. Send a ToolCall event, and meanwhile register the call in its conversation, where a rollback looks for it.
4. Compete to start the tool. The first event opens the call, and its sender wins. But if the log handled that event so
   late that its sender may be gone, the first request to ask afterwards wins. The loser *joins*: it awaits the outcome.
5. If the id already held a call with other bytes, ask whether that `is_ours`. The same arguments in another encoding
   are. `book(seat=14)` is not: the identity then raises, or rules out that id, and step 1 chooses another.

A *deduplication key*, such as an order number, fixes the call_id. `keys/key_conflicts.py` compares the arguments.
A call that left no effect can *run* again, under a call_id derived from that of run 0, so it skips steps 1 and 5.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import NamedTuple

from epochfence.calls.admission import Admission
from epochfence.calls.call_states import CallState, is_settled, require_known
from epochfence.calls.opening_event import build_opening_event
from epochfence.calls.registration import Registration
from epochfence.calls.request import OuterCallEndedError, Request, Services
from epochfence.calls.reruns.run_sequence import RunSequence
from epochfence.calls.start_limit import MAX_START_DELAY_MS, StartLimit
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.outcomes import Cancelled, Escalated, Permit
from epochfence.clients.planner_call import CallDriver
from epochfence.clients.round_trip import CallConflictError
from epochfence.protocol.events import ToolCall


class OpenResponse(NamedTuple):
    state: CallState
    accepted_event: ToolCall | None = None
    """The event that this request sent. None if it sent none, or if the log has a different one for the call_id."""
    may_start_tool: bool = False
    is_start_delayed: bool = False
    """Whether the tool may be starting well after the call opened, so that other replicas cannot infer when."""
    opened_ago_s: float = 0.0
    """If the tool may start: an upper bound for the age of the decision that opened the call."""

    @property
    def is_identical_request(self) -> bool:
        return self.accepted_event is not None

    @property
    def has_created_run(self) -> bool:
        """Whether it is certain that this request's event opened the run."""
        return self.may_start_tool and not self.is_start_delayed


class RunOpener:
    """Opens the current run of one request, and stays subscribed to its state until `release`."""

    def __init__(
        self,
        services: Services,
        request: Request,
        runs: RunSequence,
        admission: Admission,
        registration: Registration,
        wait: "CancellableWait",
        start_limit: StartLimit,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._parent = request.outer
        self._runs = runs
        self.admission = admission
        self._registration = registration
        self._wait = wait
        self._start_limit = start_limit
        self.subscription: CallSubscription | None = None
        self._timeout_enforced_for_id: str | None = None

    async def open(self) -> OpenResponse:
        """Open the current run, or find it in the log.

        A request may not open a run while conflicting calls block it, or after its parent call has ended. It may
        still reuse an existing run, so it looks for one before it waits or fails.
        """
        identity = self._runs.identity
        must_choose_id = self._runs.number == 0
        is_admitted = False
        while True:
            async with identity.choosing() if must_choose_id else nullcontext():  # one request chooses at a time
                if must_choose_id:
                    await identity.choose(self._call_log)
                call_id = identity.run_id(self._runs.number)
                is_admitted = is_admitted or await self.admission.try_admit(call_id)
                has_parent_ended = self._parent is not None and self._parent.rejects_nested_calls
                self.unsubscribe()
                may_open = is_admitted and not has_parent_ended
                response = await self._send_tool_call(call_id) if may_open else await self._find_run(call_id)
                if response is not None:
                    if must_choose_id and not await self._confirm_id_if_ours(response):
                        continue  # step 5: a different call has this id
                    return response
            # The run does not exist, and this request may not open it now.
            if has_parent_ended:
                raise OuterCallEndedError
            is_admitted = await self._wait_for_admission(call_id)

    async def _confirm_id_if_ours(self, response: OpenResponse) -> bool:
        if not response.is_identical_request and not await self._is_our_call(response.state):
            return False
        self._runs.identity.opened(self._request.tool.name, is_new=response.may_start_tool)
        return True

    async def _is_our_call(self, state: CallState) -> bool:
        """Whether the stored call is ours: byte for byte, or else by the identity's own comparison."""
        if not isinstance(state, Cancelled) and not self._runs.has_deduplication_key:  # a key ignores arguments
            await self._services.tenants.require_own(state, self._request.tenant)
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
            if (call.tool, call.arguments) == (self._request.tool.name, self._request.arguments):
                return True
        return await self._runs.identity.is_ours(self._call_log, state)

    async def _find_run(self, call_id: str) -> OpenResponse | None:
        state = await self._call_log.fetch_state(call_id, with_reason=True)
        return None if state is None else OpenResponse(state)

    async def _send_tool_call(self, call_id: str) -> OpenResponse:
        """Do steps 3 and 4. The event includes the idempotency key, by which the tool's backend detects repeats."""
        if self._request.last_arguments is not None:  # computed last: they may depend on the calls that were waited for
            self._request.arguments = await self._request.last_arguments()
        driver = self._services.create_driver(self.subscribe(call_id))
        # The deduplication key may be taken by another user's call, which this conversation must not roll back.
        is_listed = self._request.conversation is not None or self._parent is not None
        must_compare_arguments_first = self._runs.identity.has_arguments and is_listed
        if not must_compare_arguments_first:
            self._registration.register_while_opening(call_id)
        allowance_ms = self._start_limit.allowance_ms
        event = build_opening_event(self._call_log, self._request, self._runs, None, allowance_ms)
        response = await self._compete_to_start(driver, event)
        may_differ_by_chance = not response.is_identical_request and not self._runs.has_deduplication_key
        if may_differ_by_chance and isinstance(response.state, Permit):
            # With no deduplication key to derive it from, the idempotency key may be random, and the only difference.
            # Compete again with the stored one, in case its sender never started the tool.
            await self._services.tenants.require_own(response.state, self._request.tenant)
            stored_event = await self._call_log.fetch_tool_call(call_id, response.state.incarnation)
            if stored_event.tool == event.tool and self._request.has_values_of(stored_event.arguments):
                self._request.arguments = stored_event.arguments or b""  # their digests may differ
                event = build_opening_event(
                    self._call_log, self._request, self._runs, stored_event.idempotency_key, allowance_ms
                )
                return await self._compete_to_start(driver, event)
        return response

    async def _compete_to_start(self, driver: CallDriver, event: ToolCall) -> OpenResponse:
        loop = asyncio.get_running_loop()
        sent_s = loop.time()
        try:
            # Given no function, the driver only reserves the start, and the caller runs the tool.
            state = require_known(await driver.open(event, function=None, idempotent=False))
        except CallConflictError as error:
            if (existing_state := error.standing) is None:
                raise
            return OpenResponse(require_known(existing_state))
        if not isinstance(state, Permit) or not driver.has_started:
            return OpenResponse(state, event)
        was_opened_by_other_request = not state.opened_here
        elapsed_s = loop.time() - sent_s
        if not was_opened_by_other_request and elapsed_s * 1000 <= MAX_START_DELAY_MS:
            return OpenResponse(state, event, may_start_tool=True, opened_ago_s=elapsed_s)
        opened_ago_s = await self._measure_age_s(event, sent_s)
        return OpenResponse(state, event, may_start_tool=True, is_start_delayed=True, opened_ago_s=opened_ago_s)

    async def _measure_age_s(self, event: ToolCall, sent_s: float) -> float:
        """A call opens with its decision, so the time that `event` has waited for the processor does not count."""
        assert self.subscription is not None
        decisions = await self.subscription.fetch_decision_metadata()  # cached by the election
        opening = decisions[0]
        own = next((decision for decision in decisions if decision.event_id == event.event_id), decisions[-1])
        appended_ms = own.decided_ms - max(own.decision_latency_ms, 0)
        elapsed_s = asyncio.get_running_loop().time() - sent_s
        return max(elapsed_s + (appended_ms - opening.decided_ms) / 1000, 0.0)

    async def _wait_for_admission(self, call_id: str) -> bool:
        """Wait for conflicting calls. Return False if admission must be tried again."""
        if await self._registration.check_for_duplicate(call_id):
            # The model has asked again, under a new call_id, for a booking that is being finished after a timeout.
            # This run will only point to that call and start no tool, so it cannot conflict.
            self.admission.release_without_running()
            return True
        await self._registration.record_wait_start()
        self._wait.raise_if_cancelled()
        self._wait.is_blocked = True
        try:
            return await self.admission.wait_to_admit(call_id, self._wait.deadline_s)
        finally:
            self._wait.is_blocked = False

    def subscribe(self, call_id: str, *, enforce_timeout: bool = True) -> CallSubscription:
        """Subscribe to a run's state. Unless this request enforces the timeout, background recovery does."""
        if enforce_timeout:
            self._services.open_calls.add_local_task(call_id)
            self._timeout_enforced_for_id = call_id
        self.subscription = CallSubscription(self._call_log.connection, call_id)
        return self.subscription

    def unsubscribe(self) -> None:
        if self.subscription is not None:
            self.subscription.close()
        if self._timeout_enforced_for_id is not None:
            self._services.open_calls.remove_local_task(self._timeout_enforced_for_id)
        self.subscription = None
        self._timeout_enforced_for_id = None

    def release(self) -> None:
        """Give up the subscription, and whatever `open` has reserved for starting the tool. Safe to repeat."""
        self.admission.release()
        self.unsubscribe()


class CancellableWait:
    """One request's waits for other calls to end. They share a single deadline."""

    def __init__(self, services: Services, registration: Registration) -> None:
        self._services = services
        self._registration = registration
        self.is_cancelled = False  # the caller has left
        self.is_blocked = False
        """Whether a wait is in progress. The request has no open call then, so its task is safe to cancel."""
        self.restart_timeout()

    def restart_timeout(self) -> None:
        self.deadline_s = asyncio.get_running_loop().time() + self._services.wait_timeout_ms / 1000

    def raise_if_cancelled(self) -> None:
        if self.is_cancelled:
            raise asyncio.CancelledError

    async def wait_until_settled_or_escalated(self, call_id: str) -> CallState | None:
        return await self.wait_for_state(call_id, is_settled_or_escalated)

    async def wait_for_state(self, call_id: str, predicate: Callable[[CallState | None], bool]) -> CallState | None:
        """Return the first state that satisfies `predicate`, or the last state seen before the wait deadline."""
        await self._registration.record_wait_start()
        self.is_blocked = True
        try:
            return await self._services.call_log.wait_for_state(call_id, predicate, self.deadline_s, with_reason=True)
        finally:
            self.is_blocked = False


def is_settled_or_escalated(state: CallState | None) -> bool:
    """Whether neither the tool nor its undo has work left, or an operator has to decide."""
    return is_settled(state) or isinstance(state, Escalated)
