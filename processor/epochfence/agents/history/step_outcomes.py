"""Track which results have reached their callers, which the log does not show.

A hand-written agent loop calls `book()` inside a *step*, a named `with fence.step(...)` block. If it crashes before
saving the result, `fence.missed` must report the booking as lost after the restart. Without a crash it must not.

So `wait` remembers the successes that it returns, and `is_lost` looks them up. When the fence closes,
`record_deliveries` logs them, so that other processes do not report them either.

If an agent framework makes the call, its chat history shows what arrived, so only interruptions are tracked.
"""

from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import OutcomeReported
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import Calls, Started
from epochfence.clients.outcomes import Committed
from epochfence.system.bounded_dict import BoundedDict, BoundedSuspects

_MAX_TRACKED = 10_000


class StepOutcomes:
    """Delivery state for one fence. Use it only on the fence's event loop."""

    def __init__(self) -> None:
        self._waiters_by_step: Counter[str] = Counter()
        self._interrupted_steps = BoundedSuspects[str](_MAX_TRACKED)
        """Steps in which a wait raised. Never cleared: a later success may not replace what the caller saved then."""
        self._returned: dict[tuple[str, str], Mapping[str, Any]] = BoundedDict(_MAX_TRACKED)
        """Request metadata of returned successes, by (conversation, call_id)."""
        self._application_checks_for_lost_calls = False
        self.interrupted_model_calls = BoundedSuspects[str](_MAX_TRACKED)
        """Hashed ids of framework calls that a cancellation or an outage has ended. See `overridden_results`."""

    async def wait(self, runtime: Calls, started: Started) -> CallResult:
        """Wait for a call's result, and record whether its caller got it."""
        request = started.call.request
        if request.conversation is None or not RequestView(request.note).is_step_call:
            return await self._wait_for_framework_call(runtime, started)
        step = request.identity.step
        self._waiters_by_step[step] += 1
        try:
            call_result = await runtime.wait(started)
        except BaseException:
            self._interrupted_steps.add(step)
            raise
        finally:
            self._waiters_by_step[step] -= 1
            if not self._waiters_by_step[step]:
                del self._waiters_by_step[step]
        if isinstance(call_result.outcome, Committed):
            self._returned[request.conversation, call_result.outcome.call_id] = request.note
        return call_result

    async def _wait_for_framework_call(self, runtime: Calls, started: Started) -> CallResult:
        """Wait for a call made through a framework, and record a cancellation under the model's tool call."""
        enclosing_calls = RequestView(started.call.request.note).path
        if not enclosing_calls:
            return await runtime.wait(started)
        outermost_call_hash = enclosing_calls[0].site_id
        self.interrupted_model_calls.discard(outermost_call_hash)
        try:
            return await runtime.wait(started)
        except CancelledError:
            self.interrupted_model_calls.add(outermost_call_hash)
            raise

    def has_waiting_caller(self, entry: RequestView) -> bool:
        """If so, it is too early to ask `is_lost`."""
        return entry.step in self._waiters_by_step

    def is_lost(self, conversation: str, entry: RequestView, is_in_history: Callable[[str, str], bool] | None) -> bool:
        """Whether the application missed a call's result. `entry` logs either its request or a delivery of its result.

        `is_in_history(tool_call_id, tool)` is the application's optional check of what it has saved.
        """
        if is_in_history is not None and not is_in_history(*entry.step_tool_call):
            return True
        if entry.step is None:
            return False  # a logged delivery, as from `record_deliveries`, names the tool call but no step
        # A caller that was told, say, "timed out, being undone" awaits the outcome, which is reported as news instead.
        if entry.is_awaited or (conversation, entry.call_id) in self._returned:
            return False
        if is_in_history is None:
            return True  # nothing shows that it arrived
        return entry.step in self._interrupted_steps  # what an interrupted caller saved is not the real result

    def stop_tracking(self, conversation: str, call_ids: Iterable[str]) -> None:
        """Forget calls that `fence.missed` has checked. Its next read starts after them."""
        self._application_checks_for_lost_calls = True
        for call_id in call_ids:
            self._returned.pop((conversation, call_id), None)

    def discard_returned(self) -> None:
        """Call this before `record_deliveries` if the application failed, since it may not have saved the results."""
        self._returned.clear()

    async def record_deliveries(self, call_log: CallLog, agent: str) -> None:
        """Log the returned successes. Skip the writes if this process never used `fence.missed`, which they are for."""
        while self._application_checks_for_lost_calls and self._returned:
            (conversation, call_id), metadata = self._returned.popitem()
            await call_log.ledger(ledgers.conversation(conversation)).append(OutcomeReported(call_id, agent, metadata))
