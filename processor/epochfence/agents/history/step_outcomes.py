"""Track which results have reached their callers, which the log does not show.

An application calls `book()` inside `with fence.step(...)`. If it crashes before saving the result, `fence.missed` must
report the booking as lost after the restart. Without a crash it must not. So this process keeps track:

1. `wait` remembers each success that it returns.
2. `fence.missed` asks `is_lost` about each new call. It returns a bookmark (a cursor that the application saves) past
   those calls, so `mark_bookmarked` forgets them.
3. When the fence closes, `record_deliveries` logs the rest for other processes. After an error, `discard_returned`
   runs first.

If an agent framework makes the call, its chat history shows what arrived, so only cancellations are tracked.
"""

from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import CallRuntime, Started
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import OutcomeReported
from epochfence.protocol.conventions.request_metadata import RequestView
from epochfence.system.bounded_dict import BoundedDict

_MAX_TRACKED = 10_000


class StepOutcomes:
    """Delivery state for one fence. Use it only on the fence's event loop."""

    def __init__(self) -> None:
        self._waiters_by_step: Counter[str] = Counter()
        self._cancelled_steps: dict[str, None] = BoundedDict(_MAX_TRACKED)
        self._returned: dict[tuple[str, str], Mapping[str, Any]] = BoundedDict(_MAX_TRACKED)
        """Request metadata of returned successes, by (conversation, call_id)."""
        self._uses_bookmarks = False  # the application calls `fence.missed`
        self.cancelled_model_calls: dict[str, None] = BoundedDict(_MAX_TRACKED)
        """Hashed ids of calls for which the history may hold a placeholder, such as "Stopped"."""

    async def wait(self, runtime: CallRuntime, started: Started) -> CallResult:
        """Wait for a call's result, and record whether its caller got it."""
        request = started.call.request
        if request.conversation is None or not RequestView(request.note).is_step_call:
            return await self._wait_for_model_call(runtime, started)
        step = request.identity.step
        self._waiters_by_step[step] += 1
        try:
            call_result = await runtime.wait(started)
        except BaseException:
            self._cancelled_steps[step] = None
            raise
        finally:
            self._waiters_by_step[step] -= 1
            if not self._waiters_by_step[step]:
                del self._waiters_by_step[step]
        if isinstance(call_result.outcome, Committed):
            self._returned[request.conversation, call_result.outcome.call_id] = request.note
        return call_result

    async def _wait_for_model_call(self, runtime: CallRuntime, started: Started) -> CallResult:
        """Wait for a call made through a framework, and record a cancellation under the model's tool call."""
        enclosing_calls = RequestView(started.call.request.note).path
        if not enclosing_calls:
            return await runtime.wait(started)
        outermost_id = enclosing_calls[0].site_id
        self.cancelled_model_calls.pop(outermost_id, None)
        try:
            return await runtime.wait(started)
        except CancelledError:
            self.cancelled_model_calls[outermost_id] = None
            raise

    def has_waiting_caller(self, request: RequestView) -> bool:
        return request.step in self._waiters_by_step

    def is_lost(
        self, conversation: str, request: RequestView, is_in_history: Callable[[str, str], bool] | None
    ) -> bool:
        """Whether the application missed the outcome of a request that no caller is waiting for.

        `is_in_history(tool_call_id, tool)` is the application's optional check of what it has saved.
        """
        if is_in_history is not None and not is_in_history(*request.step_tool_call):
            return True
        if request.step is None:
            return False  # it cannot be tracked
        will_be_reported_later = request.is_awaited
        if will_be_reported_later or (conversation, request.call_id) in self._returned:
            return False
        if is_in_history is None:
            return True  # nothing shows that it arrived
        return request.step in self._cancelled_steps  # what a cancelled caller saved is not the real result

    def mark_bookmarked(self, conversation: str, call_ids: Iterable[str]) -> None:
        self._uses_bookmarks = True
        for call_id in call_ids:
            self._returned.pop((conversation, call_id), None)

    def discard_returned(self) -> None:
        """Treat returned results as undelivered, because the application failed and may not have saved them."""
        self._returned.clear()

    async def record_deliveries(self, call_log: CallLog, agent: str) -> None:
        while self._uses_bookmarks and self._returned:
            (conversation, call_id), metadata = self._returned.popitem()
            await call_log.ledger(ledgers.conversation(conversation)).append(OutcomeReported(call_id, agent, metadata))
